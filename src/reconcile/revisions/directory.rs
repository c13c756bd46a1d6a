//! Reads and writes a directory of definition files. All functions block.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use trued_goals::builtin::write_new;
use trued_goals::data::{self, MAX_DATA_BYTES};
use trued_goals::diagnostic::utf8;
use trued_goals::file::MAX_FILE_BYTES;
use trued_goals::header;
use trued_model::revision::{DefinitionFiles, POLICY_FILE};

use crate::files::{DefinitionName, exceeded_limit, invalid_path_error};

/// The subdirectories that hold definitions, with the extension of their files.
const KINDS: [(&str, &str); 2] = [("goals", ".sql"), ("repairs", ".toml")];
/// Extensions of tables that are not read, which in `data/` is a mistake.
const OTHER_TABLES: [&str; 6] = ["csv", "tsv", "xls", "xlsx", "ods", "numbers"];
/// Levels that are searched for misplaced files. Ends a loop of symlinks.
const MAX_DEPTH: usize = 8;

/// Why a directory could not be read. Part of a directory is never returned, because applying it
/// would remove the other goals.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// A file is misplaced, or a file or the directory breaks a limit. The message names it.
    #[error("{0}")]
    Invalid(String),
}

/// Reads `policy.toml`, `goals/*.sql`, `*.sql` (as if they were in `goals/`), `repairs/*.toml` and
/// `data/*.csv`. Skips hidden files, editor backups, fixtures and unrelated files.
///
/// # Errors
/// Fails if a goal or repair is where it would not be read, or if `dir` has none of these.
pub fn read_directory(dir: &Path) -> Result<DefinitionFiles, DirectoryError> {
    let mut files = DefinitionFiles::new();
    let mut has_known_entry = false;
    for path in visible_entries(dir)? {
        let name = file_name(&path);
        if name == POLICY_FILE || KINDS.iter().any(|(kind, _)| name == *kind) {
            has_known_entry = true;
        } else if path.is_dir() {
            // An unrelated directory may be huge or unreadable, so one level must do.
            for inner in visible_entries(&path).unwrap_or_default() {
                reject_stray_definition(&inner)?;
            }
        } else if path.extension() == Some(OsStr::new("sql")) {
            add_file(&mut files, "goals", &path)?;
        } else {
            reject_stray_definition(&path)?;
        }
    }
    if files.is_empty() && !has_known_entry {
        return Err(DirectoryError::Invalid(format!(
            "{} has no policy.toml, goals/, repairs/ or NAME.sql; check the path. To remove all of \
             your files, keep an empty goals/ or run `trued apply --builtin`",
            dir.display()
        )));
    }
    add_subdirectories(&mut files, dir)?;
    Ok(files)
}

/// Like [`read_directory`], but looks only at `policy.toml` and the subdirectories, for a
/// directory that has other uses too.
pub fn read_subdirectories(dir: &Path) -> Result<DefinitionFiles, DirectoryError> {
    let mut files = DefinitionFiles::new();
    add_subdirectories(&mut files, dir)?;
    Ok(files)
}

