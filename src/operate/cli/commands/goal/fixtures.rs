//! `trued goal check --fixtures`: runs goal fixtures on temporary databases.
//!
//! Every goal needs one case in which it is met and one in which it is unmet. Otherwise a goal that
//! always or never reports violations would pass.

use crate::args::{GlobalArgs, OutputFormat};
use crate::commands::goal_files;
use crate::failure::{CliError, Exit, format_chain};
use crate::output;
use anyhow::Context as _;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use trued_db::scratch;
use trued_goals::fixture::{self, Fixture, FixtureDatabase};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine, builtin, file, library, lint};
use trued_model::goal::SubjectKind;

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

pub async fn run(
    global: &GlobalArgs,
    goals: &[PathBuf],
    postgres: Option<&str>,
) -> anyhow::Result<Exit> {
    let files = goal_files::resolve_arguments(global, goals)?;
    files.paths.iter().try_for_each(|path| goal_files::validate_path(path))?;

    let mut outcomes = Vec::new();
    let sqlite = scratch::ScratchDatabase::create(None).await?;
    run_fixtures(global, &sqlite, &files.paths, &mut outcomes).await?;
    sqlite.close().await;
    if let Some(url) = postgres.filter(|url| !url.is_empty()) {
        let postgres_scratch = create_postgres_scratch(url).await?;
        run_fixtures(global, &postgres_scratch, &files.paths, &mut outcomes).await?;
        postgres_scratch.close().await;
    }

    if global.output == OutputFormat::Table {
        for entry in &outcomes {
            output::line(&format_outcome(entry));
        }
    } else {
        let json = serde_json::json!({ "results": outcomes });
        output::print_value(global.output, &json, String::new)?;
    }
    eprintln!("{}", format_summary(&outcomes));
    Ok(if outcomes.iter().all(|entry| entry.passed) { Exit::Done } else { Exit::Failed })
}

/// Formats the pass and fail counts, and the fixtures that had failures.
fn format_summary(outcomes: &[FixtureCaseOutcome]) -> String {
    let failed: Vec<_> = outcomes.iter().filter(|entry| !entry.passed).collect();
    let summary = format!("{} passed, {} failed", outcomes.len() - failed.len(), failed.len());
    let fixture_paths: BTreeSet<_> =
        failed.iter().filter_map(|entry| entry.fixture.as_deref()).collect();
    if fixture_paths.is_empty() {
        return summary;
    }
    format!("{summary}: see {}", fixture_paths.into_iter().collect::<Vec<_>>().join(", "))
}

/// Creates a scratch database on the `--postgres` server.
async fn create_postgres_scratch(url: &str) -> anyhow::Result<scratch::ScratchDatabase> {
    validate_postgres_url(url)?;
    let created = scratch::ScratchDatabase::create(Some(url)).await;
    created.context("creating a database on the --postgres (or TRUED_TEST_POSTGRES_URL) server")
}

/// Validates the URL. The error does not echo it, because it may contain a password.
fn validate_postgres_url(url: &str) -> Result<(), CliError> {
    if url.starts_with("postgres://") || url.starts_with("postgresql://") {
        return Ok(());
    }
    Err(CliError::usage("--postgres (or TRUED_TEST_POSTGRES_URL) is not a PostgreSQL URL").hint(
        "use a URL such as postgres://user@localhost/postgres, with a role that can create \
         databases",
    ))
}

fn format_outcome(entry: &FixtureCaseOutcome) -> String {
    let status = if entry.passed { "ok    " } else { "FAILED" };
    let mut text = format!("{status} {} on {}", entry.goal, entry.engine);
    if let Some(case) = &entry.case {
        let _ = write!(text, ": {case}");
    }
    if let Some(diff) = &entry.diff {
        let _ = write!(text, "\n  {}", diff.replace('\n', "\n  "));
    }
    text
}

async fn run_fixtures(
    global: &GlobalArgs,
    scratch: &scratch::ScratchDatabase,
    files: &[PathBuf],
    outcomes: &mut Vec<FixtureCaseOutcome>,
) -> anyhow::Result<()> {
    let evaluator = GoalEvaluator::new(scratch.url())
        .map_err(|problem| anyhow::anyhow!(problem.message))?
        .with_session_reuse();
    let mut writer = FixtureDatabase::connect(scratch.url())
        .await
        .context("connecting to a scratch database")?;
    let repairs = goal_files::repair_subjects(global)?;
    let engine = evaluator.engine();

    for path in files.iter().filter(|path| goal_files::applies_to_engine(path, engine.as_str())) {
        let name = file::stem(path).map_or_else(String::new, |(name, _)| name.to_owned());
        let outcome = |case: Option<&str>, diff: Option<String>| FixtureCaseOutcome {
            goal: name.clone(),
            engine: engine.as_str(),
            case: case.map(ToOwned::to_owned),
            fixture: None,
            passed: diff.is_none(),
            diff,
        };

        let text = goal_files::read(path).await?;
        let with_data = goal_files::with_data(&evaluator, path)?;
        let goal = match library::check(path, &text, &with_data, &repairs).await {
            Ok(checked) => checked.goal,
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

        let first_case = outcomes.len();
        for case in &fixture.case {
            let diff = match fixture::run(&mut writer, &evaluator, &goal, case).await {
                Ok(diff) => diff.map(|diff| diff + &lint_warnings(&goal, engine)),
                Err(error) => Some(format_chain(&error.into())),
            };
            outcomes.push(outcome(Some(&case.name), diff));
        }
        if let Some(message) = missing_case_message(&fixture, goal.subject) {
            outcomes.push(outcome(None, Some(message)));
        }

        let location = fixture_path(path, &name).display().to_string();
        for entry in outcomes.iter_mut().skip(first_case) {
            entry.fixture = Some(location.clone());
        }
    }
    Ok(())
}

/// Returns lint warnings that may explain a failed case, one per line.
fn lint_warnings(goal: &Goal, engine: SqlEngine) -> String {
    lint::correctness_warnings(goal, engine)
        .iter()
        .map(|warning| ["\n", &warning.message].concat())
        .collect()
}

fn fixture_path(path: &Path, name: &str) -> PathBuf {
    path.with_file_name("tests").join(format!("{name}.toml"))
}

/// A goal with the name of a built-in uses the built-in fixture unless it has its own.
fn load_fixture(path: &Path, name: &str, kind: SubjectKind) -> Result<Fixture, String> {
    let location = fixture_path(path, name);
    let builtin = builtin::FIXTURES.iter().find(|(file, _)| location.ends_with(file));
    let text = match builtin {
        Some((_, text)) if !location.exists() => Ok((*text).to_owned()),
        _ => std::fs::read_to_string(&location),
    };
    let text = text.map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            format!("missing fixture {}; see docs/reference/fixtures.md", location.display())
        }
        _ => format!("cannot read fixture {}: {error}", location.display()),
    })?;
    Fixture::parse_for(&location, &text, kind).map_err(|error| error.to_string())
}

