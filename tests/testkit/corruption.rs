//! Ways to corrupt a replica of a repository created by `source::small`.

use super::git::git_succeeds;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// A name and a function that applies the corruption. It may return false, for example during a
/// concurrent repair.
pub type Corruption = (&'static str, fn(&Path) -> bool);

pub const CORRUPTIONS: [Corruption; 7] = [
    ("removed", |replica| fs::remove_dir_all(replica).is_ok()),
    ("ref-lost", delete_ref),
    ("head-elsewhere", |replica| {
        git_succeeds(replica, &["symbolic-ref", "HEAD", "refs/heads/other"])
    }),
    ("stray-ref", add_stray_ref),
    ("packed-refs-truncated", |replica| truncate_to_half(&replica.join("packed-refs")).is_ok()),
    ("pack-truncated", truncate_pack),
    ("stale-lock", |replica| {
        fs::write(replica.join("HEAD.lock"), "").is_ok() && delete_ref(replica)
    }),
];

fn delete_ref(replica: &Path) -> bool {
    git_succeeds(replica, &["update-ref", "-d", "refs/tags/v1"])
}

pub fn add_stray_ref(replica: &Path) -> bool {
    git_succeeds(replica, &["update-ref", "refs/heads/stray", "refs/heads/main"])
}

pub fn truncate_pack(replica: &Path) -> bool {
    let mut files = fs::read_dir(replica.join("objects/pack"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    files
        .find(|path| path.extension().is_some_and(|extension| extension == "pack"))
        .is_some_and(|pack| truncate_to_half(&pack).is_ok())
}

fn truncate_to_half(file: &Path) -> std::io::Result<()> {
    fs::set_permissions(file, fs::Permissions::from_mode(0o644))?;
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.set_len(file.metadata()?.len() / 2)
}
