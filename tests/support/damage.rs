//! What is done to a copy of a repository that `source::small` made.

use super::source::git_passes;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Its name, and the deed, which says whether it could be done: a repair may be at work there.
pub type Damage = (&'static str, fn(&Path) -> bool);

pub const DAMAGES: [Damage; 7] = [
    ("removed", |copy| fs::remove_dir_all(copy).is_ok()),
    ("reference-lost", lose_a_reference),
    ("head-elsewhere", |copy| git_passes(copy, &["symbolic-ref", "HEAD", "refs/heads/other"])),
    ("stray-reference", add_a_reference),
    ("packed-refs-truncated", |copy| halve(&copy.join("packed-refs")).is_ok()),
    ("pack-truncated", halve_a_pack),
    ("stale-lock", |copy| fs::write(copy.join("HEAD.lock"), "").is_ok() && lose_a_reference(copy)),
];

fn lose_a_reference(copy: &Path) -> bool {
    git_passes(copy, &["update-ref", "-d", "refs/tags/v1"])
}

pub fn add_a_reference(copy: &Path) -> bool {
    git_passes(copy, &["update-ref", "refs/heads/stray", "refs/heads/main"])
}

pub fn halve_a_pack(copy: &Path) -> bool {
    let mut files =
        fs::read_dir(copy.join("objects/pack")).into_iter().flatten().flatten().map(|one| one.path());
    files
        .find(|path| path.extension().is_some_and(|ending| ending == "pack"))
        .is_some_and(|pack| halve(&pack).is_ok())
}

fn halve(file: &Path) -> std::io::Result<()> {
    fs::set_permissions(file, fs::Permissions::from_mode(0o644))?;
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.set_len(file.metadata()?.len() / 2)
}
