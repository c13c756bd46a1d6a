//! Renders a goal's summary with the effective values of its parameters.

use super::file::Goal;
use super::header::{self, is_valid_param_name};
use super::value::humanize;

impl Goal {
    /// Returns the summary with parameters replaced by their values, such as `7 days` for `:age`.
    #[must_use]
    pub fn rendered_summary(&self) -> String {
        let mut text = self.summary.clone();
        for (at, name) in summary_params(&self.summary).into_iter().rev() {
            let written = self.overridden_params.get(name).map(String::as_str).or_else(|| header::param(&self.text, name));
            if let Some(value) = written {
                text.replace_range(at..=at + name.len(), &humanize(value));
            }
        }
        text
    }
}

/// Returns the parameters in a summary, such as `:age`, with the offset of each colon.
#[must_use]
pub fn summary_params(summary: &str) -> Vec<(usize, &str)> {
    let param = |at: usize| {
        let (before, after) = summary.split_at_checked(at)?;
        let rest = after.strip_prefix(':')?;
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let name = rest.get(..end).filter(|name| is_valid_param_name(name))?;
        let begins = !before.ends_with(|c: char| c.is_alphanumeric() || c == ':');
        begins.then_some((at, name))
    };
    summary.match_indices(':').filter_map(|(at, _)| param(at)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use crate::overrides::apply_override;
    use std::path::Path;

    #[test]
    fn summary_shows_effective_values() {
        let text = "-- goal: x\n-- summary: Of :size, :size or :age; 3:4, a:size and :other stay.\n-- subject: key\n\
                    -- param: size = 1GiB\n-- param: age = 7d\n--\nSELECT 'a' AS key WHERE :size > :age;\n";
        let mut goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        assert_eq!(goal.rendered_summary(), "Of 1 GiB, 1 GiB or 7 days; 3:4, a:size and :other stay.");
        apply_override(&mut goal, "param.size", "1536MiB").unwrap();
        apply_override(&mut goal, "param.age", "1d").unwrap();
        assert_eq!(goal.rendered_summary(), "Of 1536 MiB, 1536 MiB or 1 day; 3:4, a:size and :other stay.");
    }
}
