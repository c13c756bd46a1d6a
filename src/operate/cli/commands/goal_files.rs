//! Locates the local goals directory and resolves goal names and paths from the command line.

use crate::args::GlobalArgs;
use crate::failure::{CliError, Exit};
use anyhow::Context as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use trued_goals::file::{is_valid_name, stem};
use trued_goals::session::GoalEvaluator;
use trued_goals::{builtin, library};
use trued_model::humanize;
use trued_model::revision::DefinitionFiles;
use trued_planner::{Repair, RepairSet};

/// Maximum number of goal names listed in a hint.
const MAX_LISTED_GOALS: usize = 40;

/// Returns `DATA/KIND` if it exists, else `./KIND` if that does. `kind` is `goals` or `repairs`.
fn local_directory(global: &GlobalArgs, kind: &str) -> Option<PathBuf> {
    [global.data.join(kind), PathBuf::from(kind)].into_iter().find(|path| path.is_dir())
}

/// Returns the directory for new goals, which may not exist.
pub fn editable_directory(global: &GlobalArgs) -> PathBuf {
    local_directory(global, "goals").unwrap_or_else(|| global.data.join("goals"))
}

/// The result of parsing a local or built-in repair file.
#[derive(Debug)]
pub struct RepairFile {
    pub path: String,
    pub result: Result<Repair, String>,
}

impl RepairFile {
    pub fn read(file: &Path) -> Self {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let path = file.display().to_string();
        let result = match trued_planner::library::read(file) {
            Ok(text) => Repair::parse(&name, &path, &text).map_err(|error| error.to_string()),
            Err(error) => Err(format!("{path}: {error}")),
        };
        Self { path, result }
    }
}

/// Parses the local repairs, and the built-in repairs that they do not replace.
pub fn repairs(global: &GlobalArgs) -> anyhow::Result<Vec<RepairFile>> {
    // Repairs belong to the goals beside them.
    let beside_goals =
        local_directory(global, "goals").map(|goals| goals.with_file_name("repairs"));
    let directory = beside_goals.or_else(|| local_directory(global, "repairs"));
    let local = match directory.filter(|path| path.is_dir()) {
        Some(directory) => list_matching(&directory, is_repair_file)?,
        None => Vec::new(),
    };

    let mut files: Vec<_> = local.iter().map(|path| RepairFile::read(path)).collect();
    for &(name, text) in trued_planner::library::SHIPPED {
        if !local.iter().any(|path| path.file_stem().is_some_and(|stem| stem == name)) {
            let path = format!("built-in/{name}.toml");
            let result = Repair::parse(name, &path, text).map_err(|error| error.to_string());
            files.push(RepairFile { path, result });
        }
    }
    Ok(files)
}

/// Fixtures have the same extension, but are in `tests`.
pub fn is_repair_file(path: &Path) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
    let is_fixture = path.parent().is_some_and(|directory| directory.ends_with("tests"));
    !is_hidden && !is_fixture && path.extension().is_some_and(|extension| extension == "toml")
}

/// Returns the repairs that local goals can name. Fails if a repair file is invalid.
pub fn repair_subjects(global: &GlobalArgs) -> anyhow::Result<library::RepairSubjects> {
    let mut by_name = BTreeMap::new();
    for file in repairs(global)? {
        let repair = file.result.map_err(CliError::usage)?;
        by_name.insert(repair.name.clone(), Arc::new(repair));
    }
    Ok(RepairSet { by_name }.subjects())
}

/// Returns the goal files in a directory, sorted by path.
fn list(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    list_matching(directory, library::is_goal_file)
}

fn list_matching(directory: &Path, is_wanted: fn(&Path) -> bool) -> anyhow::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => missing_directory_error(directory),
        _ => CliError::usage(format!("cannot read {}: {error}", directory.display())),
    })?;
    let entries = entries.collect::<Result<Vec<_>, _>>().map_err(|error| {
        CliError::usage(format!("cannot read {}: {error}", directory.display()))
    })?;
    let mut all: Vec<_> = entries
        .iter()
        .map(std::fs::DirEntry::path)
        .filter(|path| !path.is_dir() && is_wanted(path))
        .collect();
    all.sort();
    Ok(all)
}

/// Whether the file applies to `engine`. A generic file applies unless an engine-specific variant
/// exists.
pub fn applies_to_engine(path: &Path, engine: &str) -> bool {
    match stem(path) {
        Some((_, Some(only))) => only.as_str() == engine,
        Some((name, None)) => !path.with_file_name(format!("{name}.{engine}.sql")).is_file(),
        None => false,
    }
}

