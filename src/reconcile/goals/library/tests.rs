//! Tests of loading and reloading a directory of goals.

use super::check::check_repair;
use super::*;
use crate::SqlEngine;
use crate::file::MAX_FILE_BYTES;
use sqlx::{ConnectOptions as _, Connection as _, SqliteConnection};
use trued_model::Timestamp;
use trued_model::goal::SubjectKind;
use trued_model::step::Step;

mod restore;

const VALID: &str = "-- goal: one\n-- summary: One.\n-- subject: repository\n-- repair: copy\n--\n\
     SELECT id AS repository_id FROM racks WHERE id > 0\n";

struct TestDir {
    dir: tempfile::TempDir,
    source: GoalEvaluator,
}

async fn env() -> TestDir {
    let dir = tempfile::tempdir().unwrap();
    let options = sqlx::sqlite::SqliteConnectOptions::new()
        .filename(dir.path().join("db"))
        .create_if_missing(true);
    let mut connection: SqliteConnection = options.connect().await.unwrap();
    sqlx::raw_sql(
        r"CREATE TABLE racks (id BIGINT, name TEXT);
          CREATE TABLE counters (name TEXT, value BIGINT)",
    )
    .execute(&mut connection)
    .await
    .unwrap();
    connection.close().await.unwrap();
    let source =
        GoalEvaluator::new(&format!("sqlite:{}", dir.path().join("db").display())).unwrap();
    std::fs::create_dir(dir.path().join("goals")).unwrap();
    TestDir { dir, source }
}

impl TestDir {
    fn put(&self, name: &str, text: &str) {
        std::fs::write(self.goals().join(name), text).unwrap();
    }

    fn goals(&self) -> PathBuf {
        self.dir.path().join("goals")
    }

    async fn load(&self) -> GoalLibrary {
        let signature = |step| RepairSignature { subject: SubjectKind::Repository, step };
        let repairs = [("copy", Step::Replicate), ("resize", Step::SetReplication)];
        let repairs = repairs.map(|(name, step)| (name.to_owned(), signature(step))).into();
        GoalLibrary::load(&self.goals(), self.source.clone(), repairs).await.unwrap()
    }
}

fn error<'a>(library: &'a GoalLibrary, name: &str) -> &'a str {
    library.get(name).unwrap().error.as_deref().unwrap()
}

#[tokio::test]
async fn missing_directory_is_an_error() {
    let env = env().await;
    let nowhere = env.dir.path().join("nowhere");
    assert!(GoalLibrary::load(&nowhere, env.source.clone(), RepairSubjects::new()).await.is_err());
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    std::fs::rename(env.goals(), &nowhere).unwrap();
    assert!(library.reload().await.is_err());
    assert_eq!(library.running().count(), 1, "loaded goals should stay active");
}

#[tokio::test]
async fn ignores_non_goal_files() {
    let env = env().await;
    for name in [
        "one.sql~",
        ".one.sql.swp",
        ".#one.sql",
        "#one.sql",
        "README.md",
        "one.sql.bak",
        ".hidden.sql",
    ] {
        env.put(name, "nonsense");
    }
    std::fs::create_dir(env.goals().join("tests.sql")).unwrap();
    assert_eq!(env.load().await.entries().count(), 0);
}

#[tokio::test]
async fn engine_variant_overrides_common_file() {
    let env = env().await;
    env.put("one.sql", &VALID.replace("One.", "Common."));
    env.put("one.sqlite.sql", &VALID.replace("One.", "Of SQLite."));
    env.put("one.postgres.sql", "not for this engine");
    env.put("two.postgres.sql", "not for this engine");
    let library = env.load().await;
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "Of SQLite.");
    assert!(
        error(&library, "two")
            .contains("two.postgres.sql:1:1: this file is for postgres, but this")
    );
}

#[tokio::test]
async fn rejects_duplicate_goal_name() {
    let env = env().await;
    env.put("one.sql", VALID);
    env.put("two.sql", VALID);
    let library = env.load().await;
    assert!(library.get("one").unwrap().running.is_some());
    assert!(library.get("two").unwrap().running.is_none());
    assert!(
        error(&library, "two")
            .contains("two.sql:1:10: goal \"one\" must have the name of its file")
    );
}

