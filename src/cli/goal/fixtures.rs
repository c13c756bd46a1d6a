//! `trued goal test`: runs goal fixtures on temporary databases.
//!
//! Every goal needs one case in which it is met and one in which it is unmet. Otherwise a goal that
//! always or never reports violations would pass.

use super::super::args::{GlobalArgs, OutputFormat};
use super::super::failure::{Exit, CliError};
use super::super::{output, daemon};
use super::{check, files};
use trued_db::scratch;
use trued_goals::draft::{self, Texts};
use trued_goals::fixture::{self, Fixture, FixtureDatabase};
use trued_goals::library::{self, strays};
use trued_goals::session::GoalEvaluator;
use trued_goals::diagnostic::{did_you_mean, nearest};
use trued_goals::{SqlEngine, Goal, file, lint};
use trued_model::goal::SubjectKind;
use anyhow::Context as _;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Maximum number of orphaned fixtures to report.
const MAX_ORPHAN_NOTES: usize = 10;

/// Result of one test case.
#[derive(Debug, Serialize)]
struct FixtureCaseOutcome {
    goal: String,
    engine: &'static str,
    /// Case name, or `None` if the result is about the whole goal or fixture.
    case: Option<String>,
    /// Path of the fixture, or `None` if loading failed before any case ran.
    fixture: Option<String>,
    passed: bool,
    /// Diff of expected (`-`) and returned (`+`) rows, or an error message.
    diff: Option<String>,
}

/// Runs the fixtures of the given goals.
///
/// # Errors
/// Fails if a goal does not exist or a scratch database cannot be created.
pub async fn run(global: &GlobalArgs, goals: &[String], postgres: Option<&str>) -> anyhow::Result<Exit> {
    let files = resolve_goal_files(global, goals)?;
    let mut outcomes = Vec::new();
    let sqlite = scratch::ScratchDatabase::sqlite().await?;
    run_fixtures(global, &sqlite, &files, &mut outcomes).await?;
    sqlite.close().await;
    if let Some(url) = postgres.filter(|url| !url.is_empty()) {
        let postgres_scratch = postgres_scratch(url).await?;
        run_fixtures(global, &postgres_scratch, &files, &mut outcomes).await?;
        postgres_scratch.close().await;
    }
    if global.output == OutputFormat::Table {
        for entry in &outcomes {
            output::line(&format_outcome(entry));
        }
    } else {
        output::print_value(global.output, &serde_json::json!({ "results": outcomes }), String::new)?;
    }
    if goals.is_empty() {
        for note in orphaned_fixture_notes(&files::directory(global)?) {
            eprintln!("note: {note}");
        }
    }
    eprintln!("{}", summary(&outcomes));
    Ok(if outcomes.iter().all(|entry| entry.passed) { Exit::Done } else { Exit::Failed })
}

/// Formats the pass and fail counts, and the fixtures that had failures.
fn summary(outcomes: &[FixtureCaseOutcome]) -> String {
    let failed: Vec<_> = outcomes.iter().filter(|entry| !entry.passed).collect();
    let summary = format!("{} passed, {} failed", outcomes.len() - failed.len(), failed.len());
    let fixture_paths: BTreeSet<_> = failed.iter().filter_map(|entry| entry.fixture.as_deref()).collect();
    if fixture_paths.is_empty() {
        return summary;
    }
    format!("{summary}: see {}", fixture_paths.into_iter().collect::<Vec<_>>().join(", "))
}

/// Creates a scratch database on the `--postgres` server.
async fn postgres_scratch(url: &str) -> anyhow::Result<scratch::ScratchDatabase> {
    validate_postgres_url(url)?;
    let created = scratch::ScratchDatabase::postgres(url).await;
    created.context("creating a database on the --postgres (or TRUED_TEST_POSTGRES_URL) server")
}

