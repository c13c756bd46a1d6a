//! Paths of definition files, which files are in force, and differences.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use trued_goals::SqlEngine;
use trued_goals::data::{DataTable, DataTables, MAX_DATA_BYTES, table_name};
use trued_goals::file::{MAX_FILE_BYTES, is_valid_name, stem};
use trued_model::revision::{DefinitionFiles, FileChange, POLICY_FILE, RevisionFiles, data_file};

/// Limits on the operator's files. A typical fleet has dozens, of a kilobyte each.
const MAX_FILES: usize = 1_000;
const MAX_TOTAL_BYTES: usize = 4 << 20;

/// What a file defines. A goal can have a file for each engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DefinitionName<'a> {
    Goal(&'a str),
    Repair(&'a str),
    /// The name of the file, with its extension.
    Data(&'a str),
    Policy,
}

impl<'a> DefinitionName<'a> {
    /// Returns `None` for an invalid path. A valid one cannot leave its directory.
    pub(crate) fn of(path: &'a str) -> Option<Self> {
        if path == POLICY_FILE {
            return Some(Self::Policy);
        }
        match path.split_once('/')? {
            ("goals", file) if !file.contains('/') => {
                let (name, _) = stem(Path::new(file))?;
                is_valid_name(name).then_some(Self::Goal(name))
            }
            ("repairs", file) => {
                file.strip_suffix(".toml").filter(|name| is_valid_name(name)).map(Self::Repair)
            }
            ("data", file) => table_name(file).map(|_| Self::Data(file)),
            _ => None,
        }
    }
}

impl fmt::Display for DefinitionName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Goal(name) => f.write_str(name),
            Self::Repair(name) => write!(f, "repair {name}"),
            Self::Data(file) => write!(f, "data/{file}"),
            Self::Policy => f.write_str(POLICY_FILE),
        }
    }
}

pub(crate) fn invalid_path_error(path: &str) -> String {
    format!(
        "{}:1:1: invalid file name; use policy.toml, goals/NAME.sql, repairs/NAME.toml or \
         data/NAME.csv, with lower case letters, digits, - and _ in NAME",
        path.escape_debug()
    )
}

/// Returns the limit on all files together that these exceed, if any.
pub(crate) fn exceeded_limit(files: &DefinitionFiles) -> Option<String> {
    let bytes = |of_data: bool| -> usize {
        files
            .iter()
            .filter(|(path, _)| data_file(path).is_some() == of_data)
            .map(|(_, text)| text.len())
            .sum()
    };
    if files.len() > MAX_FILES || bytes(false) > MAX_TOTAL_BYTES {
        return Some(format!("more than {MAX_FILES} files or {MAX_TOTAL_BYTES} bytes"));
    }
    (bytes(true) > MAX_DATA_BYTES).then(|| format!("more than {MAX_DATA_BYTES} bytes of data"))
}

/// Parses the data files among `files`. Returns the valid tables, and the other files' errors by
/// path.
pub fn data_tables(files: &DefinitionFiles) -> (DataTables, BTreeMap<String, String>) {
    let mut tables = DataTables::new();
    let mut errors = BTreeMap::new();
    for (path, text) in files {
        let Some(name) = data_file(path).and_then(table_name) else { continue };
        let error = match DataTable::parse(&name, Path::new(path), text) {
            Ok(_) if tables.contains_key(&name) => {
                format!("{path}:1:1: another file is also the table {name}; rename one")
            }
            Ok(table) => {
                tables.insert(name, Arc::new(table));
                continue;
            }
            Err(error) => error.to_string(),
        };
        errors.insert(path.clone(), error);
    }
    (tables, errors)
}

/// Returns why these files cannot be stored, whatever they define.
pub(crate) fn storage_errors(files: &DefinitionFiles) -> Vec<String> {
    if let Some(limit) = exceeded_limit(files) {
        return vec![format!("there are {limit}")];
    }
    let check = |(path, text): (&String, &String)| {
        if DefinitionName::of(path).is_none() {
            Some(invalid_path_error(path))
        } else if text.len() > MAX_FILE_BYTES && data_file(path).is_none() {
            Some(format!("{path}:1:1: the file is longer than {MAX_FILE_BYTES} bytes"))
        } else {
            // PostgreSQL cannot store it.
            text.contains('\0').then(|| format!("{path}:1:1: the file contains a zero byte"))
        }
    };
    files.iter().filter_map(check).collect()
}

/// Returns the goals and repairs that are embedded in this binary.
pub fn builtin_files() -> DefinitionFiles {
    let goals = trued_goals::builtin::FILES
        .iter()
        .map(|(file, text)| (format!("goals/{file}"), (*text).to_owned()));
    let repairs = trued_planner::library::SHIPPED
        .iter()
        .map(|(name, text)| (format!("repairs/{name}.toml"), (*text).to_owned()));
    goals.chain(repairs).collect()
}

/// Returns the files in force: the operator's, and the built-in ones with other names.
pub fn effective_files(files: &RevisionFiles) -> DefinitionFiles {
    let overridden = by_name(&files.operator);
    let mut effective = files.builtin.clone();
    effective.retain(|path, _| {
        DefinitionName::of(path).is_none_or(|name| !overridden.contains_key(&name))
    });
    effective.extend(files.operator.clone());
    effective
}

/// Groups texts by what they define, and then by path. Skips invalid paths.
pub(crate) fn by_name(
    files: &DefinitionFiles,
) -> BTreeMap<DefinitionName<'_>, BTreeMap<&str, &str>> {
    let mut groups: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for (path, text) in files {
        if let Some(name) = DefinitionName::of(path) {
            groups.entry(name).or_default().insert(path.as_str(), text.as_str());
        }
    }
    groups
}

/// The file that defines a goal on one engine.
pub(crate) struct GoalFile<'a> {
    pub(crate) name: &'a str,
    pub(crate) path: &'a str,
    pub(crate) text: &'a str,
}

/// Selects each goal's variant for `engine`, or else its common file. If it has neither, selects
/// the other engine's variant, which is then reported as invalid.
pub(crate) fn goal_files(files: &DefinitionFiles, engine: SqlEngine) -> Vec<GoalFile<'_>> {
    let rank = |path: &str| match stem(Path::new(path)) {
        Some((_, Some(variant))) if variant == engine => 0,
        Some((_, None)) => 1,
        _ => 2,
    };
    let mut selected = Vec::new();
    for (name, variants) in by_name(files) {
        if let DefinitionName::Goal(name) = name
            && let Some((path, text)) = variants.into_iter().min_by_key(|(path, _)| rank(path))
        {
            selected.push(GoalFile { name, path, text });
        }
    }
    selected
}

/// Returns the files whose text in force differs, ordered by path.
pub fn changes(before: &RevisionFiles, after: &RevisionFiles) -> Vec<FileChange> {
    let before = effective_files(before);
    let after = effective_files(after);
    let paths: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    paths
        .into_iter()
        .filter(|path| before.get(*path) != after.get(*path))
        .map(|path| FileChange {
            path: path.clone(),
            before: before.get(path).cloned(),
            after: after.get(path).cloned(),
        })
        .collect()
}
