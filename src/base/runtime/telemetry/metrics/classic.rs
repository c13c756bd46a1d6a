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
    for line in openmetrics.lines() {
        if line == "# EOF" || line.starts_with("# UNIT ") {
            continue;
        }
        // Writing to a string cannot fail.
        let _ = match Metadata::parse(line) {
            Some(Metadata { keyword, metric, value }) if counters.contains(&metric) => {
                writeln!(text, "# {keyword} {metric}_total {value}")
            }
            _ if line.starts_with('#') => writeln!(text, "{line}"),
            // No timestamps are written, so only an exemplar can follow a value.
            _ => writeln!(text, "{}", line.split(" # {").next().unwrap_or(line)),
        };
    }
    text
}

/// A line such as `# TYPE trued_pushes counter`.
struct Metadata<'a> {
    keyword: &'a str,
    metric: &'a str,
    value: &'a str,
}

impl<'a> Metadata<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (keyword, rest) = line.strip_prefix("# ")?.split_once(' ')?;
        let (metric, value) = rest.split_once(' ')?;
        Some(Self { keyword, metric, value })
    }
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
