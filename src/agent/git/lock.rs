//! Lock files inherited by git, which stay locked while git or any of its children is alive.
//!
//! An `flock` belongs to the open file, not the process. Each git process gets its own open file
//! with a shared lock. A writer also holds a shared lock, after briefly taking it exclusively. A
//! restarted agent therefore cannot write until its predecessor's git processes have exited.

use rustix::fs::FlockOperation;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Returns a descriptor with a shared lock on the file, for git to inherit. Fails if the file is
/// locked exclusively, which means that the caller does not hold the shared lock that it should.
pub(super) fn open_shared(path: &Path) -> std::io::Result<OwnedFd> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file.into())
}