#[tokio::test]
async fn rejects_unknown_or_mismatched_repair() {
    let env = env().await;
    env.put("one.sql", &VALID.replace("copy", "cpoy"));
    env.put(
        "two.sql",
        &VALID
            .replace("one", "two")
            .replace("SELECT id AS repository_id", "SELECT name AS key")
            .replace("repository", "key"),
    );
    let library = env.load().await;
    assert!(
        error(&library, "one")
            .contains("one.sql:4:4: unknown repair \"cpoy\"; did you mean \"copy\"?")
    );
    assert!(error(&library, "one").contains("; without this line, findings are only listed"));
    assert!(
        error(&library, "two")
            .contains("repair copy applies to a repository, but this goal's subject is a key")
    );
}

#[tokio::test]
async fn truncated_file_does_not_replace_active_version() {
    let env = env().await;
    let cut = VALID.replace("--\nSELECT", "-- param: least = 2\n--\nSELECT");
    let whole = format!("{cut} AND id > :least;\n");
    env.put("one.sql", &whole);
    let mut library = env.load().await;
    for truncated in [cut.clone(), cut.replace("One.", "Another.")] {
        env.put("one.sql", &truncated);
        library.reload().await.unwrap();
        assert!(
            error(&library, "one").contains("the file may be truncated (42601); "),
            "{truncated}"
        );
        assert_eq!(&*library.get("one").unwrap().running.as_ref().unwrap().text, whole.as_str());
    }
    env.put("one.sql", &format!("{cut};\n"));
    assert!(library.reload().await.unwrap());
    assert_eq!(library.get("one").unwrap().error, None, "a final semicolon confirms the edit");
}

#[tokio::test]
async fn last_valid_version_stays_active() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    assert!(!library.reload().await.unwrap(), "nothing changed");
    env.put("one.sql", &VALID.replace("id AS", "ident AS"));
    assert!(library.reload().await.unwrap());
    assert!(
        error(&library, "one").contains("one.sql:6:8: no such column: ident"),
        "{}",
        error(&library, "one")
    );
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "One.");
    assert!(!library.reload().await.unwrap(), "the same error is not a change");
    env.put("one.sql", &VALID.replace("One.", "Better."));
    assert!(library.reload().await.unwrap());
    assert_eq!(library.get("one").unwrap().error, None);
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "Better.");
}

#[tokio::test]
async fn library_refuses_every_file_that_check_refuses() {
    let env = env().await;
    let path = env.goals().join("one.sql");
    let edit = |from: &str, to: &str| VALID.replace(from, to);
    let directive = |line: &str| edit("--\n", &format!("-- lint: {line}\n--\n"));
    let refused = [
        (edit(" WHERE id > 0", ""), "6:1: the query has no condition: "),
        (edit("id > 0", "true"), "6:39: the condition is always true: "),
        (edit(" WHERE id > 0", "").replace("--\n", "-- breaker: none\n--\n"), "no condition"),
        (edit("id > 0", "id > 0 LIMIT 5"), "6:52: the goal ends in a LIMIT: "),
        (directive("off"), "5:1: `lint: off` is not of the form"),
        (directive("ignore large-scam nightly"), "5:1: unknown rule"),
        (directive("ignore large-scan"), "5:1: `ignore large-scan` gives no reason"),
        (edit("copy", "cpoy"), "4:4: unknown repair"),
        (edit("id AS", "ident AS"), "6:8: no such column"),
        ("-".repeat(MAX_FILE_BYTES + 1), "1:1: the file is longer than"),
    ];
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    for (text, expected) in refused {
        let refusal = check(&path, &text, &env.source, &library.repairs).await.unwrap_err();
        assert!(refusal.is_definition_error && refusal.message.contains(expected), "{refusal}");
        env.put("one.sql", &text);
        assert!(library.reload().await.unwrap(), "{expected}");
        assert_eq!(error(&library, "one"), refusal.message);
        assert_eq!(&*library.get("one").unwrap().running.as_ref().unwrap().text, VALID);
    }
    let every_row = directive("ignore no-condition all are due").replace(" WHERE id > 0", "");
    env.put("one.sql", &every_row);
    library.reload().await.unwrap();
    let entry = library.get("one").unwrap();
    assert_eq!(&entry.error, &None);
    assert_eq!(&*entry.running.as_ref().unwrap().text, &*every_row);
}

