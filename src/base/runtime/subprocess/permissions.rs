//! Checks that no other user can replace a program.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::ProgramError;

const GROUP_OR_WORLD_WRITABLE: u32 = 0o022;
/// In a sticky directory, only a file's owner can replace the file.
const STICKY: u32 = 0o1000;
const EXECUTABLE: u32 = 0o111;

/// Checks that a program is safe to run and returns its canonical path.
///
/// The check runs before every execution and covers the file and all its parent directories, after
/// resolving symlinks. Anyone with write access to them could run arbitrary code with this
/// process's privileges.
///
/// # Errors
/// Fails if the path is not an executable file, or if another user could modify it.
pub fn check_executable(path: &str) -> Result<PathBuf, ProgramError> {
    let real = Path::new(path)
        .canonicalize()
        .map_err(|error| ProgramError::Inaccessible(path.into(), error))?;
    let meta = metadata(&real)?;
    if !meta.is_file() || meta.mode() & EXECUTABLE == 0 {
        return Err(ProgramError::NotExecutable(real));
    }
    check_permissions(&real, &meta)?;
    for directory in real.ancestors().skip(1) {
        check_permissions(directory, &metadata(directory)?)?;
    }
    Ok(real)
}

fn metadata(path: &Path) -> Result<Metadata, ProgramError> {
    path.metadata().map_err(|error| ProgramError::Inaccessible(path.into(), error))
}

/// Fails if a user other than root or the current user could modify `path`.
fn check_permissions(path: &Path, meta: &Metadata) -> Result<(), ProgramError> {
    let owner = meta.uid();
    if owner != 0 && owner != geteuid().as_raw() {
        return Err(ProgramError::UntrustedOwner(path.into(), owner));
    }
    let is_sticky = meta.is_dir() && meta.mode() & STICKY != 0;
    if meta.mode() & GROUP_OR_WORLD_WRITABLE != 0 && !is_sticky {
        return Err(ProgramError::Writable(path.into()));
    }
    Ok(())
}
