//! Recognizes and reads goal files.

use std::io;
use std::path::Path;

use crate::diagnostic::{GoalFileError, utf8, whole_file_error};
use crate::file::{MAX_FILE_BYTES, stem, too_long_error};
use crate::sqlstate::FILE;

/// Whether a path names a goal file, as opposed to a hidden file or editor backup.
pub fn is_goal_file(path: &Path) -> bool {
    let Some(name) = path.file_name() else { return false };
    stem(path).is_some()
        && !name.as_encoded_bytes().starts_with(b".")
        && !name.as_encoded_bytes().starts_with(b"#")
}

/// Reads the text of a goal file.
///
/// # Errors
/// Fails if the file is unreadable, larger than [`MAX_FILE_BYTES`] or not UTF-8.
pub async fn read_text(path: &Path) -> Result<String, GoalFileError> {
    let max_bytes = u64::try_from(MAX_FILE_BYTES).unwrap_or(u64::MAX);
    let io_error = |error: io::Error| {
        let hint = "check any symlink target and the file's permissions";
        whole_file_error(path, &error.to_string(), FILE, hint)
    };
    if tokio::fs::metadata(path).await.map_err(io_error)?.len() > max_bytes {
        return Err(too_long_error().in_file(path, ""));
    }
    utf8(path, tokio::fs::read(path).await.map_err(io_error)?)
}
