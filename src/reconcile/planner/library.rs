//! Loads repair definitions from a directory, and provides the ones built into the binary.
//!
//! A directory loads atomically. One invalid file rejects the whole set and every invalid file is
//! reported, so a partial edit never takes effect.

use super::file::{Repair, RepairFileError};
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trued_model::ByteSize;
use trued_model::attempt::RepairSignature;

mod fallback;

pub use fallback::load_with_fallback;

/// Maximum size of a repair file.
const MAX_BYTES: u64 = 64 << 10;
/// Maximum number of repair files in a directory.
const MAX_FILES: usize = 1_000;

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
    ("pull", include_str!("../../../repairs/pull.toml")),
    ("purge", include_str!("../../../repairs/purge.toml")),
    ("purge-unreachable", include_str!("../../../repairs/purge-unreachable.toml")),
    ("re-replicate", include_str!("../../../repairs/re-replicate.toml")),
    ("relocate", include_str!("../../../repairs/relocate.toml")),
    ("repack", include_str!("../../../repairs/repack.toml")),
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

/// Why a set of repairs could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum RepairLoadError {
    /// The directory or one of its files is unreadable.
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The directory has too many repair files.
    #[error("{} contains more than {MAX_FILES} repair files", path.display())]
    TooManyFiles { path: PathBuf },
    /// Invalid repair files, reported one per line.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Files(Vec<RepairFileError>),
}

impl RepairSet {
    pub fn get(&self, name: &str) -> Option<&Repair> {
        self.by_name.get(name).map(AsRef::as_ref)
    }

    /// Returns each repair's subject kind and step, for validating goals.
    pub fn subjects(&self) -> BTreeMap<String, RepairSignature> {
        let signature =
            |repair: &Repair| RepairSignature { subject: repair.subject, step: repair.step };
        self.by_name.iter().map(|(name, repair)| (name.clone(), signature(repair))).collect()
    }

    /// Returns each repair's source text, to be stored as a fallback for a restart with an invalid
    /// file. Excludes `exec` repairs: a worker runs programs only from its own files.
    pub fn texts(&self) -> BTreeMap<String, String> {
        let steps = self.by_name.iter().filter(|(_, repair)| repair.exec.is_empty());
        steps.map(|(name, repair)| (name.clone(), repair.text.to_string())).collect()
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
pub fn shipped() -> Result<RepairSet, RepairLoadError> {
    let parse =
        |(name, text): &(&str, &str)| Repair::parse(name, &format!("repairs/{name}.toml"), text);
    collect_all(SHIPPED.iter().map(parse))
}

/// Returns the progress deadline for recovering a push to a repository of this size. It comes from
/// the repair's text in `stored`, or else from the built-in repair.
pub fn recovery_deadline(stored: &BTreeMap<String, String>, size: ByteSize) -> Option<Duration> {
    let repair = stored
        .get(RECOVERY_REPAIR)
        .and_then(|text| Repair::parse(RECOVERY_REPAIR, RECOVERY_REPAIR, text).ok())
        .or_else(|| shipped().ok()?.get(RECOVERY_REPAIR).cloned())?;
    Some(repair.deadline.for_bytes(size))
}

/// Loads every non-hidden `*.toml` file in a directory.
pub fn load(directory: &Path) -> Result<RepairSet, RepairLoadError> {
    let mut parsed = Vec::new();
    for path in list_files(directory)? {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text =
            read(&path).map_err(|source| RepairLoadError::Read { path: path.clone(), source })?;
        parsed.push(Repair::parse(&name, &path.display().to_string(), &text));
    }
    collect_all(parsed)
}

/// Writes the built-in files that are missing from a directory, creating it if needed. Returns the
/// paths written.
pub fn write_shipped(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    std::fs::create_dir_all(directory)?;
    let mut written = Vec::new();
    for (name, text) in SHIPPED {
        let path = directory.join(format!("{name}.toml"));
        if path.symlink_metadata().is_ok() {
            continue;
        }
        // Write atomically, so that a concurrent reader never sees a partial file.
        let readable = Permissions::from_mode(0o644);
        let mut file = tempfile::Builder::new().permissions(readable).tempfile_in(directory)?;
        file.write_all(text.as_bytes())?;
        match file.persist_noclobber(&path) {
            Ok(_) => written.push(path),
            // Another process created the file since the check above.
            Err(error) if error.error.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error.error),
        }
    }
    Ok(written)
}

/// Lists the repair files in a directory, sorted by name.
pub fn list_files(directory: &Path) -> Result<Vec<PathBuf>, RepairLoadError> {
    let failed = |source| RepairLoadError::Read { path: directory.to_owned(), source };
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let hidden = path.file_name().is_none_or(|name| name.to_string_lossy().starts_with('.'));
        if hidden || path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }
        if paths.len() == MAX_FILES {
            return Err(RepairLoadError::TooManyFiles { path: directory.to_owned() });
        }
        paths.push(path);
    }
    paths.sort();
    Ok(paths)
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

