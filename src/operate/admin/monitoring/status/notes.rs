//! Warnings in the fleet status that raise no health code.

use crate::state::Admin;
use std::collections::BTreeMap;
use trued_api_types::ComponentStatus;
use trued_git::vulnerability_warning;
use trued_model::fleet::{Fileserver, Health};
use trued_model::humanize::format_list;

/// Maximum number of fileservers named in a note; the rest are counted.
const MAX_NAMES: usize = 3;

/// Returns the warnings about this process's database and goal connections.
pub(super) fn of_process(admin: &Admin) -> Vec<String> {
    let mut notes = Vec::from_iter(admin.db.health().note.map(str::to_owned));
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

/// Returns a note if the components that are up run more than one version of trued.
pub(super) fn version_skew(
    components: &[ComponentStatus],
    fileservers: &[Fileserver],
) -> Option<String> {
    let services = components.iter().filter(|component| !component.down);
    let services = services.filter_map(|up| Some((up.name.as_str(), up.version.as_deref()?)));
    let agents = fileservers.iter().filter(|server| server.health != Health::Offline);
    let agents = agents.filter_map(|up| Some((up.name.as_str(), up.agent_version.as_deref()?)));
    describe_skew(services.chain(agents))
}

/// Groups `(name, version)` pairs by version. Returns `None` if there is only one.
fn describe_skew<'a>(running: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<String> {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, version) in running {
        by_version.entry(version).or_default().push(name);
    }
    let groups: Vec<String> = by_version
        .iter()
        .map(|(version, names)| format!("{version} on {}", format_list(names, MAX_NAMES)))
        .collect();
    (groups.len() > 1).then(|| format!("version skew: {}", groups.join("; ")))
}

/// Says how many repositories the loss of a zone would destroy, if the fleet has several.
pub(super) async fn indispensable_zones(
    db: &trued_db::Database,
    all: &[Fileserver],
) -> trued_db::Result<Vec<String>> {
    if all.iter().all(|server| server.zone == all[0].zone) {
        return Ok(Vec::new());
    }
    let (zones, is_cut) = trued_db::report::availability::confined_to_one_zone(db).await?;
    let bound = if is_cut { "at least " } else { "" };
    let describe = |(zone, count): (String, i64)| {
        let repositories = trued_model::humanize::format_count(count, "repository");
        format!("the loss of zone {zone} would destroy every replica of {bound}{repositories}")
    };
    Ok(zones.into_iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::grant::Role;

    #[test]
    fn skew_names_the_components_of_each_version() {
        let old = ["fs-1", "fs-2", "fs-3", "fs-4"].map(|name| (name, "0.1.0"));
        assert_eq!(describe_skew(old), None);
        assert_eq!(
            describe_skew(old.into_iter().chain([("rt-1", "0.2.0")])).unwrap(),
            "version skew: 0.1.0 on fs-1, fs-2, fs-3 and 1 more; 0.2.0 on rt-1"
        );
    }

    #[test]
    fn only_running_components_cause_skew() {
        let router = |version: Option<&str>, down| ComponentStatus {
            name: "rt".to_owned(),
            role: Role::Router,
            seen_at: None,
            version: version.map(str::to_owned),
            down,
            is_self: false,
        };
        let has_skew = |other| version_skew(&[router(Some("0.2.0"), false), other], &[]).is_some();
        assert!(has_skew(router(Some("0.1.0"), false)));
        assert!(!has_skew(router(Some("0.1.0"), true)));
        assert!(!has_skew(router(None, false)));
    }
}