/// Validates the URL. The error does not echo it, because it may contain a password.
fn validate_postgres_url(url: &str) -> Result<(), CliError> {
    if url.starts_with("postgres://") || url.starts_with("postgresql://") {
        return Ok(());
    }
    Err(CliError::usage("--postgres (or TRUED_TEST_POSTGRES_URL) is not a PostgreSQL URL")
        .hint("use a URL such as postgres://user@localhost/postgres, with a role that can create databases"))
}

fn format_outcome(entry: &FixtureCaseOutcome) -> String {
    let status = if entry.passed { "ok    " } else { "FAILED" };
    let case = entry.case.as_ref().map_or(String::new(), |case| format!(": {case}"));
    let diff = entry.diff.as_ref().map_or(String::new(), |diff| format!("\n  {}", diff.replace('\n', "\n  ")));
    format!("{status} {} on {}{case}{diff}", entry.goal, entry.engine)
}

/// Resolves the arguments to goal files.
fn resolve_goal_files(global: &GlobalArgs, goals: &[String]) -> anyhow::Result<Vec<PathBuf>> {
    let directory = files::directory(global)?;
    if goals.is_empty() {
        return files::all(&directory);
    }
    goals.iter().map(|goal| files::resolve(&directory, goal)).collect()
}

async fn run_fixtures(
    global: &GlobalArgs,
    scratch: &scratch::ScratchDatabase,
    files: &[PathBuf],
    outcomes: &mut Vec<FixtureCaseOutcome>,
) -> anyhow::Result<()> {
    let source = GoalEvaluator::new(scratch.url()).map_err(|problem| anyhow::anyhow!(problem.message))?;
    let mut writer = FixtureDatabase::connect(scratch.url()).await.context("connecting to a scratch database")?;
    let repairs = daemon::files::repairs(global)?.subjects();
    for path in files.iter().filter(|path| files::applies_to_engine(path, source.engine().as_str())) {
        let name = file::stem(path).map_or_else(String::new, |(name, _)| name.to_owned());
        let outcome = |case: Option<&str>, diff: Option<String>| FixtureCaseOutcome {
            goal: name.clone(),
            engine: source.engine().as_str(),
            case: case.map(ToOwned::to_owned),
            fixture: None,
            passed: diff.is_none(),
            diff,
        };
        let text = check::read(global, path)?;
        let goal = match library::check(path, &text, &source, &repairs).await {
            Ok(goal) => goal,
            Err(problem) => {
                outcomes.push(outcome(None, Some(problem.message)));
                continue;
            }
        };
        let fixture = match load_fixture(path, &name, goal.subject) {
            Ok(fixture) => fixture,
            Err(reason) => {
                outcomes.push(outcome(None, Some(reason)));
                continue;
            }
        };
        let before = outcomes.len();
        for case in &fixture.case {
            let diff = match fixture::run(&mut writer, &source, &goal, case).await {
                Ok(diff) => diff.map(|diff| diff + &lint_warnings(&goal, source.engine())),
                Err(error) => Some(super::super::failure::format_chain(&error.into())),
            };
            outcomes.push(outcome(Some(&case.name), diff));
        }
        let mut failed = outcomes.iter_mut().skip(before).filter_map(|entry| entry.diff.as_mut());
        if let Some(last) = failed.next_back()
            && let Ok(Some(warning)) = fixture::reversed(&mut writer, &source, &goal, &fixture.case).await
        {
            last.extend(["\n", &warning]);
        }
        outcomes.extend(missing_case_message(&fixture, goal.subject).map(|message| outcome(None, Some(message))));
        let location = fixture_path(path, &name).display().to_string();
        for entry in outcomes.iter_mut().skip(before) {
            entry.fixture = Some(location.clone());
        }
    }
    Ok(())
}

/// Returns a warning if a new goal's fixture suggests that its condition is inverted. Returns
/// `None` otherwise, or if the goal cannot run on SQLite.
pub async fn inversion_warning(file: &Path, texts: &Texts) -> Option<String> {
    let created = scratch::ScratchDatabase::sqlite().await.ok()?;
    let inversion_warning = check_inverted_condition(created.url(), file, texts).await;
    created.close().await;
    inversion_warning
}