/// Returns the set, or the error of every invalid file.
fn collect_all(
    parsed: impl IntoIterator<Item = Result<Repair, RepairFileError>>,
) -> Result<RepairSet, RepairLoadError> {
    let mut repairs = RepairSet::default();
    let mut errors = Vec::new();
    for result in parsed {
        match result {
            Ok(repair) => {
                repairs.by_name.insert(repair.name.clone(), Arc::new(repair));
            }
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() { Ok(repairs) } else { Err(RepairLoadError::Files(errors)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_repair_overrides_the_recovery_deadline() {
        let bytes = ByteSize::gib(1);
        assert_eq!(recovery_deadline(&BTreeMap::new(), bytes), Some(Duration::from_mins(3)));
        let text = shipped().unwrap().by_name[RECOVERY_REPAIR]
            .text
            .replace("[deadline]", "[deadline]\nbase = \"7m\"");
        let stored = BTreeMap::from([(RECOVERY_REPAIR.to_owned(), text)]);
        assert_eq!(recovery_deadline(&stored, bytes), Some(Duration::from_mins(8)));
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
    fn write_shipped_preserves_existing_files() {
        let directory = tempfile::tempdir().unwrap();
        let existing = directory.path().join("verify.toml");
        std::fs::write(&existing, "mine").unwrap();
        assert_eq!(write_shipped(directory.path()).unwrap().len(), SHIPPED.len() - 1);
        assert_eq!(write_shipped(directory.path()).unwrap().len(), 0);
        assert_eq!(std::fs::read_to_string(&existing).unwrap(), "mine");
        std::fs::remove_file(&existing).unwrap();
        write_shipped(directory.path()).unwrap();
        assert_eq!(load(directory.path()).unwrap().by_name, shipped().unwrap().by_name);
    }

    #[test]
    fn invalid_files_reject_the_set_and_are_all_reported() {
        let directory = tempfile::tempdir().unwrap();
        write_shipped(directory.path()).unwrap();
        std::fs::write(directory.path().join("a.toml"), "summary = 1").unwrap();
        std::fs::write(directory.path().join("b.toml"), "\nstep =").unwrap();
        let message = load(directory.path()).unwrap_err().to_string();
        assert!(message.contains("a.toml:1: "), "{message}");
        assert!(message.contains("b.toml:2: "), "{message}");
    }

    #[test]
    fn ignores_editor_temporary_files() {
        let directory = tempfile::tempdir().unwrap();
        for name in
            [".verify.toml", ".#verify.toml", "verify.toml~", "verify.toml.swp", "README.md"]
        {
            std::fs::write(directory.path().join(name), "{{{").unwrap();
        }
        assert!(load(directory.path()).unwrap().by_name.is_empty());
    }

    #[test]
    fn missing_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("none");
        assert!(matches!(load(&missing), Err(RepairLoadError::Read { .. })));
    }

    #[test]
    fn rejects_oversized_file() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("big.toml"), "#".repeat(70_000)).unwrap();
        assert!(matches!(load(directory.path()), Err(RepairLoadError::Read { .. })));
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
