//! Warnings in the fleet status that raise no health code.

use crate::state::Admin;
use std::collections::BTreeMap;
use trued_git::vulnerability_warning;
use trued_model::fleet::Fileserver;
use trued_model::humanize::format_list;

/// Maximum number of fileservers named in a note; the rest are counted.
const MAX_NAMES: usize = 3;

/// Returns the warnings about this process's database and goal connections.
pub(super) fn of_process(admin: &Admin) -> Vec<String> {
    let mut notes = admin.db.health().warnings;
    notes.extend(admin.source.note().map(str::to_owned));
    notes
}

/// Returns one warning for each vulnerable version of git that fileservers run.
pub(super) fn vulnerable_git(fileservers: &[Fileserver]) -> Vec<String> {
    let mut by_warning: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for fileserver in fileservers {
        if let Some(warning) = fileserver.git_version.as_deref().and_then(vulnerability_warning) {
            by_warning.entry(warning).or_default().push(&fileserver.name);
        }
    }
    let notes = by_warning.into_iter();
    notes.map(|(warning, names)| format!("{}: {warning}", format_list(&names, MAX_NAMES))).collect()
}
