//! Reads and writes a directory of definition files. All functions block.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use trued_goals::builtin::write_new;
use trued_goals::diagnostic::utf8;
use trued_goals::file::MAX_FILE_BYTES;
use trued_model::revision::DefinitionFiles;

use crate::files::{DefinitionName, MAX_FILES, MAX_TOTAL_BYTES, invalid_path_error};

/// Why a directory could not be read. Part of a directory is never returned, because applying it
/// would remove the other goals.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// A file or the directory breaks a limit. The message names it.
    #[error("{0}")]
    Invalid(String),
}

/// Reads `goals/*.sql`, `*.sql` (as if they were in `goals/`) and `repairs/*.toml`. Skips hidden
/// files and editor backups. `dir` must exist, but its subdirectories need not.
pub fn read_directory(dir: &Path) -> Result<DefinitionFiles, DirectoryError> {
    let mut files = DefinitionFiles::new();
    read_into(&mut files, dir, "goals", ".sql")?;
    for (kind, extension) in [("goals", ".sql"), ("repairs", ".toml")] {
        let subdirectory = dir.join(kind);
        // A dangling symlink is an error, not an empty directory.
        match subdirectory.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            _ => read_into(&mut files, &subdirectory, kind, extension)?,
        }
    }
    Ok(files)
}

fn read_into(
    files: &mut DefinitionFiles,
    dir: &Path,
    kind: &str,
    extension: &str,
) -> Result<(), DirectoryError> {
    let unreadable = |error| DirectoryError::Read { path: dir.to_owned(), error };
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        if name.starts_with(['.', '#']) || !name.ends_with(extension) || path.is_dir() {
            continue;
        }
        if files.insert(format!("{kind}/{name}"), read_file(&path)?).is_some() {
            return Err(DirectoryError::Invalid(format!(
                "{}:1:1: the parent directory also has a {name}; remove one of them",
                path.display()
            )));
        }
        let bytes: usize = files.values().map(String::len).sum();
        if files.len() > MAX_FILES || bytes > MAX_TOTAL_BYTES {
            return Err(DirectoryError::Invalid(format!(
                "{} has more than {MAX_FILES} files or {MAX_TOTAL_BYTES} bytes",
                dir.display()
            )));
        }
    }
    Ok(())
}

fn read_file(path: &Path) -> Result<String, DirectoryError> {
    let unreadable = |error| DirectoryError::Read { path: path.to_owned(), error };
    let invalid =
        |problem: &str| DirectoryError::Invalid(format!("{}:1:1: {problem}", path.display()));
    // Opening a named pipe would block.
    if !fs::metadata(path).map_err(unreadable)?.is_file() {
        return Err(invalid("this is not a regular file"));
    }

    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    // The extra byte distinguishes a file at the limit from a larger one.
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(invalid(&format!("the file is longer than {MAX_FILE_BYTES} bytes")));
    }
    let text = utf8(path, bytes).map_err(|error| DirectoryError::Invalid(error.to_string()))?;
    if text.contains('\0') {
        return Err(invalid("the file contains a zero byte"));
    }
    Ok(text)
}

/// Writes the files below `dir`, each atomically.
///
/// # Errors
/// Writes nothing if a path is invalid, or if a file exists with another text.
pub fn write_directory(dir: &Path, files: &DefinitionFiles) -> io::Result<()> {
    for (path, text) in files {
        if DefinitionName::of(path).is_none() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, invalid_path_error(path)));
        }
        let target = dir.join(path);
        if target.symlink_metadata().is_ok() && !read_file(&target).is_ok_and(|old| old == *text) {
            let message = format!("{} exists and differs; move it away first", target.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
    }
    for (path, text) in files {
        write_new(&dir.join(path), text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin_files;

    #[test]
    fn written_files_are_read_back_and_other_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = builtin_files();
        for _ in 0..2 {
            write_directory(dir.path(), &files).unwrap();
        }
        for name in ["a.sql~", ".a.sql", "#a.sql", "README.md", "repairs/.#a.toml", "trued.toml"] {
            fs::write(dir.path().join(name), "nonsense").unwrap();
        }
        fs::create_dir(dir.path().join("goals/tests.sql")).unwrap();
        fs::write(dir.path().join("top.sql"), "text").unwrap();
        files.insert("goals/top.sql".to_owned(), "text".to_owned());
        assert_eq!(read_directory(dir.path()).unwrap(), files);

        fs::write(dir.path().join("goals/top.sql"), "text").unwrap();
        assert!(read_directory(dir.path()).unwrap_err().to_string().contains("remove one"));
    }

    #[test]
    fn unreadable_directory_or_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_directory(&dir.path().join("nowhere")).is_err());
        for (bytes, expected) in [
            (vec![0xff, 0xfe], "not valid UTF-8"),
            (vec![0], "zero byte"),
            (vec![b'-'; MAX_FILE_BYTES + 1], "longer than"),
        ] {
            fs::write(dir.path().join("a.sql"), bytes).unwrap();
            let error = read_directory(dir.path()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        fs::remove_file(dir.path().join("a.sql")).unwrap();
        std::os::unix::fs::symlink("nowhere", dir.path().join("goals")).unwrap();
        assert!(read_directory(dir.path()).is_err());
    }

    #[test]
    fn writing_never_escapes_or_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            write_directory(dir.path(), &[(path.to_owned(), text.to_owned())].into())
        };
        for path in ["../a.sql", "goals/../../a.sql", "/goals/a.sql", "repairs/../a.toml"] {
            assert_eq!(write(path, "").unwrap_err().kind(), io::ErrorKind::InvalidInput, "{path}");
        }
        write("goals/a.sql", "mine").unwrap();
        assert_eq!(write("goals/a.sql", "other").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }
}