/// Whether `engine` uses another file of the same goal instead of this one.
pub fn is_superseded(path: &Path, engine: &str) -> bool {
    let Some((name, _)) = stem(path) else { return false };
    let usable = [format!("{name}.{engine}.sql"), format!("{name}.sql")];
    !applies_to_engine(path, engine)
        && usable.iter().any(|file| path.with_file_name(file).is_file())
}

fn missing_directory_error(directory: &Path) -> CliError {
    CliError::usage(format!("goals directory {} does not exist", directory.display())).hint(
        "run this command in a directory that has `trued-data` or `goals`, or pass --data DIR",
    )
}

fn find_by_name(directory: &Path, name: &str) -> Option<PathBuf> {
    let variants = ["sql", "sqlite.sql", "postgres.sql"]
        .map(|extension| directory.join(format!("{name}.{extension}")));
    variants.into_iter().find(|path| path.is_file())
}

#[derive(Debug)]
pub struct NewGoalPaths {
    pub file: PathBuf,
    pub fixture: PathBuf,
}

/// Fails if a goal or fixture already has the name.
pub fn paths_for_new_goal(directory: &Path, name: &str) -> Result<NewGoalPaths, CliError> {
    if !directory.is_dir() {
        return Err(missing_directory_error(directory));
    }
    let fixture = directory.join("tests").join(format!("{name}.toml"));
    if let Some(existing) = find_by_name(directory, name) {
        return Err(already_exists_error(&existing));
    }
    if builtin::contains(name) {
        return Err(CliError::usage(format!("the built-in goal {name} already exists")).hint(
            format!("choose another name, or edit a copy: `trued policy export DIR {name}`"),
        ));
    }
    if fixture.exists() {
        return Err(already_exists_error(&fixture));
    }
    Ok(NewGoalPaths { file: directory.join(format!("{name}.sql")), fixture })
}

pub fn already_exists_error(path: &Path) -> CliError {
    CliError::usage(format!("{} already exists", path.display()))
        .hint("edit it, or choose another name for the new goal")
}

/// Resolves a goal name or path to a file.
fn resolve(directory: &Path, goal: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(goal);
    let has_extension = path.extension().is_some_and(|kind| kind == "sql" || kind == "toml");
    if has_extension || goal.contains('/') {
        validate_path(path)?;
        return Ok(path.to_owned());
    }

    if !directory.is_dir() {
        return Err(missing_directory_error(directory).into());
    }
    find_by_name(directory, goal).ok_or_else(|| {
        let message = format!("no goal \"{goal}\" in {}", directory.display());
        CliError::usage(message).hint(available_goals_hint(&goal_names(directory))).into()
    })
}

/// The goal files that a command's arguments name.
pub struct ResolvedFiles {
    pub paths: Vec<PathBuf>,
    /// Keeps a temporary copy of the built-in goals for as long as `paths` may point into it.
    _builtins: Option<TempDir>,
}

/// Resolves arguments that may each be a file or a goal name. No arguments mean all goals. A local
/// goal replaces the built-in goal of the same name.
pub fn resolve_arguments(global: &GlobalArgs, files: &[PathBuf]) -> anyhow::Result<ResolvedFiles> {
    if !files.is_empty() && files.iter().all(|file| as_goal_name(file).is_none()) {
        return Ok(ResolvedFiles { paths: files.to_vec(), _builtins: None });
    }

    let builtins = copy_builtins().context("copying the built-in goals")?;
    let local = local_directory(global, "goals");
    let local = local.as_deref();
    let is_local = |name: &str| local.is_some_and(|local| find_by_name(local, name).is_some());

    let mut paths = Vec::new();
    if files.is_empty() {
        paths = list(builtins.path())?;
        paths.retain(|path| stem(path).is_some_and(|(name, _)| !is_local(name)));
        paths.extend(local.map(list).transpose()?.unwrap_or_default());
    }
    for file in files {
        let Some(name) = as_goal_name(file) else {
            paths.push(file.clone());
            continue;
        };
        paths.push(match find_by_name(builtins.path(), name) {
            Some(builtin) if !is_local(name) => builtin,
            _ => resolve(&editable_directory(global), name)?,
        });
    }
    Ok(ResolvedFiles { paths, _builtins: Some(builtins) })
}

fn copy_builtins() -> std::io::Result<TempDir> {
    let copy = TempDir::with_prefix("built-in-goals-")?;
    for (name, text) in builtin::FILES {
        std::fs::write(copy.path().join(name), text)?;
    }
    Ok(copy)
}

/// Returns the argument as a goal name, unless it looks like a path or names an existing file.
fn as_goal_name(argument: &Path) -> Option<&str> {
    argument.to_str().filter(|name| !name.contains(['/', '.']) && !argument.exists())
}

