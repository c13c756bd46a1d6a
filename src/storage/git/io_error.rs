//! Distinguishes unreadable repository files, disk faults and temporary resource shortages.

use rustix::io::Errno;
use std::io;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Whether an error is a temporary resource shortage, which says nothing about the file.
pub fn is_transient(error: &io::Error) -> bool {
    let transient =
        [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::INTR, Errno::AGAIN, Errno::TIMEDOUT];
    Errno::from_io_error(error).is_some_and(|errno| transient.contains(&errno))
}

/// Maps a read error in a replica to corruption, or to `Busy` if it is transient, such as a lack of
/// file descriptors or memory.
pub fn read_error(context: &str, error: &io::Error) -> RpcError {
    let code = if is_transient(error) { RpcErrorCode::Busy } else { RpcErrorCode::Corrupt };
    RpcError::new(code, format!("{context}: {error}"))
}

/// Returns the code for a failed write: `DiskFull`, `DiskFailing`, `Busy` if the error is
/// transient, or else `Failed`.
pub fn write_error_code(error: &io::Error) -> RpcErrorCode {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => RpcErrorCode::DiskFull,
        io::ErrorKind::ReadOnlyFilesystem => RpcErrorCode::DiskFailing,
        _ if Errno::from_io_error(error) == Some(Errno::IO) => RpcErrorCode::DiskFailing,
        _ if is_transient(error) => RpcErrorCode::Busy,
        _ => RpcErrorCode::Failed,
    }
}
