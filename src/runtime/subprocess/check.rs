//! Checks that only the operator can modify a program.
//!
//! The check runs before every execution and covers the file and all its parent directories, after
//! resolving symlinks. Anyone with write access to them could run arbitrary code with this
//! process's privileges.

use rustix::process::geteuid;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Mode bits for group-writable or world-writable.
const GROUP_OR_WORLD_WRITABLE: u32 = 0o022;
/// In a sticky directory, only a file's owner can replace the file.
const STICKY: u32 = 0o1000;
const EXECUTABLE: u32 = 0o111;

/// Checks that a program is safe to run and returns its canonical path.
///
/// # Errors
/// Returns the reason if it must not be run.
pub fn check_executable(path: &str) -> Result<PathBuf, String> {
    let real = Path::new(path).canonicalize().map_err(|error| format!("{path}: {error}"))?;
    let meta = metadata(&real)?;
    if !meta.is_file() || meta.mode() & EXECUTABLE == 0 {
        return Err(format!("{} is not an executable file", real.display()));
    }
    check_permissions(&real, &meta, false)?;
    for directory in real.ancestors().skip(1) {
        check_permissions(directory, &metadata(directory)?, true)?;
    }
    Ok(real)
}

fn metadata(path: &Path) -> Result<Metadata, String> {
    path.metadata().map_err(|error| format!("{}: {error}", path.display()))
}

fn check_permissions(path: &Path, meta: &Metadata, directory: bool) -> Result<(), String> {
    let owner = meta.uid();
    if owner != 0 && owner != geteuid().as_raw() {
        return Err(format!(
            "{} is owned by user {owner}, not by root or the current user",
            path.display()
        ));
    }
    let is_sticky = directory && meta.mode() & STICKY != 0;
    if meta.mode() & GROUP_OR_WORLD_WRITABLE != 0 && !is_sticky {
        return Err(format!("{} is writable by group or others", path.display()));
    }
    Ok(())
}