fn add_subdirectories(files: &mut DefinitionFiles, dir: &Path) -> Result<(), DirectoryError> {
    // A dangling symlink is an error, not an absent file or an empty directory.
    let is_absent = |path: &Path| {
        path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    let policy = dir.join(POLICY_FILE);
    if !is_absent(&policy) {
        files.insert(POLICY_FILE.to_owned(), read_file(&policy)?);
    }
    for (kind, extension) in KINDS {
        let subdirectory = dir.join(kind);
        if is_absent(&subdirectory) {
            continue;
        }
        for path in visible_entries(&subdirectory)? {
            if file_name(&path).ends_with(extension) && !path.is_dir() {
                add_file(files, kind, &path)?;
            } else {
                let holds_fixtures = kind == "goals" && path.ends_with("tests");
                reject_skipped(&path, holds_fixtures, MAX_DEPTH)?;
            }
        }
    }
    add_data(files, dir)
}

/// Reads only `data/*.csv` below `dir`.
pub fn read_data(dir: &Path) -> Result<DefinitionFiles, DirectoryError> {
    let mut files = DefinitionFiles::new();
    add_data(&mut files, dir)?;
    Ok(files)
}

fn add_data(files: &mut DefinitionFiles, dir: &Path) -> Result<(), DirectoryError> {
    let data = dir.join("data");
    if !data.is_dir() {
        return Ok(());
    }
    for path in visible_entries(&data)? {
        let name = file_name(&path);
        let is_table = OTHER_TABLES.iter().any(|extension| has_extension(&path, extension));
        if path.extension() == Some(OsStr::new("csv")) {
            add_file(files, "data", &path)?;
        } else if is_table && !data.join(format!("{}.csv", stem_of(&name))).exists() {
            // Only beside its export is a spreadsheet not meant to be read.
            return Err(misplaced_error(&path));
        }
    }
    Ok(())
}

/// Returns a file name without its extensions, and without the prefix of Excel's lock files.
fn stem_of(name: &str) -> &str {
    name.trim_start_matches("~$").split('.').next().unwrap_or_default()
}

/// Rejects each SQL or TOML file at or below a path that is skipped in `goals/` or `repairs/`.
fn reject_skipped(path: &Path, holds_fixtures: bool, levels: usize) -> Result<(), DirectoryError> {
    if !path.is_dir() {
        if has_extension(path, "sql") || (has_extension(path, "toml") && !holds_fixtures) {
            return Err(misplaced_error(path));
        }
        return Ok(());
    }
    if levels == 0 {
        return Err(DirectoryError::Invalid(format!(
            "{} is nested too deeply; remove it, or the symlink that loops",
            path.display()
        )));
    }
    for inner in visible_entries(path)? {
        reject_skipped(&inner, holds_fixtures, levels - 1)?;
    }
    Ok(())
}

/// Rejects a goal or repair outside `goals/` and `repairs/`. Other SQL and TOML files are common
/// there, so the contents decide.
fn reject_stray_definition(path: &Path) -> Result<(), DirectoryError> {
    let is_definition = if has_extension(path, "sql") {
        read_file(path).is_ok_and(|text| header::has_key(&text))
    } else {
        has_extension(path, "toml") && read_file(path).is_ok_and(|text| has_repair_step(&text))
    };
    let name = file_name(path).to_ascii_lowercase();
    let is_policy = name.trim_end_matches(".txt") == POLICY_FILE;
    if is_definition || is_policy { Err(misplaced_error(path)) } else { Ok(()) }
}

fn has_repair_step(text: &str) -> bool {
    text.lines()
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('='))
        .any(|(key, _)| key.trim() == "step")
}

fn misplaced_error(path: &Path) -> DirectoryError {
    DirectoryError::Invalid(format!(
        "{}:1:1: misplaced file; use policy.toml, goals/NAME.sql, goals/tests/NAME.toml, \
         repairs/NAME.toml or data/NAME.csv, in lower case and without another extension, or \
         start the name of the file or its directory with a dot to ignore it",
        path.display()
    ))
}

