//! Locates the local goals directory and resolves goal names and paths from the command line.

use super::super::args::{GlobalArgs, GoalSubcommand};
use super::super::failure::CliError;
use super::super::{daemon, settings};
use trued_goals::file::{suggest_name, is_valid_name, stem};
use trued_goals::library::{self, strays};
use trued_goals::diagnostic::{did_you_mean, nearest};
use trued_model::humanize;
use std::path::{Path, PathBuf};

/// Maximum number of goal names listed in a hint.
const MAX_LISTED_GOALS: usize = 40;

/// Returns the goals directory. The one in the data directory is used if it exists and
/// `goals.directory` is not set.
///
/// # Errors
/// Fails if the configuration cannot be read.
pub fn directory(global: &GlobalArgs) -> anyhow::Result<PathBuf> {
    let (layers, config) = settings::with_flags(global, &[])?;
    let data_goals = global.data.join("goals");
    let configured = daemon::files::directory(&layers, &config).goals;
    Ok(if layers.is_default("goals.directory") && data_goals.is_dir() { data_goals } else { configured })
}

/// Returns the goal files in a directory, sorted by path.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn all(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut all: Vec<_> = std::fs::read_dir(directory)
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => missing_directory_error(directory),
            _ => CliError::usage(format!("goals directory {}: {error}", directory.display())),
        })?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.is_file() && library::is_goal_file(path))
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

fn missing_directory_error(directory: &Path) -> CliError {
    CliError::usage(format!("goals directory {} does not exist", directory.display())).hint(
        "run this command in the directory that contains `trued-data`, pass --data DIR, or set `goals.directory` in the configuration",
    )
}

/// Finds the file of the goal called `name`.
pub fn find_by_name(directory: &Path, name: &str) -> Option<PathBuf> {
    let variants = ["sql", "sqlite.sql", "postgres.sql"].map(|extension| directory.join(format!("{name}.{extension}")));
    variants.into_iter().find(|path| path.is_file())
}

/// Returns the paths for a new goal's file and fixture.
///
/// # Errors
/// Fails if the goals directory is missing or either file exists.
pub fn paths_for_new_goal(directory: &Path, name: &str) -> Result<(PathBuf, PathBuf), CliError> {
    if !directory.is_dir() {
        return Err(missing_directory_error(directory));
    }
    let fixture = directory.join("tests").join(format!("{name}.toml"));
    match find_by_name(directory, name).or_else(|| Some(fixture.clone()).filter(|path| path.exists())) {
        None => Ok((directory.join(format!("{name}.sql")), fixture)),
        Some(existing) => Err(already_exists_error(&existing)),
    }
}

/// Returns the error for a file that already exists.
pub fn already_exists_error(path: &Path) -> CliError {
    CliError::usage(format!("{} already exists", path.display()))
        .hint("edit it, or choose another name for the new goal")
}

/// Resolves a goal name or path to a file.
///
/// # Errors
/// Fails if there is no such goal. The hint lists the available goals.
pub fn resolve(directory: &Path, goal: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(goal);
    let kind = path.extension().is_some_and(|kind| kind == "sql" || kind == "toml");
    if kind || goal.contains('/') {
        return match invalid_path_error(Some(directory), path) {
            Some(failure) => Err(failure.into()),
            None => Ok(goal.into()),
        };
    }
    if !directory.is_dir() {
        return Err(missing_directory_error(directory).into());
    }
    find_by_name(directory, goal).ok_or_else(|| {
        let known = names(directory);
        let suggestion = did_you_mean(goal, known.iter().map(String::as_str));
        let message = format!("no goal \"{goal}\" in {}{suggestion}", directory.display());
        let misplaced_hint = strays::astray(directory, goal)
            .map_or_else(String::new, |path| strays::misplaced(&path, directory, goal) + "; ");
        CliError::usage(message).hint(misplaced_hint + &leftover_fixture_hint(directory, goal) + &available_goals_hint(&known)).into()
    })
}

/// Resolves an argument that may be either a file or a goal name.
///
/// # Errors
/// Fails if no goal has that name.
pub fn resolve_argument(global: &GlobalArgs, file: &Path) -> anyhow::Result<PathBuf> {
    match file.to_str().filter(|name| !name.contains(['/', '.']) && !file.exists()) {
        Some(name) => resolve(&directory(global)?, name),
        None => Ok(file.to_owned()),
    }
}

