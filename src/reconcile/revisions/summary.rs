//! Describes the change between two revisions in one line.

use std::fmt;

use trued_goals::data::table_name;

use crate::Definitions;
use crate::definitions::policy::changed_values;
use crate::files::{DefinitionName, by_name, effective_files};

/// Number of names that a summary lists after each verb.
const MAX_SUMMARY_NAMES: usize = 5;

/// Describes a change in one line, such as `adds x, changes y and repair z`.
pub(crate) fn summarize(before: &Definitions, after: &Definitions) -> String {
    let values = if after.errors.is_empty() { changed_values(before, after) } else { Vec::new() };
    // A header that was misread, or a file that is cut short, shows here.
    let describe = |name: &DefinitionName<'_>| match name {
        DefinitionName::Data(file) => {
            let table = table_name(file).and_then(|table| after.data.get(&table));
            table.map_or_else(|| name.to_string(), |table| format!("{name} ({})", table.outline()))
        }
        _ => name.to_string(),
    };
    let before = effective_files(&before.files);
    let files = effective_files(&after.files);
    let old = by_name(&before);
    let new = by_name(&files);
    let added = new.keys().filter(|name| !old.contains_key(*name));
    let changed = new.keys().filter(|name| old.get(*name).is_some_and(|old| *old != new[*name]));
    let removed = old.keys().filter(|name| !new.contains_key(*name));

    let clauses = [
        clause("adds", added.map(describe)),
        clause("changes", changed.map(describe)),
        clause("removes", removed),
        clause("sets", values.iter()),
    ];
    let clauses: Vec<_> = clauses.into_iter().flatten().collect();
    if clauses.is_empty() { "no changes".to_owned() } else { clauses.join(", ") }
}

fn clause(verb: &str, names: impl Iterator<Item = impl fmt::Display>) -> Option<String> {
    let mut names: Vec<_> = names.map(|name| name.to_string()).collect();
    if names.len() > MAX_SUMMARY_NAMES {
        let more = names.split_off(MAX_SUMMARY_NAMES).len();
        names.push(format!("{more} more"));
    }
    let last = names.pop()?;
    if names.is_empty() {
        return Some(format!("{verb} {last}"));
    }
    Some(format!("{verb} {} and {last}", names.join(", ")))
}
