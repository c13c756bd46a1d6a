//! Lists and reads the files of a goals directory.

use std::io;
use std::path::{Path, PathBuf};

use super::GoalFile;
use crate::diagnostic::{GoalFileError, utf8, whole_file_error};
use crate::file::{MAX_FILE_BYTES, stem, too_long_error};
use crate::sqlstate::FILE;

/// Maximum number of goal files in a directory. A typical fleet has dozens.
const MAX_FILES: usize = 1_000;

/// Whether a path names a goal file, as opposed to a hidden file or editor backup.
pub fn is_goal_file(path: &Path) -> bool {
    let Some(name) = path.file_name() else { return false };
    stem(path).is_some()
        && !name.as_encoded_bytes().starts_with(b".")
        && !name.as_encoded_bytes().starts_with(b"#")
}

/// Lists the goal files in a directory, sorted by name.
pub(super) async fn list_goal_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = tokio::fs::read_dir(dir).await?;
    let mut files = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        if is_goal_file(Path::new(&entry.file_name())) && !entry.file_type().await?.is_dir() {
            files.push(entry.path());
        }
        if files.len() > MAX_FILES {
            return Err(io::Error::other(format!("more than {MAX_FILES} goals")));
        }
    }
    files.sort();
    Ok(files)
}

pub(super) async fn read_goal_file(path: PathBuf) -> GoalFile {
    match read_text(&path).await {
        Ok(text) => GoalFile::Text { path, text },
        Err(error) => GoalFile::Unreadable { path, reason: error.to_string() },
    }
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