async fn check_inverted_condition(url: &str, file: &Path, texts: &Texts) -> Option<String> {
    let source = GoalEvaluator::new(url).ok()?;
    let mut writer = FixtureDatabase::connect(url).await.ok()?;
    let goal = library::check(file, &texts.goal, &source, &library::RepairSubjects::new()).await.ok()?;
    let fixture = Fixture::parse_for(file, &texts.fixture, goal.subject).ok()?;
    fixture::reversed(&mut writer, &source, &goal, &fixture.case).await.ok()?
}

/// Returns lint warnings that may explain a failed case, one per line.
fn lint_warnings(goal: &Goal, engine: SqlEngine) -> String {
    lint::correctness_warnings(goal, engine).iter().map(|warning| ["\n", &warning.message].concat()).collect()
}

/// Returns the path of the fixture for a goal file.
fn fixture_path(path: &Path, name: &str) -> PathBuf {
    path.with_file_name("tests").join(format!("{name}.toml"))
}

fn load_fixture(path: &Path, name: &str, kind: SubjectKind) -> Result<Fixture, String> {
    let location = fixture_path(path, name);
    let text = std::fs::read_to_string(&location).map_err(|error| read_error_message(&location, name, kind, &error))?;
    Fixture::parse_for(&location, &text, kind).map_err(|error| error.to_string())
}

/// Describes the kind of case that the fixture lacks. With only one kind, a goal that returns
/// everything or nothing would pass.
fn missing_case_message(fixture: &Fixture, kind: SubjectKind) -> Option<String> {
    let has_case = |is_met: bool| fixture.case.iter().any(|case| case.expect.is_empty() == is_met);
    if !has_case(true) {
        return Some(
            "the fixture needs a [[case]] without violations: expect = []".to_owned(),
        );
    }
    let example = match kind {
        SubjectKind::Repository => "expect = [\"p\"], where p is a repository in the case",
        SubjectKind::Replica => "expect = [\"p@a\"], where p is a repository and a is a fileserver in the case",
        SubjectKind::Fileserver => "expect = [\"a\"], where a is a fileserver in the case",
        SubjectKind::Key => "expect = [\"…\"], with a key that the goal returns",
    };
    let message =
        || format!("the fixture needs a [[case]] with a violation: {example}");
    (!has_case(false)).then(message)
}

/// Returns a note for each fixture that matches no goal and therefore never runs.
fn orphaned_fixture_notes(directory: &Path) -> Vec<String> {
    let goals = files::names(directory);
    let tests = directory.join("tests");
    let mut orphans: Vec<_> =
        fixture_names(&tests).into_iter().filter(|name| goals.binary_search(name).is_err()).collect();
    orphans.sort();
    let note = |name: &String| {
        let suggestion = did_you_mean(name, goals.iter().map(String::as_str));
        let location = tests.join(format!("{name}.toml"));
        let location = location.display();
        let advice = if suggestion.is_empty() { format!("; if it was removed, delete {location}") } else { suggestion };
        format!("{location} was not run: there is no goal \"{name}\"{advice}")
    };
    orphans.iter().take(MAX_ORPHAN_NOTES).map(note).collect()
}

/// Returns the names of the fixtures in a directory.
fn fixture_names(tests: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(tests).into_iter().flatten();
    entries
        .filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.strip_suffix(".toml")?.to_owned()))
        .collect()
}

