//! Stores a copy's state as its modification time.
//!
//! Whoever writes to the file thereby makes it unverified, even while the agent is stopped, and all
//! hard links have the same state. Losing the time costs only a check.

use std::fs::{File, Metadata};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use trued_model::wire::lfs::CopyState;

/// 2001-09-09, and the day after.
const INTACT: Duration = Duration::from_secs(1_000_000_000);
const CORRUPT: Duration = Duration::from_secs(1_000_086_400);

pub(super) fn of(metadata: &Metadata) -> CopyState {
    let modified = metadata.modified().ok();
    match modified.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()) {
        Some(INTACT) => CopyState::Intact,
        Some(CORRUPT) => CopyState::Corrupt,
        _ => CopyState::Unverified,
    }
}

/// Takes the open file, because its path may lead to a newer copy by now.
pub(super) fn store(file: &File, state: CopyState) -> io::Result<()> {
    // An unchanged inode needs no write to the disk.
    if of(&file.metadata()?) == state {
        return Ok(());
    }
    file.set_modified(SystemTime::UNIX_EPOCH + time_of(state))
}

/// Like [`store`], for a file that cannot be opened.
pub(super) fn store_at(path: &Path, state: CopyState) -> io::Result<()> {
    let time = Timespec { tv_sec: time_of(state).as_secs().cast_signed(), tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::empty())?)
}

const fn time_of(state: CopyState) -> Duration {
    match state {
        CopyState::Intact => INTACT,
        CopyState::Corrupt => CORRUPT,
        CopyState::Unverified | CopyState::Purged => Duration::ZERO,
    }
}