/// Removing a goal closes its findings, so a mistake or partial edit must not remove it.
#[tokio::test]
async fn goal_with_missing_file_runs_for_grace_period() {
    let env = env().await;
    env.put("one.sql", VALID);
    env.put("bad.sql", "nonsense");
    let mut library = env.load().await;
    std::fs::remove_file(env.goals().join("one.sql")).unwrap();
    std::fs::remove_file(env.goals().join("bad.sql")).unwrap();
    assert!(library.reload().await.unwrap());
    assert!(error(&library, "one").contains(
        "one.sql:1:1: the file is missing (58P01); the goal will be removed after 10 minutes"
    ));
    assert_eq!(library.running().count(), 1);
    assert!(library.get("one").unwrap().file_missing);
    assert!(library.get("bad").is_none(), "a goal that never ran should be removed immediately");
    assert!(!library.reload().await.unwrap(), "the missing file should be reported once");
    env.put("one.sql", VALID);
    assert!(library.reload().await.unwrap());
    let back = library.get("one").unwrap();
    assert_eq!(&back.error, &None);
    assert!(!back.file_missing);
    std::fs::remove_file(env.goals().join("one.sql")).unwrap();
    library.reload().await.unwrap();
    library.removal_grace = Duration::ZERO;
    assert!(library.reload().await.unwrap());
    assert!(library.get("one").is_none());
}

#[tokio::test]
async fn rename_and_symlink_swap_keep_last_valid_version() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    std::fs::rename(env.goals().join("one.sql"), env.goals().join("other.sql")).unwrap();
    library.reload().await.unwrap();
    assert!(error(&library, "one").contains("the file is missing"));
    assert!(error(&library, "other").contains("must have the name of its file"));
    assert_eq!(library.running().count(), 1);
    std::fs::remove_file(env.goals().join("other.sql")).unwrap();
    // Imitate deployment tools that swap a symlink to a configuration directory.
    let first = env.dir.path().join("first.sql");
    let second = env.dir.path().join("second.sql");
    std::fs::write(&first, VALID.replace("One.", "First.")).unwrap();
    std::fs::write(&second, VALID.replace("id AS", "ident AS")).unwrap();
    let link = env.goals().join("one.sql");
    let swap = |target: &Path| {
        let fresh = env.goals().join(".one.new");
        std::os::unix::fs::symlink(target, &fresh).unwrap();
        std::fs::rename(&fresh, &link).unwrap();
    };
    swap(&first);
    library.reload().await.unwrap();
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "First.");
    for (target, expected) in
        [(second.as_path(), "no such column: ident"), (Path::new("nowhere.sql"), "No such file")]
    {
        swap(target);
        assert!(library.reload().await.unwrap());
        assert!(error(&library, "one").contains(expected), "{}", error(&library, "one"));
        assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "First.");
    }
    env.put("one.sql~", "nonsense");
    assert!(!library.reload().await.unwrap(), "editor backups should be ignored");
}

#[tokio::test]
async fn revalidates_after_database_outage() {
    let env = env().await;
    env.put("one.sql", VALID);
    let db = env.dir.path().join("db");
    let moved = env.dir.path().join("away");
    std::fs::rename(&db, &moved).unwrap();
    let mut library = env.load().await;
    assert!(library.get("one").unwrap().running.is_none());
    std::fs::rename(&moved, &db).unwrap();
    assert!(library.reload().await.unwrap());
    assert_eq!(library.get("one").unwrap().error, None);
    assert!(library.get("one").unwrap().running.is_some());
}

#[tokio::test]
async fn binary_oversized_and_empty_files_are_errors() {
    let env = env().await;
    std::fs::write(env.goals().join("one.sql"), [0xff, 0xfe, 0]).unwrap();
    env.put("two.sql", &"-".repeat(MAX_FILE_BYTES + 1));
    env.put("three.sql", "");
    let library = env.load().await;
    assert!(error(&library, "one").contains("not valid UTF-8 (22021); "));
    assert!(error(&library, "two").contains("longer than"));
    assert!(error(&library, "three").contains("the file is empty (42601); "));
}

