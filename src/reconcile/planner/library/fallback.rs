//! Falls back to the previously active repair definitions when a file is invalid at startup.

use super::{RepairLoadError, RepairSet, list_files, read};
use crate::Repair;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Loads each repair that has a file, preferring its stored text from before the restart, so one
/// invalid file rejects all edits. A repair without stored text uses its file, and is skipped if
/// that is invalid. Stored `exec` definitions are never trusted.
pub fn load_with_fallback(
    directory: &Path,
    stored: &BTreeMap<String, String>,
) -> Result<RepairSet, RepairLoadError> {
    let mut repairs = RepairSet::default();
    for path in list_files(directory)? {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let parse = |text: &str| Repair::parse(&name, &path.display().to_string(), text).ok();
        let previous =
            stored.get(&name).and_then(|text| parse(text)).filter(|repair| repair.exec.is_empty());
        let found = previous.or_else(|| parse(&read(&path).ok()?));
        if let Some(repair) = found {
            repairs.by_name.insert(name, Arc::new(repair));
        }
    }
    Ok(repairs)
}

#[cfg(test)]
mod tests {
    use super::super::load;
    use super::*;

    const TRIM: &str = include_str!("../../../../repairs/trim.toml");

    fn in_flight(repairs: &RepairSet, name: &str) -> Option<u32> {
        repairs.get(name).map(|repair| repair.throttle.in_flight)
    }

    #[test]
    fn invalid_file_falls_back_to_stored_definitions() {
        let directory = tempfile::tempdir().unwrap();
        let with_limit = |limit: &str| TRIM.replace("= 40 ", limit);
        for (name, text) in [
            ("wrong", with_limit("= 0 ")),
            ("edited", with_limit("= 7 ")),
            ("new", with_limit("= 8 ")),
        ] {
            std::fs::write(directory.path().join(format!("{name}.toml")), text).unwrap();
        }
        std::fs::write(directory.path().join("never.toml"), "half").unwrap();
        let stored = ["wrong", "edited", "gone"].map(|name| (name.to_owned(), TRIM.to_owned()));
        let resumed = load_with_fallback(directory.path(), &BTreeMap::from(stored)).unwrap();
        assert_eq!(resumed.by_name.keys().collect::<Vec<_>>(), ["edited", "new", "wrong"]);
        assert_eq!(in_flight(&resumed, "wrong"), Some(40));
        assert_eq!(in_flight(&resumed, "edited"), Some(40), "a partial edit must not take effect");
        assert_eq!(in_flight(&resumed, "new"), Some(8), "a new repair uses its file");
    }

    #[test]
    fn never_loads_exec_repair_from_database() {
        let directory = tempfile::tempdir().unwrap();
        let program =
            |path: &str| format!("summary = \"Tell.\"\nsubject = \"key\"\nexec = [\"{path}\"]");
        std::fs::write(directory.path().join("tell.toml"), program("/own/tell")).unwrap();
        let local = load(directory.path()).unwrap();
        assert!(local.texts().is_empty(), "exec repairs must not be stored");
        let stored = BTreeMap::from([("tell".to_owned(), program("/another/tell"))]);
        assert_eq!(
            load_with_fallback(directory.path(), &stored).unwrap().get("tell").unwrap().exec,
            ["/own/tell"]
        );
        std::fs::write(directory.path().join("tell.toml"), "half").unwrap();
        assert_eq!(load_with_fallback(directory.path(), &stored).unwrap(), RepairSet::default());
    }
}