/// Returns a hint about the leftover fixture of a deleted goal, or an empty string.
fn leftover_fixture_hint(directory: &Path, goal: &str) -> String {
    let fixture = directory.join("tests").join(format!("{goal}.toml"));
    if !fixture.is_file() {
        return String::new();
    }
    format!("its fixture still exists: if the goal was removed, delete {}; ", fixture.display())
}

/// Returns an error with a suggestion if `path` is not a goal file. Suggestions come from
/// `directory` only if it is given.
pub fn invalid_path_error(directory: Option<&Path>, path: &Path) -> Option<CliError> {
    let display_path = path.display();
    if path.is_dir() {
        return Some(directory_error(path));
    }
    if path.extension().is_some_and(|kind| kind == "toml") {
        return Some(fixture_error(path));
    }
    if !path.exists() {
        return Some(missing_file_error(directory, path));
    }
    (!library::is_goal_file(path)).then(|| {
        CliError::usage(format!("{display_path} is not a goal file: expected NAME.sql, where NAME is the goal's name"))
    })
}

fn directory_error(path: &Path) -> CliError {
    let failure = CliError::usage(format!("{} is a directory; pass goal files instead", path.display()));
    let known = names(path);
    let Some(first) = known.first() else {
        return failure.hint("it contains no goal files (NAME.sql)".to_owned());
    };
    let (all, one) = (path.join("*.sql"), path.join(format!("{first}.sql")));
    failure.hint(format!(
        "use {} for all of them, or a single file such as {}; `trued goal test` without arguments tests every goal",
        all.display(),
        one.display()
    ))
}

fn fixture_error(path: &Path) -> CliError {
    let name = path.file_stem().and_then(std::ffi::OsStr::to_str).unwrap_or_default();
    let existing = if path.is_file() { "is a fixture, not a goal" } else { "is a fixture path, not a goal" };
    let failure = CliError::usage(format!("{} {existing}", path.display()));
    let sibling = path.parent().and_then(Path::parent).and_then(|goals| find_by_name(goals, name));
    failure.hint(match sibling {
        Some(file) => {
            format!("the goal file is {}; `trued goal test {name}` runs the fixture", file.display())
        }
        None => format!("`trued goal test {name}` runs it against the goal file {name}.sql"),
    })
}

fn missing_file_error(directory: Option<&Path>, path: &Path) -> CliError {
    let failure = CliError::usage(format!("no such file: {}", path.display()));
    let Some(name) = stem(path).map(|(name, _)| name).or_else(|| path.file_name()?.to_str()) else {
        return failure;
    };
    let sibling =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    if let Some(file) = nearest_file(sibling, name) {
        return failure.hint(format!("did you mean {}?", file.display()));
    }
    let Some(directory) = directory else { return failure };
    if let Some(file) = find_by_name(directory, name) {
        return failure.hint(format!("the file of goal {name} is {}", file.display()));
    }
    failure.hint(match nearest_file(directory, name) {
        Some(file) => format!("did you mean {}?", file.display()),
        None => format!("goals are in {}, each in a file NAME.sql", directory.display()),
    })
}

/// Finds the goal file in `directory` whose name is closest to `name`.
fn nearest_file(directory: &Path, name: &str) -> Option<PathBuf> {
    let known = names(directory);
    nearest(name, known.iter().map(String::as_str)).and_then(|suggestion| find_by_name(directory, suggestion))
}

/// Rejects paths for subcommands that take the name of an active goal, and suggests the name.
///
/// # Errors
/// Fails if a path was given instead of a name.
pub fn validate_goal_names(subcommand: &GoalSubcommand) -> Result<(), CliError> {
    match subcommand {
        GoalSubcommand::New { name, .. } => validate_new_name(name),
        GoalSubcommand::Show { name }
        | GoalSubcommand::Run { name, .. }
        | GoalSubcommand::Explain { name }
        | GoalSubcommand::History { name, .. }
        | GoalSubcommand::Pause { name, .. }
        | GoalSubcommand::Resume { name, .. }
        | GoalSubcommand::Set { name, .. } => reject_path(name),
        GoalSubcommand::Evaluate { names, .. } => names.iter().try_for_each(|name| reject_path(name)),
        GoalSubcommand::List
        | GoalSubcommand::Check { .. }
        | GoalSubcommand::Approve { .. }
        | GoalSubcommand::Diff { .. }
        | GoalSubcommand::Test { .. } => Ok(()),
    }
}