#[tokio::test]
async fn file_being_saved_is_not_loaded() {
    let env = env().await;
    let whole = format!("{VALID} AND id < 7\n");
    env.put("one.sql", &whole);
    let mut library = env.load().await;
    // The first half is a valid query by itself and would return too much.
    env.put("one.sql", VALID);
    let saving = async {
        tokio::time::sleep(REREAD_DELAY / 2).await;
        env.put("one.sql", &whole.replace("One.", "Saved."));
    };
    let ((), reloaded) = tokio::join!(saving, library.reload());
    reloaded.unwrap();
    assert!(library.get("one").unwrap().running.as_ref().unwrap().sql.contains("AND id < 7"));
    library.reload().await.unwrap();
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "Saved.");
}

fn status(completed: &str) -> GoalStatus {
    GoalStatus {
        goal: "one".into(),
        state: trued_model::goal::GoalState::Met,
        findings: 0,
        is_lower_bound: false,
        evaluated_at: Some(Timestamp::from_millis(1)),
        finished_at: Some(Timestamp::from_millis(1)),
        duration_ms: None,
        error: None,
        failures: 0,
        file_error: None,
        digest: None,
        completed_digest: Some(completed.into()),
        rolled_back_digest: None,
        rolled_back_at: None,
    }
}

#[tokio::test]
async fn applies_results_from_other_controllers() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    let digest = |library: &GoalLibrary| {
        library.get("one").unwrap().running.as_ref().unwrap().digest.clone()
    };
    let first = digest(&library);
    assert!(!library.needs_sync());
    env.put("one.sql", &VALID.replace("One.", "Two."));
    library.reload().await.unwrap();
    let second = digest(&library);
    library.sync_states(&[status(&first)]);
    assert!(
        library.needs_sync() && library.previous("one").is_some(),
        "the edit is still unproven"
    );
    let other = GoalStatus {
        rolled_back_digest: Some(second.clone()),
        digest: Some("x".into()),
        ..status(&first)
    };
    library.sync_states(&[other]);
    assert_eq!(digest(&library), second, "a rollback to an unknown version should be ignored");
    let reason = Some("one.sql:6:1: timed out".to_owned());
    let rolled_back = GoalStatus {
        rolled_back_digest: Some(second.clone()),
        digest: Some(first.clone()),
        file_error: reason.clone(),
        ..status(&first)
    };
    library.sync_states(std::slice::from_ref(&rolled_back));
    let entry = library.get("one").unwrap();
    assert_eq!(digest(&library), first.clone());
    assert_eq!(&entry.error, &reason);
    assert_eq!(&entry.rolled_back, &Some(second));

    env.put("one.sql", &VALID.replace("One.", "Three."));
    library.reload().await.unwrap();
    let entry = library.get("one").unwrap();
    assert_eq!(&entry.error, &None);
    assert_eq!(&entry.rolled_back, &None);
    library.sync_states(&[rolled_back]);
    let third = digest(&library);
    assert_ne!(third, first, "the rollback was for another edit");
    library.sync_states(&[status(&third)]);
    assert!(
        !library.roll_back("one", &third, "timed out"),
        "the version completed on another controller"
    );
}

#[tokio::test]
async fn rollback_survives_restart() {
    let env = env().await;
    env.put("one.sql", &VALID.replace("One.", "Endless."));
    let mut library = env.load().await;
    let digest = |library: &GoalLibrary| {
        library.get("one").unwrap().running.as_ref().unwrap().digest.clone()
    };
    let edit = digest(&library);
    library.restore(&BTreeMap::from([("one".to_owned(), VALID.to_owned())])).await;
    assert_eq!(digest(&library), edit, "the edit is valid");
    env.put("one.sql", VALID);
    let before = digest(&env.load().await);
    let state = GoalStatus {
        digest: Some(before.clone()),
        rolled_back_digest: Some(edit),
        ..status(&before)
    };
    assert!(library.needs_sync());
    library.sync_states(&[state]);
    assert_eq!(digest(&library), before);
}