/// Lists a directory without hidden entries and autosaves. Sorted, so that two reads of the same
/// files report the same error.
fn visible_entries(dir: &Path) -> Result<Vec<PathBuf>, DirectoryError> {
    let unreadable = |error| DirectoryError::Read { path: dir.to_owned(), error };
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if !file_name(&path).starts_with(['.', '#']) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Ignores case, and the `.txt` that some editors append.
fn has_extension(path: &Path, extension: &str) -> bool {
    let name = file_name(path).to_ascii_lowercase();
    name.trim_end_matches(".txt").rsplit_once('.').is_some_and(|(_, found)| found == extension)
}

fn add_file(files: &mut DefinitionFiles, kind: &str, path: &Path) -> Result<(), DirectoryError> {
    let name = file_name(path);
    if files.insert(format!("{kind}/{name}"), read_file(path)?).is_some() {
        return Err(DirectoryError::Invalid(format!(
            "{}:1:1: the parent directory also has a {name}; remove one of them",
            path.display()
        )));
    }
    exceeded_limit(files).map_or(Ok(()), |limit| {
        let directory = path.parent().unwrap_or(path).display();
        Err(DirectoryError::Invalid(format!("{directory} has {limit}")))
    })
}

/// Reads one file of any kind, within the limit of that kind.
pub fn read_file(path: &Path) -> Result<String, DirectoryError> {
    let is_data = has_extension(path, "csv");
    let limit = if is_data { MAX_DATA_BYTES } else { MAX_FILE_BYTES };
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
    file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > limit {
        return Err(invalid(&format!("the file is longer than {limit} bytes")));
    }
    let text = if is_data { data::decode(path, &bytes) } else { utf8(path, bytes) };
    let text = text.map_err(|error| DirectoryError::Invalid(error.to_string()))?;
    if text.contains('\0') {
        return Err(invalid("the file contains a zero byte; save it as UTF-8"));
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
    // Makes the directory valid even without files.
    fs::create_dir_all(dir.join("goals"))?;
    for (path, text) in files {
        write_new(&dir.join(path), text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::builtin_files;

    const GOAL: &str = "-- summary: A.\nSELECT 1\n";
    const REPAIR: &str = "step = 'remove'\n";

    fn directory_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn misplaced_definition_is_an_error() {
        for (path, text) in [
            ("goals/team/a.sql", GOAL),
            ("goals/team/deeper/a.sql", GOAL),
            ("goals/tests/a.sql", GOAL),
            ("goals/a.SQL", GOAL),
            ("goals/a.sql.txt", GOAL),
            ("a.sql.txt", GOAL),
            ("policy.toml.txt", ""),
            ("data/a.CSV", ""),
            ("data/a.csv.txt", ""),
            ("data/a.xlsx", ""),
            ("repairs/a.sql", GOAL),
            ("goal/a.sql", GOAL),
            ("a.SQL", GOAL),
            ("goals/a.toml", REPAIR),
            ("repairs/team/a.toml", REPAIR),
            ("repairs/a.TOML", REPAIR),
            ("a.toml", REPAIR),
            ("Policy.toml", ""),
            ("goals/policy.toml", ""),
        ] {
            let dir = directory_with(&[("goals/kept.sql", GOAL), (path, text)]);
            let error = read_directory(dir.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("/{path}:1:1: misplaced")), "{error}");
        }
    }

    #[test]
    fn backups_fixtures_and_unrelated_files_are_not_misplaced() {
        let dir = directory_with(&[
            ("goals/a.sql", GOAL),
            ("goals/a.sql.bak", GOAL),
            ("goals/team/a.sql~", GOAL),
            ("goals/.drafts/b.sql", GOAL),
            ("goals/README.md", "text"),
            ("goals/tests/a.toml", "text"),
            (".github/workflows/plan.yml", "text"),
            ("ci/setup.sql", "SELECT 1"),
            ("ci/pipeline.toml", "[job]\nstep = 'plan'"),
        ]);
        let files = read_directory(dir.path()).unwrap();
        assert_eq!(files.into_keys().collect::<Vec<_>>(), ["goals/a.sql"]);
    }

    #[test]
    fn only_an_empty_subdirectory_means_no_files() {
        let dir = directory_with(&[("README.md", "text"), ("src/main.rs", "text")]);
        assert!(read_directory(dir.path()).unwrap_err().to_string().contains("check the path"));
        fs::create_dir(dir.path().join("goals")).unwrap();
        assert!(read_directory(dir.path()).unwrap().is_empty());
    }

    // Kubernetes mounts a ConfigMap as symlinks through `..data` into a hidden directory.
    #[test]
    fn symlinked_files_are_read_once() {
        let dir = directory_with(&[
            ("..2026_01_01/a.sql", GOAL),
            ("..2026_01_01/repairs/b.toml", REPAIR),
            ("goals/..2026_01_01/c.sql", GOAL),
        ]);
        for (link, target) in [
            ("..data", "..2026_01_01"),
            ("a.sql", "..data/a.sql"),
            ("repairs", "..data/repairs"),
            ("goals/..data", "..2026_01_01"),
            ("goals/c.sql", "..data/c.sql"),
        ] {
            symlink(target, dir.path().join(link)).unwrap();
        }
        let expected = [("goals/a.sql", GOAL), ("goals/c.sql", GOAL), ("repairs/b.toml", REPAIR)];
        let expected = expected.map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(read_directory(dir.path()).unwrap(), DefinitionFiles::from(expected));
    }

    #[test]
    fn symlink_loop_is_an_error() {
        let dir = directory_with(&[("goals/team/README.md", "text")]);
        symlink(".", dir.path().join("goals/team/loop")).unwrap();
        assert!(read_directory(dir.path()).unwrap_err().to_string().contains("too deeply"));
    }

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
        symlink("nowhere", dir.path().join("goals")).unwrap();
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