/// Checks that `path` is an existing goal file.
pub fn validate_path(path: &Path) -> Result<(), CliError> {
    if !path.exists() {
        return Err(CliError::usage(format!("no such file: {}", path.display())));
    }
    if path.is_dir() || !library::is_goal_file(path) {
        return Err(CliError::usage(format!(
            "{} is not a goal file: expected NAME.sql",
            path.display()
        )));
    }
    Ok(())
}

pub async fn read(file: &Path) -> anyhow::Result<String> {
    validate_path(file)?;
    let text = library::read_text(file).await;
    text.map_err(|error| CliError::new(Exit::Failed, error.to_string()).into())
}

/// Reads the files of `data/` beside a goal, or beside its directory `goals/`.
pub fn data_files(goal: &Path) -> anyhow::Result<DefinitionFiles> {
    let goal = std::path::absolute(goal)?;
    let directory = goal.parent().unwrap_or(&goal);
    let root = directory.parent().filter(|_| directory.ends_with("goals")).unwrap_or(directory);
    Ok(trued_revisions::read_data(root)?)
}

/// Returns an evaluator that knows the goal's [`data_files`].
pub fn with_data(evaluator: &GoalEvaluator, goal: &Path) -> anyhow::Result<GoalEvaluator> {
    let (tables, errors) = trued_revisions::data_tables(&data_files(goal)?);
    match errors.into_values().next() {
        Some(error) => Err(CliError::new(Exit::Failed, error).into()),
        None => Ok(evaluator.clone().with_data(tables)),
    }
}

/// Validates the name of a new goal, which is also used for its files.
pub fn validate_new_name(name: &str) -> Result<(), CliError> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "invalid goal name \"{name}\": use lower-case letters, digits, - and _, without a file \
         extension"
    )))
}

/// Rejects a path where the name of an active goal is expected.
pub fn reject_path(name: &str) -> Result<(), CliError> {
    if !name.contains(['/', '.']) {
        return Ok(());
    }
    Err(CliError::usage(format!("{name} is a path; pass the goal name instead"))
        .hint("this command works on active goals; `trued goal check` and `trued plan` take files"))
}

/// Returns the sorted names of the goals in a directory.
fn goal_names(directory: &Path) -> Vec<String> {
    // The names only serve a hint, so an unreadable directory is not an error.
    let files = list(directory).unwrap_or_default();
    let mut names: Vec<_> =
        files.iter().filter_map(|path| Some(stem(path)?.0.to_owned())).collect();
    names.sort();
    names.dedup();
    names
}