/// Validates the name of a new goal, which is also used for its files.
fn validate_new_name(name: &str) -> Result<(), CliError> {
    if is_valid_name(name) {
        return Ok(());
    }
    let last = name.rsplit('/').next().unwrap_or(name).to_lowercase();
    let plain = [".sql", ".toml"].iter().find_map(|extension| last.strip_suffix(*extension)).unwrap_or(&last);
    let failure = CliError::usage(format!(
        "invalid goal name \"{name}\": use lower-case letters, digits and -, without a file extension"
    ));
    Err(match suggest_name(plain) {
        Some(suggestion) => failure.hint(format!("try {suggestion}")),
        None => failure,
    })
}

fn reject_path(name: &str) -> Result<(), CliError> {
    let path = Path::new(name);
    let goal_name = stem(path).map(|(name, _)| name).or_else(|| name.strip_suffix(".toml"));
    if goal_name.is_none() && !name.contains('/') {
        return Ok(());
    }
    let last = goal_name.map_or("NAME", |goal_name| goal_name.rsplit('/').next().unwrap_or(goal_name));
    let failure = CliError::usage(format!("{name} is a path; pass the goal name instead: {last}"));
    Err(failure
        .hint("this command works on goals that the fleet has loaded; `trued goal check` and `diff` take files"))
}

/// Returns the sorted names of the goals in a directory.
pub fn names(directory: &Path) -> Vec<String> {
    let files = all(directory).unwrap_or_default();
    let mut names: Vec<_> = files.iter().filter_map(|path| Some(stem(path)?.0.to_owned())).collect();
    names.sort();
    names.dedup();
    names
}