#[tokio::test]
async fn fallbacks_are_shared_between_libraries() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut first = env.load().await;
    env.put("one.sql", &VALID.replace("One.", "Two."));
    let mut second = GoalLibrary { fallbacks: first.fallbacks.clone(), ..env.load().await };
    first.reload().await.unwrap();
    let digest = |library: &GoalLibrary| {
        library.get("one").unwrap().running.as_ref().unwrap().digest.clone()
    };
    let edit = digest(&first);
    assert!(!second.needs_sync());
    assert!(first.roll_back("one", &edit, "timed out"));
    let running = digest(&first);
    let state = GoalStatus {
        digest: Some(running.clone()),
        rolled_back_digest: Some(edit),
        ..status(&running)
    };
    assert!(second.needs_sync());
    second.sync_states(&[state]);
    assert_eq!(digest(&second), running);
}

#[tokio::test]
async fn never_completed_goal_is_removed_with_its_file() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    library.sync_states(&[]);
    assert!(library.get("one").is_some(), "the file still exists");
    std::fs::remove_file(env.goals().join("one.sql")).unwrap();
    library.reload().await.unwrap();
    library.sync_states(&[status("x")]);
    assert!(library.get("one").is_some(), "the goal may have findings");
    library.sync_states(&[GoalStatus { finished_at: None, ..status("x") }]);
    assert!(library.get("one").is_none());
}

#[tokio::test]
async fn only_unproven_version_is_rolled_back() {
    let env = env().await;
    env.put("one.sql", VALID);
    let mut library = env.load().await;
    let digest = |library: &GoalLibrary| {
        library.get("one").unwrap().running.as_ref().unwrap().digest.clone()
    };
    let reason = format!("{}:6:1: timed out after 2s", env.goals().join("one.sql").display());
    let first = digest(&library);
    assert!(!library.roll_back("one", &first, &reason), "there is no previous version");

    env.put("one.sql", &VALID.replace("id > 0", "id > 1"));
    assert!(library.reload().await.unwrap());
    let second = digest(&library);
    assert!(!library.roll_back("one", &first, &reason), "that version is no longer active");
    assert!(library.roll_back("one", &second, &reason));
    assert_eq!(digest(&library), first);
    assert!(
        error(&library, "one")
            .contains("one.sql:6:1: timed out after 2s; this version never completed"),
        "{}",
        error(&library, "one")
    );
    assert!(!library.reload().await.unwrap(), "the rollback should last until the file changes");

    env.put("one.sql", &VALID.replace("id > 0", "id > 2"));
    assert!(library.reload().await.unwrap());
    let third = digest(&library);
    library.mark_completed("one", &third);
    assert!(
        !library.roll_back("one", &third, &reason),
        "a proven version should not be rolled back"
    );
    assert_eq!(digest(&library), third);
    assert_eq!(library.get("one").unwrap().error.as_deref(), None);
}

#[tokio::test]
async fn set_replication_requires_desired_replicas() {
    let env = env().await;
    let load_error = async |text: &str| {
        env.put("one.sql", text);
        let library = env.load().await;
        library.entries().next().unwrap().error.clone()
    };
    let text = VALID.replace("copy", "resize");
    let error = load_error(&text).await.unwrap();
    assert!(error.contains("one.sql:4:"), "{error}");
    assert!(error.contains("repair resize requires column \"desired_replicas\""), "{error}");
    assert_eq!(load_error(&text.replace(" FROM", ", 4 AS desired_replicas FROM")).await, None);
}

#[test]
fn kind_and_repair_must_agree_on_moves() {
    let check = |kind: &str, step| {
        let text = format!(
            "-- goal: x\n-- summary: X.\n-- subject: replica\n-- kind: {kind}\n-- repair: r\n\
             SELECT repository_id, fileserver_id FROM placements WHERE rack = 'a';"
        );
        let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
        let signature = RepairSignature { subject: SubjectKind::Replica, step };
        check_repair(&goal, &[("r".to_owned(), signature)].into()).map_err(|error| error.message)
    };
    assert_eq!(check("placement", Step::Move), Ok(()));
    assert_eq!(check("plain", Step::Scrub), Ok(()));
    assert!(check("plain", Step::Move).unwrap_err().contains("add `-- kind: placement`"));
    assert!(check("placement", Step::Remove).unwrap_err().contains("repair r does not"));
}
