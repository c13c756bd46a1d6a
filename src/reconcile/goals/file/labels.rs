//! Tells which labels can change the rows of a goal.

use super::Goal;
use crate::SqlEngine;
use crate::sql::unquoted;
use crate::token::{TokenKind, tokenize};
use crate::value::ParamValue;

impl Goal {
    /// Whether the query may read the label `key` from `table`. It does not if each use of labels
    /// has a condition `key = CONSTANT`, none is negated or optional, and none names `key`.
    pub fn reads_label(&self, table: &str, key: &str, engine: SqlEngine) -> bool {
        if !self.reads(table) {
            return false;
        }
        let sql = &self.sql;
        let tokens = tokenize(sql, 0, engine).unwrap_or_default();
        let mut keys = Vec::new();
        for window in tokens.windows(3) {
            if window[0].name(sql) != "key" {
                continue;
            }
            if !window[1].is_symbol(sql, "=") {
                return true;
            }
            let written = window[2].text(sql);
            match self.params.get(written.trim_start_matches(':')) {
                _ if window[2].kind == TokenKind::Text => keys.push(unquoted(written)),
                Some(ParamValue::Text(text)) if window[2].kind == TokenKind::Param => {
                    keys.push(text);
                }
                _ => return true,
            }
        }
        let uses = tokens.iter().filter(|token| token.name(sql).ends_with("_labels")).count();
        let is_loose = tokens.windows(2).any(|pair| {
            let negates = pair[0].is(sql, "not") && !pair[1].is(sql, "in");
            let is_other_test = pair[1].is(sql, "exists") || pair[1].is(sql, "null");
            pair[0].is(sql, "or") || (negates && !is_other_test)
        });
        is_loose || keys.len() != uses || keys.contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn only_a_plain_condition_on_the_key_rules_a_label_out() {
        for (condition, expected) in [
            ("key = 'tier'", true),
            ("l.key = 'disk' AND value = 'tier'", false),
            ("key = :key", false),
            ("key = 'disk' OR value = 'x'", true),
            ("NOT key = 'disk'", true),
            ("key LIKE 't%'", true),
            ("value = 'x'", true),
        ] {
            let text = format!(
                "-- param: key = disk\nSELECT 1 FROM repository_labels l WHERE {condition};"
            );
            let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
            let reads = goal.reads_label("repository_labels", "tier", SqlEngine::Sqlite);
            assert_eq!(reads, expected, "{condition}");
        }
    }
}
