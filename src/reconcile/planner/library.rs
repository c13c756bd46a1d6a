//! Sets of repair definitions, and the ones built into the binary.

use super::file::{Repair, RepairFileError};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use trued_model::ByteSize;
use trued_model::attempt::RepairSignature;
use trued_model::finding::Finding;
use trued_model::step::Step;

/// Maximum size of a repair file.
const MAX_BYTES: u64 = 64 << 10;

/// Name of the repair with which workers recover pushes.
const RECOVERY_REPAIR: &str = "recover-push";

/// Name and text of each built-in repair.
pub const SHIPPED: &[(&str, &str)] = &[
    ("back-up", include_str!("../../../repairs/back-up.toml")),
    ("expire-backups", include_str!("../../../repairs/expire-backups.toml")),
    ("verify-backup", include_str!("../../../repairs/verify-backup.toml")),
    ("reconcile-lfs", include_str!("../../../repairs/reconcile-lfs.toml")),
    ("scrub-lfs", include_str!("../../../repairs/scrub-lfs.toml")),
    ("evacuate", include_str!("../../../repairs/evacuate.toml")),
    ("move-removed", include_str!("../../../repairs/move-removed.toml")),
    ("notify", include_str!("../../../repairs/notify.toml")),
    ("pull", include_str!("../../../repairs/pull.toml")),
    ("purge", include_str!("../../../repairs/purge.toml")),
    ("purge-unreachable", include_str!("../../../repairs/purge-unreachable.toml")),
    ("re-replicate", include_str!("../../../repairs/re-replicate.toml")),
    ("relocate", include_str!("../../../repairs/relocate.toml")),
    ("remove-repository", include_str!("../../../repairs/remove-repository.toml")),
    ("repack", include_str!("../../../repairs/repack.toml")),
    ("restore", include_str!("../../../repairs/restore.toml")),
    ("resume", include_str!("../../../repairs/resume.toml")),
    ("rebalance", include_str!("../../../repairs/rebalance.toml")),
    ("resync", include_str!("../../../repairs/resync.toml")),
    ("scrub", include_str!("../../../repairs/scrub.toml")),
    ("recover-push", include_str!("../../../repairs/recover-push.toml")),
    ("spread", include_str!("../../../repairs/spread.toml")),
    ("set-replication", include_str!("../../../repairs/set-replication.toml")),
    ("trim", include_str!("../../../repairs/trim.toml")),
    ("verify", include_str!("../../../repairs/verify.toml")),
];

/// A set of repair definitions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RepairSet {
    pub by_name: BTreeMap<String, Arc<Repair>>,
}

impl RepairSet {
    pub fn get(&self, name: &str) -> Option<&Repair> {
        self.by_name.get(name).map(AsRef::as_ref)
    }

    /// Returns `None` if the finding has no repair, or an unknown one.
    pub fn step_of(&self, finding: &Finding) -> Option<Step> {
        Some(self.get(finding.repair.as_deref()?)?.step)
    }

    /// Returns each repair's subject kind and step, for validating goals.
    pub fn subjects(&self) -> BTreeMap<String, RepairSignature> {
        let signature =
            |repair: &Repair| RepairSignature { subject: repair.subject, step: repair.step };
        self.by_name.iter().map(|(name, repair)| (name.clone(), signature(repair))).collect()
    }

    pub fn preemptible_names(&self) -> Vec<&str> {
        self.by_name
            .values()
            .filter(|repair| repair.is_preemptible())
            .map(|repair| repair.name.as_str())
            .collect()
    }
}

/// Returns the built-in repairs.
pub fn shipped() -> Result<RepairSet, RepairFileError> {
    let mut repairs = RepairSet::default();
    for (name, text) in SHIPPED {
        let repair = Repair::parse(name, &format!("repairs/{name}.toml"), text)?;
        repairs.by_name.insert(repair.name.clone(), Arc::new(repair));
    }
    Ok(repairs)
}

/// Returns the progress deadline for recovering a push to a repository of this size. It comes from
/// the repair's `stored` text, or else from the built-in repair.
pub fn recovery_deadline(stored: Option<&str>, size: ByteSize) -> Option<Duration> {
    let repair = stored
        .and_then(|text| Repair::parse(RECOVERY_REPAIR, RECOVERY_REPAIR, text).ok())
        .or_else(|| shipped().ok()?.get(RECOVERY_REPAIR).cloned())?;
    Some(repair.deadline.for_bytes(size))
}

/// Reads one repair file.
pub fn read(path: &Path) -> std::io::Result<String> {
    let file = std::fs::File::open(path)?;
    if !file.metadata()?.is_file() {
        return Err(std::io::Error::other("not a regular file"));
    }
    let mut text = String::new();
    // The extra byte distinguishes a file at the limit from a larger one.
    file.take(MAX_BYTES + 1).read_to_string(&mut text)?;
    if text.len() as u64 > MAX_BYTES {
        return Err(std::io::Error::other(format!("file is larger than {MAX_BYTES} bytes")));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_repair_overrides_the_recovery_deadline() {
        let bytes = ByteSize::gib(1);
        assert_eq!(recovery_deadline(None, bytes), Some(Duration::from_mins(3)));
        let text = shipped().unwrap().by_name[RECOVERY_REPAIR]
            .text
            .replace("[deadline]", "[deadline]\nbase = \"7m\"");
        assert_eq!(recovery_deadline(Some(&text), bytes), Some(Duration::from_mins(8)));
    }

    #[test]
    fn shipped_repairs_parse_and_checks_are_preemptible() {
        let repairs = shipped().unwrap();
        assert!(SHIPPED.iter().all(|(name, _)| repairs.by_name.contains_key(*name)));
        assert_eq!(repairs.by_name.len(), SHIPPED.len());
        assert_eq!(
            repairs.preemptible_names(),
            [
                "back-up",
                "expire-backups",
                "purge-unreachable",
                "reconcile-lfs",
                "repack",
                "scrub",
                "scrub-lfs",
                "verify",
                "verify-backup"
            ]
        );
    }

    #[test]
    fn rejects_oversized_file() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("big.toml"), "#".repeat(70_000)).unwrap();
        assert!(read(&directory.path().join("big.toml")).is_err());
    }

    #[test]
    fn documentation_lists_every_shipped_repair() {
        let page = include_str!("../../../docs/reference/repair-files.md");
        let keys = page.lines().find(|line| line.starts_with("| `step` |")).unwrap();
        for repair in shipped().unwrap().by_name.values() {
            let name = &repair.name;
            let step = repair.step;
            let row = format!("| [{name}](../../repairs/{name}.toml) | `{step}` |");
            assert!(page.contains(&row), "{row}");
            assert!(keys.contains(&format!("`{step}`")), "step {step} is not documented");
        }
    }
}