fn available_goals_hint(known: &[String]) -> String {
    let alternatives = "use --data DIR for another data directory, or pass a file";
    if known.is_empty() {
        format!("the directory has no goals; {alternatives}")
    } else {
        format!("available goals: {}; {alternatives}", humanize::format_list(known, MAX_LISTED_GOALS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn goals() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for name in ["racks-differ.sql", "replicas-match.sql", "replicas-match.postgres.sql", ".hidden.sql"] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        directory
    }

    #[test]
    fn unknown_name_lists_available_goals() {
        let goals = goals();
        assert_eq!(resolve(goals.path(), "racks-differ").unwrap(), goals.path().join("racks-differ.sql"));
        let error = resolve(goals.path(), "replicas-mach").unwrap_err();
        let failure = error.downcast_ref::<CliError>().unwrap();
        assert!(failure.message.ends_with("; did you mean \"replicas-match\"?"), "{failure}");
        let hint = failure.hint.as_deref().unwrap();
        assert!(hint.starts_with("available goals: racks-differ, replicas-match; use --data DIR"), "{hint}");
    }

    #[test]
    fn suggests_deleting_leftover_fixture() {
        let goals = goals();
        let fixture = goals.path().join("tests/zorkmid.toml");
        std::fs::create_dir(goals.path().join("tests")).unwrap();
        std::fs::write(&fixture, "").unwrap();
        let error = resolve(goals.path(), "zorkmid").unwrap_err();
        let hint = error.downcast_ref::<CliError>().unwrap().hint.clone().unwrap();
        let expected = format!("if the goal was removed, delete {}; available goals: ", fixture.display());
        assert!(hint.contains(&expected), "{hint}");
    }

    #[test]
    fn new_goal_does_not_overwrite_files() {
        let goals = goals();
        std::fs::create_dir(goals.path().join("tests")).unwrap();
        let fixture = goals.path().join("tests/left.toml");
        std::fs::write(&fixture, "").unwrap();
        for (name, existing) in [("racks-differ", goals.path().join("racks-differ.sql")), ("left", fixture)] {
            let expected = paths_for_new_goal(goals.path(), name).unwrap_err().message;
            assert_eq!(expected, format!("{} already exists", existing.display()));
        }
        let free = (goals.path().join("new.sql"), goals.path().join("tests/new.toml"));
        assert_eq!(paths_for_new_goal(goals.path(), "new").unwrap(), free);
        assert!(paths_for_new_goal(&goals.path().join("zorkmid"), "new").unwrap_err().message.contains("does not exist"));
    }

    #[test]
    fn reports_missing_goals_directory() {
        let goals = goals();
        let none = goals.path().join("zorkmid");
        for error in [resolve(&none, "racks-differ").unwrap_err(), all(&none).unwrap_err()] {
            let failure = error.downcast_ref::<CliError>().unwrap();
            assert_eq!(
                failure.message,
                format!("goals directory {} does not exist", none.display())
            );
            assert!(failure.hint.as_deref().unwrap().contains("--data DIR"), "{failure:?}");
        }
    }

    #[test]
    fn reports_misplaced_goal_file() {
        let goals = goals();
        std::fs::create_dir(goals.path().join("sub")).unwrap();
        for path in ["sub/in-sub.sql", "shouted.SQL", "noted.txt"] {
            std::fs::write(goals.path().join(path), "").unwrap();
            let name = Path::new(path).file_stem().unwrap().to_str().unwrap();
            let error = resolve(goals.path(), name).unwrap_err();
            let hint = error.downcast_ref::<CliError>().unwrap().hint.clone().unwrap();
            let (actual_path, expected_path) = (goals.path().join(path), goals.path().join(format!("{name}.sql")));
            let expected = format!(
                "{} is where nobody looks: move it to {}; available goals:",
                actual_path.display(),
                expected_path.display()
            );
            assert!(hint.starts_with(&expected), "{hint}");
        }
    }

    #[test]
    fn rejects_fixture_or_directory_with_hint() {
        let goals = goals();
        std::fs::create_dir(goals.path().join("tests")).unwrap();
        let fixture = goals.path().join("tests/racks-differ.toml");
        std::fs::write(&fixture, "").unwrap();
        let failure = invalid_path_error(None, &fixture).unwrap();
        assert!(failure.message.ends_with("is a fixture, not a goal"), "{failure}");
        let file = goals.path().join("racks-differ.sql");
        let hint = format!("the goal file is {}; `trued goal test racks-differ` runs", file.display());
        assert!(failure.hint.as_deref().unwrap().starts_with(&hint), "{:?}", failure.hint);
        assert!(resolve(goals.path(), fixture.to_str().unwrap()).is_err());
        assert!(resolve(goals.path(), "racks-differ.toml").is_err(), "a bare fixture name is rejected too");
        let failure = invalid_path_error(None, goals.path()).unwrap();
        assert!(failure.message.ends_with(" is a directory; pass goal files instead"), "{failure}");
        let hint = failure.hint.unwrap();
        assert!(
            hint.contains("/*.sql for all of them, or a single file such as ") && hint.contains("/racks-differ.sql;"),
            "{hint}"
        );
        let empty = invalid_path_error(None, &goals.path().join("tests")).unwrap();
        assert_eq!(empty.hint.unwrap(), "it contains no goal files (NAME.sql)");
        assert_eq!(invalid_path_error(None, &file).map(|failure| failure.message), None);
        std::fs::write(goals.path().join("notes.txt"), "").unwrap();
        let other = invalid_path_error(None, &goals.path().join("notes.txt")).unwrap();
        assert!(other.message.contains("is not a goal file: expected NAME.sql"), "{other}");
    }

    #[test]
    fn missing_file_suggests_closest_match() {
        let goals = goals();
        let error_for = |path: &str| invalid_path_error(Some(goals.path()), Path::new(path)).unwrap();
        let file = goals.path().join("racks-differ.sql");
        for path in ["racks-differ", "edit/racks-differ.sql"] {
            let failure = error_for(path);
            assert_eq!(failure.message, format!("no such file: {path}"));
            assert_eq!(failure.hint.unwrap(), format!("the file of goal racks-differ is {}", file.display()));
        }
        let suggestion = format!("did you mean {}?", file.display());
        assert_eq!(error_for("rack-differ").hint.unwrap(), suggestion);
        // Files next to the path are suggested even without a goals directory.
        let sibling = invalid_path_error(None, &goals.path().join("rack-differ.sql")).unwrap();
        assert_eq!(sibling.hint.unwrap(), suggestion);
        let far = error_for("zorkmid.sql").hint.unwrap();
        assert_eq!(far, format!("goals are in {}, each in a file NAME.sql", goals.path().display()));
        assert_eq!(invalid_path_error(None, Path::new("x")).unwrap().hint, None);
    }

    #[test]
    fn invalid_new_name_suggests_valid_one() {
        for name in ["Repos-Are-Small.sql", "goals/repos_are_small.sql", "repos are small"] {
            let hint = validate_new_name(name).unwrap_err().hint;
            assert_eq!(hint.as_deref(), Some("try repos-are-small"), "{name}");
        }
        assert_eq!(validate_new_name("größe").unwrap_err().hint, None);
        assert!(validate_new_name("repos-are-small").is_ok());
    }

    #[test]
    fn rejects_path_where_name_is_expected() {
        for path in ["goals/racks-differ.sql", "racks-differ.sql", "goals/tests/racks-differ.toml"] {
            let failure = reject_path(path).unwrap_err();
            assert_eq!(failure.message, format!("{path} is a path; pass the goal name instead: racks-differ"));
        }
        assert!(reject_path("racks-differ").is_ok());
        assert!(reject_path("nobody-has-this").is_ok(), "the API reports unknown goal names");
    }
}
