//! Prepares the staging directory of an interrupted transfer for resumption.
//!
//! Only object files in the current manifest are kept, provided that they do not exceed their
//! listed size. Everything else is recreated: refs, configuration, files from another source and
//! git's temporary files.

use super::{disk, packs};
use trued_model::wire::RpcError;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Deletes everything except the listed files that do not exceed their listed size. Returns the
/// bytes kept.
pub(super) fn retain_listed(staging: &Path, listed: &BTreeMap<String, i64>) -> Result<i64, RpcError> {
    let mut kept = 0;
    for name in names(staging) {
        if name != "objects" {
            remove(&staging.join(name))?;
        }
    }
    for directory in names(&staging.join("objects")) {
        let relative = format!("objects/{directory}");
        let path = staging.join(&relative);
        if !fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            remove(&path)?;
            continue;
        }
        for name in names(&path) {
            kept += retain_file(staging, &format!("{relative}/{name}"), listed)?;
        }
    }
    Ok(kept)
}

fn retain_file(staging: &Path, name: &str, listed: &BTreeMap<String, i64>) -> Result<i64, RpcError> {
    let path = staging.join(name);
    let bytes = fs::symlink_metadata(&path)
        .ok()
        .filter(std::fs::Metadata::is_file)
        .and_then(|metadata| i64::try_from(metadata.len()).ok());
    let max_bytes = listed.get(name).filter(|_| packs::is_object_path(name)).copied();
    match (bytes, max_bytes) {
        (Some(bytes), Some(max_bytes)) if bytes <= max_bytes => Ok(bytes),
        _ => remove(&path).map(|()| 0),
    }
}

fn remove(path: &Path) -> Result<(), RpcError> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
        return disk::remove_tree(path);
    }
    fs::remove_file(path).map_err(|error| disk::io_error("cannot remove", path, &error))
}

fn names(directory: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_listed_files_within_their_size() {
        let temp = tempfile::tempdir().unwrap();
        let hash = "0123456789abcdef0123456789abcdef01234567";
        let [half, long, other] = ["pack", "idx", "rev"].map(|end| format!("objects/pack/pack-{hash}.{end}"));
        let loose = format!("objects/ab/{}", &hash[2..]);
        for (name, bytes) in [
            (half.as_str(), 50),
            (&long, 101),
            (&other, 1),
            (&loose, 10),
            ("objects/pack/tmp_pack_1", 7),
            ("objects/info/alternates", 7),
            ("refs/heads/main", 41),
            ("config", 9),
        ] {
            fs::create_dir_all(temp.path().join(name).parent().unwrap()).unwrap();
            fs::write(temp.path().join(name), vec![1; bytes]).unwrap();
        }
        std::os::unix::fs::symlink("/etc", temp.path().join("objects/cd")).unwrap();
        let listed = [(half.clone(), 100), (long, 100), (loose.clone(), 10)].into_iter().collect();
        assert_eq!(retain_listed(temp.path(), &listed).unwrap(), 60);
        let remaining: Vec<_> = names(&temp.path().join("objects/pack"));
        assert_eq!(remaining, [half.rsplit_once('/').unwrap().1]);
        assert!(temp.path().join(loose).is_file() && Path::new("/etc").is_dir());
        assert_eq!(names(temp.path()), ["objects"]);
        assert!(!temp.path().join("objects/cd").exists());
    }

    #[test]
    fn missing_directory_keeps_nothing() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(retain_listed(&temp.path().join("none"), &BTreeMap::new()).unwrap(), 0);
    }
}
