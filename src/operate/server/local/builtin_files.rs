//! Keeps editable copies of the built-in goals and repairs in the data directory.
//!
//! The digest of each built-in file is recorded. A file that still matches is replaced with the
//! current version, so that upgrades deliver fixes. An edited file is kept and reported once.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use trued_config::Config;
use trued_goals::builtin::{FILES, FIXTURES};
use trued_goals::library::write_builtin;
use trued_planner::library::SHIPPED;
use trued_runtime::telemetry::EVENT;

use super::directory::{DataDirectory, write_atomically};
use crate::files::{self, DefinitionDirectories};

/// File that maps each built-in file's path to the digest of its last built-in version.
const DIGESTS_FILE: &str = "shipped.json";

/// A built-in file: its path in the data directory and its contents.
type BuiltinFile = (String, &'static str);

/// Resolves the goal and repair directories, which default to editable copies in the data
/// directory. Each start restores missing built-in files and upgrades unedited ones, so a goal is
/// disabled with `mode: observe` and not by deleting its file.
pub(super) fn prepare_directories(
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<DefinitionDirectories> {
    let mut found = files::locate(config);
    let mut modified = Vec::new();
    if found.goals.is_none() {
        let goals = data.path().join("goals");
        write_builtin(&goals).with_context(|| format!("writing goals to {}", goals.display()))?;
        found.goals = Some(goals);
        modified.extend(upgrade(data.path(), builtin_goal_files())?);
    }
    if found.repairs.is_none() {
        let repairs = data.path().join("repairs");
        trued_planner::library::write_shipped(&repairs)
            .with_context(|| format!("writing repairs to {}", repairs.display()))?;
        found.repairs = Some(repairs);
        modified.extend(upgrade(data.path(), builtin_repair_files())?);
    }
    if !modified.is_empty() {
        tracing::warn!(
            target: EVENT,
            "these files differ from the built-in versions and were not updated: {}; delete a \
             file and restart to restore it",
            modified.join(", ")
        );
    }
    Ok(found)
}

/// Returns the built-in goals and their fixtures.
fn builtin_goal_files() -> impl Iterator<Item = BuiltinFile> {
    let goals = FILES.iter().map(|(name, text)| (format!("goals/{name}"), *text));
    goals.chain(FIXTURES.iter().map(|(name, text)| (format!("goals/tests/{name}"), *text)))
}

fn builtin_repair_files() -> impl Iterator<Item = BuiltinFile> {
    SHIPPED.iter().map(|(name, text)| (format!("repairs/{name}.toml"), *text))
}

/// Upgrades unedited files. Returns the files that were kept although their built-in version has
/// changed or was never recorded.
fn upgrade(
    data: &Path,
    builtins: impl IntoIterator<Item = BuiltinFile>,
) -> anyhow::Result<Vec<String>> {
    let digests_path = data.join(DIGESTS_FILE);
    // Without readable digests, every file that differs counts as edited and is kept.
    let before: BTreeMap<String, String> = std::fs::read_to_string(&digests_path)
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_default();

    let mut updated = before.clone();
    let mut skipped = Vec::new();
    for (name, text) in builtins {
        let path = data.join(&name);
        let on_disk =
            std::fs::read_to_string(&path).map(|content| digest(&content)).unwrap_or_default();
        let recorded = before.get(&name);
        let builtin_digest = digest(text);
        // Never overwrite a symlink, whose target is managed elsewhere.
        if on_disk != builtin_digest && recorded == Some(&on_disk) && !path.is_symlink() {
            write_atomically(&path, text)?;
        } else if on_disk != builtin_digest && recorded != Some(&builtin_digest) {
            skipped.push(name.clone());
        }
        updated.insert(name, builtin_digest);
    }

    if updated != before {
        let text = serde_json::to_string_pretty(&updated)
            .context("recording the digests of built-in files")?;
        write_atomically(&digests_path, &text)?;
    }
    Ok(skipped)
}

fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn version(texts: [&'static str; 3]) -> Vec<BuiltinFile> {
        ["a.sql", "b.sql", "c.sql"].map(str::to_owned).into_iter().zip(texts).collect()
    }

    #[test]
    fn upgrades_unedited_files_and_reports_edited_ones_once() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let write = |name: &str, text: &str| fs::write(data.join(name), text).unwrap();
        let texts =
            || ["a.sql", "b.sql", "c.sql"].map(|name| fs::read_to_string(data.join(name)).unwrap());
        for (name, text) in version(["a1", "b1", "c1"]) {
            write(&name, text);
        }
        assert!(upgrade(data, version(["a1", "b1", "c1"])).unwrap().is_empty());
        write("b.sql", "mine");
        assert!(
            upgrade(data, version(["a1", "b1", "c1"])).unwrap().is_empty(),
            "the built-in version is unchanged"
        );
        assert_eq!(upgrade(data, version(["a2", "b2", "c1"])).unwrap(), ["b.sql"]);
        assert_eq!(texts(), ["a2", "mine", "c1"]);
        assert!(upgrade(data, version(["a2", "b2", "c1"])).unwrap().is_empty());
        assert!(
            upgrade(data, version(["a1", "b2", "c3"])).unwrap().is_empty(),
            "a downgrade also applies"
        );
        assert_eq!(texts(), ["a1", "mine", "c3"]);
    }

    #[test]
    fn keeps_and_reports_files_without_recorded_digest() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        for (name, text) in version(["a1", "b1", "c1"]) {
            fs::write(data.join(name), text).unwrap();
        }
        assert_eq!(upgrade(data, version(["a2", "b1", "c1"])).unwrap(), ["a.sql"]);
        assert_eq!(fs::read_to_string(data.join("a.sql")).unwrap(), "a1");
    }

    #[test]
    fn tracked_files_match_files_written_at_startup() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        trued_goals::builtin::write_builtin(&data.join("goals")).unwrap();
        trued_planner::library::write_shipped(&data.join("repairs")).unwrap();
        assert!(
            upgrade(data, builtin_goal_files().chain(builtin_repair_files())).unwrap().is_empty()
        );
    }
}
