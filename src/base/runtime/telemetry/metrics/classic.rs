//! Converts metrics to the classic Prometheus text format, for clients that do not request
//! `OpenMetrics`, such as `curl` and `promtool check metrics`.

use std::fmt::Write as _;

/// `Content-Type` of `OpenMetrics`.
pub const OPENMETRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// `Content-Type` of the classic text format.
pub const CLASSIC_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Whether an `Accept` header requests `OpenMetrics`.
pub fn accepts_openmetrics(accept: &str) -> bool {
    accept.contains("application/openmetrics-text")
}

/// Converts `OpenMetrics` text to the classic format. Drops exemplars, units and the EOF marker,
/// and adds `_total` to counter metadata.
pub fn to_classic(openmetrics: &str) -> String {
    let counters: Vec<&str> = openmetrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let mut text = String::with_capacity(openmetrics.len());
    for line in openmetrics.lines().filter(|line| *line != "# EOF" && !line.starts_with("# UNIT "))
    {
        let counter_metadata = line.strip_prefix("# ").and_then(|rest| {
            let (kind, rest) = rest.split_once(' ')?;
            let (name, rest) = rest.split_once(' ')?;
            counters.contains(&name).then_some((kind, name, rest))
        });
        let _ = match counter_metadata {
            Some((kind, name, rest)) => writeln!(text, "# {kind} {name}_total {rest}"),
            None if line.starts_with('#') => writeln!(text, "{line}"),
            // No timestamps are written, so only an exemplar can follow a value.
            None => writeln!(text, "{}", line.split(" # {").next().unwrap_or(line)),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_counter_suffix_and_drops_exemplars() {
        let openmetrics = "# HELP a_b Things.\n# TYPE a_b counter\na_b_total{x=\"1\"} 2\n\
             # HELP c Times.\n\
             # TYPE c histogram\n# UNIT c seconds\nc_bucket{le=\"1.0\"} 1 # {attempt=\"7\"} 0.5\n\
             # EOF\n";
        assert_eq!(
            to_classic(openmetrics),
            "# HELP a_b_total Things.\n# TYPE a_b_total counter\na_b_total{x=\"1\"} 2\n\
             # HELP c Times.\n# TYPE c histogram\nc_bucket{le=\"1.0\"} 1\n"
        );
        assert!(
            accepts_openmetrics("application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
                && !accepts_openmetrics("*/*")
        );
    }
}