/// Explains why a fixture could not be read, and suggests a similarly named file.
fn read_error_message(location: &Path, name: &str, kind: SubjectKind, error: &std::io::Error) -> String {
    if error.kind() != std::io::ErrorKind::NotFound {
        return format!("{}: {error}", location.display());
    }
    let goals = location.parent().and_then(Path::parent);
    if let Some(found) = goals.and_then(|goals| strays::fixture_astray(goals, name)) {
        let (found, location) = (found.display(), location.display());
        return format!("missing fixture {location}; move {found} there");
    }
    let names = location.parent().map(fixture_names).unwrap_or_default();
    let is_alike = |entry: &&String| entry.to_lowercase().replace(['_', ' '], "-") == name;
    if let Some(found) = names.iter().find(is_alike) {
        let found = location.with_file_name(format!("{found}.toml"));
        return format!("missing fixture {}: rename {} to it", location.display(), found.display());
    }
    // Do not suggest renaming another goal's fixture.
    let known = goals.map(files::names).unwrap_or_default();
    let orphans = names.iter().filter(|entry| known.binary_search(entry).is_err());
    if let Some(found) = nearest(name, orphans.map(String::as_str)) {
        let found = location.with_file_name(format!("{found}.toml"));
        return format!(
            "missing fixture {}: rename {} to it if that is the intended file",
            location.display(),
            found.display()
        );
    }
    let location = location.display();
    match draft::fixture(kind, name) {
        Some(text) => format!("missing fixture {location}; create it, for example:\n{}", text.trim_end()),
        None => format!(
            "missing fixture {location}; a goal needs one met and one unmet case, see docs/reference/fixtures.md"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_goals::draft::Draft;

    const MET: &str = "[[case]]\nname = \"met\"\nexpect = []\n";

    fn fixture_problem(kind: SubjectKind, text: Option<&str>) -> String {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("tests")).unwrap();
        let name = if text.is_some() { "repositories-are-small" } else { "repositories-are-smal" };
        std::fs::write(directory.path().join(format!("tests/{name}.toml")), text.unwrap_or(MET)).unwrap();
        let path = directory.path().join("repositories-are-small.sql");
        let read = load_fixture(&path, "repositories-are-small", kind);
        read.map_or_else(|reason| reason, |fixture| missing_case_message(&fixture, kind).unwrap_or_default())
    }

    #[test]
    fn summary_lists_each_failed_fixture_once() {
        let entry = |fixture: Option<&str>, passed| FixtureCaseOutcome {
            goal: "x".into(),
            engine: "sqlite",
            case: None,
            fixture: fixture.map(str::to_owned),
            passed,
            diff: None,
        };
        let all = [entry(Some("a.toml"), true), entry(Some("b.toml"), false), entry(Some("b.toml"), false)];
        assert_eq!(summary(&all), "1 passed, 2 failed: see b.toml");
        assert_eq!(summary(&all[..1]), "1 passed, 0 failed");
        assert_eq!(summary(&[entry(None, false)]), "0 passed, 1 failed");
    }

    #[test]
    fn reports_missing_or_incomplete_fixture() {
        let missing = fixture_problem(SubjectKind::Repository, None);
        assert!(missing.starts_with("missing fixture ") && !missing.contains("os error"), "{missing}");
        assert!(
            missing.contains("small.toml: rename ")
                && missing.ends_with("-smal.toml to it if that is the intended file"),
            "{missing}"
        );
        let only_met = fixture_problem(SubjectKind::Replica, Some(MET));
        assert!(only_met.contains("with a violation: expect = [\"p@a\"]"), "{only_met}");
        let only_unmet = fixture_problem(SubjectKind::Key, Some(&MET.replace("[]", "[\"k\"]")));
        assert!(only_unmet.ends_with("without violations: expect = []"), "{only_unmet}");
        let both = format!("{MET}{}", MET.replace("[]", "[\"k\"]").replace("\"met\"", "\"unmet\""));
        assert_eq!(fixture_problem(SubjectKind::Key, Some(&both)), "");
    }

    #[test]
    fn missing_fixture_error_includes_template() {
        let directory = tempfile::tempdir().unwrap();
        let message = |kind| load_fixture(&directory.path().join("x.sql"), "x", kind).unwrap_err();
        let entry = message(SubjectKind::Repository);
        assert!(entry.contains("create it, for example:\n# Small") && entry.contains("\n[[case]]\n"), "{entry}");
        assert!(message(SubjectKind::Key).contains("docs/reference/fixtures.md"));
    }

    #[test]
    fn reports_misplaced_fixture() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("x.toml"), MET).unwrap();
        let message = load_fixture(&directory.path().join("x.sql"), "x", SubjectKind::Key).unwrap_err();
        let (actual_path, expected_path) = (directory.path().join("x.toml"), directory.path().join("tests/x.toml"));
        let (actual_path, expected_path) = (actual_path.display(), expected_path.display());
        assert_eq!(message, format!("missing fixture {expected_path}; move {actual_path} there"));
    }

    #[test]
    fn suggests_renaming_fixture_with_underscores() {
        let directory = tempfile::tempdir().unwrap();
        let tests = directory.path().join("tests");
        std::fs::create_dir(&tests).unwrap();
        std::fs::write(tests.join("a_b.toml"), MET).unwrap();
        let message = load_fixture(&directory.path().join("a-b.sql"), "a-b", SubjectKind::Key).unwrap_err();
        let (actual_path, expected_path) = (tests.join("a_b.toml"), tests.join("a-b.toml"));
        assert_eq!(message, format!("missing fixture {}: rename {} to it", expected_path.display(), actual_path.display()));
    }

    #[test]
    fn reports_orphaned_fixture() {
        let directory = tempfile::tempdir().unwrap();
        let tests = directory.path().join("tests");
        std::fs::create_dir(&tests).unwrap();
        for name in ["a-b", "a", "repositories-are-small"] {
            std::fs::write(directory.path().join(format!("{name}.sql")), "").unwrap();
            std::fs::write(tests.join(format!("{name}.toml")), MET).unwrap();
        }
        std::fs::write(tests.join("notes.txt"), MET).unwrap();
        assert_eq!(orphaned_fixture_notes(directory.path()), Vec::<String>::new());
        let misspelled = tests.join("repositories-are-smal.toml");
        std::fs::rename(tests.join("repositories-are-small.toml"), &misspelled).unwrap();
        let suggestion = "there is no goal \"repositories-are-smal\"; did you mean \"repositories-are-small\"?";
        assert_eq!(orphaned_fixture_notes(directory.path()), [format!("{} was not run: {suggestion}", misspelled.display())]);
        let leftover = tests.join("zorkmid.toml");
        std::fs::rename(&misspelled, &leftover).unwrap();
        let leftover = leftover.display();
        let message =
            format!("{leftover} was not run: there is no goal \"zorkmid\"; if it was removed, delete {leftover}");
        assert_eq!(orphaned_fixture_notes(directory.path()), [message]);
    }

    #[tokio::test]
    async fn warns_about_inverted_condition() {
        let params = [("size".to_owned(), "1GiB".to_owned())];
        for (condition, is_reversed) in
            [("bytes <= :size", true), ("bytes > :size", false), ("bytes > 1", false)]
        {
            let draft = Draft {
                name: "small",
                summary: None,
                why: None,
                subject: SubjectKind::Repository,
                condition,
                params: &params,
            };
            let message = inversion_warning(Path::new("small.sql"), &draft.texts().unwrap()).await;
            let warned = message.as_ref().is_some_and(|message| message.contains("the condition the wrong way round?"));
            assert_eq!(warned, is_reversed, "{condition}: {message:?}");
        }
    }

    #[test]
    fn rejects_invalid_postgres_url() {
        let failure = validate_postgres_url("localhost").unwrap_err();
        assert!(failure.message.starts_with("--postgres ") && failure.hint.is_some(), "{failure:?}");
        assert_eq!(validate_postgres_url("postgres://localhost/postgres"), Ok(()));
    }

    #[test]
    fn rejects_unknown_expected_subject_before_running() {
        let text = format!("{MET}[[case]]\nname = \"few\"\nexpect = [\"zorkmid\"]\n");
        let error = fixture_problem(SubjectKind::Repository, Some(&text));
        let message = "small.toml:6:11: case \"few\": expect: the case has no repository \"zorkmid\" (it has no repositories)";
        assert!(error.ends_with(message), "{error}");
    }
}