/// Describes the kind of case that the fixture lacks. With only one kind, a goal that returns
/// everything or nothing would pass.
fn missing_case_message(fixture: &Fixture, kind: SubjectKind) -> Option<String> {
    if !fixture.case.iter().any(|case| case.expect.is_empty()) {
        return Some("the fixture needs a [[case]] without violations: expect = []".to_owned());
    }
    if fixture.case.iter().any(|case| !case.expect.is_empty()) {
        return None;
    }

    let example = match kind {
        SubjectKind::Repository => "expect = [\"p\"], where p is a repository in the case",
        SubjectKind::Replica => {
            "expect = [\"p@a\"], where p is a repository and a is a fileserver in the case"
        }
        SubjectKind::Fileserver => "expect = [\"a\"], where a is a fileserver in the case",
        SubjectKind::Owner => "expect = [\"acme\"], where the case has a repository acme/p",
        SubjectKind::Key => "expect = [\"…\"], with a key that the goal returns",
    };
    Some(format!("the fixture needs a [[case]] with a violation: {example}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MET: &str = "[[case]]\nname = \"met\"\nexpect = []\n";

    fn fixture_problem(kind: SubjectKind, text: Option<&str>) -> String {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("tests")).unwrap();
        if let Some(text) = text {
            std::fs::write(directory.path().join("tests/repositories-are-small.toml"), text)
                .unwrap();
        }
        let path = directory.path().join("repositories-are-small.sql");
        let read = load_fixture(&path, "repositories-are-small", kind);
        read.map_or_else(
            |reason| reason,
            |fixture| missing_case_message(&fixture, kind).unwrap_or_default(),
        )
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
        let all = [
            entry(Some("a.toml"), true),
            entry(Some("b.toml"), false),
            entry(Some("b.toml"), false),
        ];
        assert_eq!(format_summary(&all), "1 passed, 2 failed: see b.toml");
        assert_eq!(format_summary(&all[..1]), "1 passed, 0 failed");
        assert_eq!(format_summary(&[entry(None, false)]), "0 passed, 1 failed");
    }

    #[test]
    fn reports_missing_or_incomplete_fixture() {
        let missing = fixture_problem(SubjectKind::Repository, None);
        assert!(
            missing.starts_with("missing fixture ") && !missing.contains("os error"),
            "{missing}"
        );
        assert!(missing.ends_with("small.toml; see docs/reference/fixtures.md"), "{missing}");
        let only_met = fixture_problem(SubjectKind::Replica, Some(MET));
        assert!(only_met.contains("with a violation: expect = [\"p@a\"]"), "{only_met}");
        let only_unmet = fixture_problem(SubjectKind::Key, Some(&MET.replace("[]", "[\"k\"]")));
        assert!(only_unmet.ends_with("without violations: expect = []"), "{only_unmet}");
        let both = format!("{MET}{}", MET.replace("[]", "[\"k\"]").replace("\"met\"", "\"unmet\""));
        assert_eq!(fixture_problem(SubjectKind::Key, Some(&both)), "");
    }

    #[test]
    fn rejects_invalid_postgres_url() {
        let failure = validate_postgres_url("localhost").unwrap_err();
        assert!(
            failure.message.starts_with("--postgres ") && failure.hint.is_some(),
            "{failure:?}"
        );
        assert_eq!(validate_postgres_url("postgres://localhost/postgres"), Ok(()));
    }

    #[test]
    fn rejects_unknown_expected_subject_before_running() {
        let text = format!("{MET}[[case]]\nname = \"few\"\nexpect = [\"zorkmid\"]\n");
        let error = fixture_problem(SubjectKind::Repository, Some(&text));
        let message = "small.toml:6:11: case \"few\": expect: the case has no repository \
                       \"zorkmid\" (it has no repositories)";
        assert!(error.ends_with(message), "{error}");
    }
}