fn available_goals_hint(known: &[String]) -> String {
    let alternatives = "use --data DIR for another data directory, or pass a file";
    if known.is_empty() {
        format!("the directory has no goals; {alternatives}")
    } else {
        format!(
            "available goals: {}; {alternatives}",
            humanize::format_list(known, MAX_LISTED_GOALS)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn goals() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for name in
            ["racks-differ.sql", "replicas-match.sql", "replicas-match.postgres.sql", ".hidden.sql"]
        {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        directory
    }

    #[test]
    fn unknown_name_lists_available_goals() {
        let goals = goals();
        assert_eq!(
            resolve(goals.path(), "racks-differ").unwrap(),
            goals.path().join("racks-differ.sql")
        );
        let error = resolve(goals.path(), "replicas-mach").unwrap_err();
        let failure = error.downcast_ref::<CliError>().unwrap();
        assert_eq!(
            failure.message,
            format!("no goal \"replicas-mach\" in {}", goals.path().display())
        );
        let hint = failure.hint.as_deref().unwrap();
        assert!(
            hint.starts_with("available goals: racks-differ, replicas-match; use --data DIR"),
            "{hint}"
        );
    }

    #[test]
    fn variant_is_skipped_only_if_another_file_applies() {
        let goals = goals();
        let skipped = |file: &str, engine| is_superseded(&goals.path().join(file), engine);
        assert!(skipped("replicas-match.sql", "postgres"));
        assert!(skipped("replicas-match.postgres.sql", "sqlite"));
        assert!(!skipped("replicas-match.sql", "sqlite"));
        assert!(!skipped("alone.postgres.sql", "sqlite"), "the controller reports this file");
    }

    #[test]
    fn new_goal_does_not_overwrite_files() {
        let goals = goals();
        std::fs::create_dir(goals.path().join("tests")).unwrap();
        let fixture = goals.path().join("tests/left.toml");
        std::fs::write(&fixture, "").unwrap();
        for (name, existing) in
            [("racks-differ", goals.path().join("racks-differ.sql")), ("left", fixture)]
        {
            let expected = paths_for_new_goal(goals.path(), name).unwrap_err().message;
            assert_eq!(expected, format!("{} already exists", existing.display()));
        }
        let free = paths_for_new_goal(goals.path(), "new").unwrap();
        assert_eq!(free.file, goals.path().join("new.sql"));
        assert_eq!(free.fixture, goals.path().join("tests/new.toml"));
        assert!(
            paths_for_new_goal(&goals.path().join("zorkmid"), "new")
                .unwrap_err()
                .message
                .contains("does not exist")
        );
    }

    #[test]
    fn local_files_overlay_the_builtins() {
        use clap::Parser as _;
        let data = tempfile::tempdir().unwrap();
        let goal = data.path().join("goals/racks-differ.sqlite.sql");
        builtin::write_new(&goal, "").unwrap();
        builtin::write_new(&data.path().join("repairs/verify.toml"), "invalid").unwrap();
        let line = ["trued", "--data", data.path().to_str().unwrap(), "goal", "list"];
        let global = crate::commands::Arguments::try_parse_from(line).unwrap().global;

        let all = resolve_arguments(&global, &[]).unwrap();
        assert_eq!(all.paths.len(), builtin::FILES.len());
        let named =
            resolve_arguments(&global, &["racks-differ".into(), "replicas-match".into()]).unwrap();
        assert_eq!(named.paths[0], goal);
        assert!(named.paths[1].is_file());
        assert!(paths_for_new_goal(&editable_directory(&global), "replicas-match").is_err());

        let repairs = repairs(&global).unwrap();
        assert_eq!(repairs.len(), trued_planner::library::SHIPPED.len());
        assert_eq!(repairs.iter().filter(|file| file.result.is_err()).count(), 1);
    }

    #[test]
    fn invalid_repair_reports_location_and_suggestion() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("verify.toml");
        let valid = include_str!("../../../../repairs/verify.toml");
        std::fs::write(&file, valid).unwrap();
        assert_eq!(RepairFile::read(&file).result.unwrap().name, "verify");
        std::fs::write(&file, valid.replace("per_rack", "per_rak")).unwrap();
        let message = RepairFile::read(&file).result.unwrap_err();
        assert!(
            message.contains("verify.toml:") && message.contains("did you mean per_rack?"),
            "{message}"
        );
        std::fs::write(&file, valid.replace("\"verify\"", "\"verfy\"")).unwrap();
        let message = RepairFile::read(&file).result.unwrap_err();
        assert!(message.contains("did you mean verify?"), "{message}");
    }

    #[test]
    fn reports_missing_goals_directory() {
        let goals = goals();
        let none = goals.path().join("zorkmid");
        for error in [resolve(&none, "racks-differ").unwrap_err(), list(&none).unwrap_err()] {
            let failure = error.downcast_ref::<CliError>().unwrap();
            assert_eq!(
                failure.message,
                format!("goals directory {} does not exist", none.display())
            );
            assert!(failure.hint.as_deref().unwrap().contains("--data DIR"), "{failure:?}");
        }
    }

    #[test]
    fn rejects_paths_that_are_not_goal_files() {
        let goals = goals();
        assert_eq!(validate_path(&goals.path().join("racks-differ.sql")), Ok(()));
        let fixture = goals.path().join("racks-differ.toml");
        let missing = goals.path().join("missing.sql");
        std::fs::write(&fixture, "").unwrap();
        for path in [fixture.as_path(), goals.path()] {
            let expected = format!("{} is not a goal file: expected NAME.sql", path.display());
            assert_eq!(validate_path(path).unwrap_err().message, expected);
            assert!(resolve(goals.path(), path.to_str().unwrap()).is_err());
        }
        assert_eq!(
            validate_path(&missing).unwrap_err().message,
            format!("no such file: {}", missing.display())
        );
    }

    #[test]
    fn rejects_invalid_new_name() {
        for name in ["Repos-Are-Small.sql", "goals/repos_are_small.sql", "repos are small", "größe"]
        {
            assert!(
                validate_new_name(name).unwrap_err().message.starts_with("invalid goal name"),
                "{name}"
            );
        }
        assert!(validate_new_name("repos-are-small").is_ok());
    }

    #[test]
    fn rejects_path_where_name_is_expected() {
        for path in ["goals/racks-differ.sql", "racks-differ.sql", "goals/tests/racks-differ.toml"]
        {
            let failure = reject_path(path).unwrap_err();
            assert_eq!(failure.message, format!("{path} is a path; pass the goal name instead"));
        }
        assert!(reject_path("racks-differ").is_ok());
        assert!(reject_path("nobody-has-this").is_ok(), "the API reports unknown goal names");
    }
}
