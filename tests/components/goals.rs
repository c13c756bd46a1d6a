//! Tests the built-in goals against their fixtures, and the handling of faulty goals, on both
//! database engines.

use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::scratch_databases;
use trued_goals::builtin;
use trued_goals::fixture::{self, Fixture, FixtureDatabase};
use trued_goals::library::{self, RepairSubjects};
use trued_goals::session::{GoalError, GoalEvaluator};
use trued_goals::{Goal, SqlEngine};
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;

fn repairs() -> RepairSubjects {
    let shipped = trued_planner::library::shipped().unwrap();
    shipped.subjects()
}

fn goals_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/goals"))
}

fn goal(engine: SqlEngine, header: &str, sql: &str) -> Goal {
    let text = format!("-- summary: X.\n{header}--\n{sql}\n");
    Goal::parse(Path::new("goals/x.sql"), &text, engine).unwrap()
}

/// Returns every subject, and whether the result was truncated.
async fn evaluate(source: &GoalEvaluator, goal: &Goal) -> Result<(Vec<String>, bool), GoalError> {
    let (rows, evaluated) = source.collect(goal, u64::MAX).await?;
    let rows: Vec<_> = rows.into_iter().map(|row| row.subject.to_string()).collect();
    assert_eq!(evaluated.rows, rows.len() as u64);
    Ok((rows, evaluated.truncated))
}

async fn run_fixture(
    scratch: &mut FixtureDatabase,
    source: &GoalEvaluator,
    goal: &Goal,
) -> Vec<String> {
    let path = goals_dir().join("tests").join(format!("{}.toml", goal.name));
    let text = std::fs::read_to_string(&path).unwrap();
    let fixture = Fixture::parse_for(&path, &text, goal.subject).unwrap();
    assert!(
        fixture.case.iter().any(|case| case.expect.is_empty()),
        "{}: no case in which the goal is met",
        goal.name
    );
    assert!(
        fixture.case.iter().any(|case| !case.expect.is_empty()),
        "{}: no case in which the goal is unmet",
        goal.name
    );
    let mut failed = Vec::new();
    for case in &fixture.case {
        if let Some(diff) = fixture::run(scratch, source, goal, case).await.unwrap() {
            failed.push(format!("{} on {:?}: {}\n{diff}", goal.name, source.engine(), case.name));
        }
    }
    failed
}

#[tokio::test]
async fn builtin_goals_pass_their_fixtures() {
    let mut failed = Vec::new();
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        for goal in library::builtin_goals(source.engine()).unwrap() {
            failed.extend(run_fixture(&mut scratch, &source, &goal).await);
        }
        drop(scratch);
        tables.close().await;
    }
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

// These goals read the candidates, which cost less than the view behind the health codes.
#[tokio::test]
async fn health_codes_for_redundancy_agree_with_the_builtin_goals() {
    let tables = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
    let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
    for (name, risk) in [("replicas-exist", "no-replica"), ("last-replicas-safe", "last-replica")] {
        let path = goals_dir().join(format!("{name}.sql"));
        let text = std::fs::read_to_string(&path).unwrap();
        let columns = &text[text.find("\nSELECT").unwrap()..text.find("  FROM").unwrap()];
        let sql = format!(
            r"{columns}
                FROM repository_redundancy
                JOIN impaired_repositories USING (repository_id)
               WHERE risk = '{risk}';"
        );
        let by_risk = Goal::parse(&path, &sql, source.engine()).unwrap();
        let failed = run_fixture(&mut scratch, &source, &by_risk).await;
        assert!(failed.is_empty(), "{}", failed.join("\n\n"));
    }
}

#[tokio::test]
async fn goals_read_the_labels_of_a_fixture() {
    let text = "[[case]]\nname = 'x'\nexpect = ['p@b']\n\
         fileservers = [{ name = 'a', labels = { disk = 'hdd' } }, { name = 'b' }]\n\
         repositories = [{ name = 'p', on = ['a', 'b'], labels = { cold = '' } }, \
         { name = 'q', on = ['b'] }]";
    let sql = r"
        SELECT r.repository_id, r.fileserver_id
          FROM replicas r
          JOIN repository_labels l ON l.repository_id = r.repository_id
         WHERE l.key = 'cold'
           AND r.fileserver_id NOT IN (
                 SELECT fileserver_id
                   FROM fileserver_labels
                  WHERE key = 'disk' AND value = 'hdd')";
    let case = Fixture::parse(Path::new("x.toml"), text).unwrap().case.remove(0);
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let goal = goal(source.engine(), "", sql);
        // The second run fails on a duplicate key unless the first run's labels were cleared.
        for _ in 0..2 {
            assert_eq!(fixture::run(&mut scratch, &source, &goal, &case).await.unwrap(), None);
        }
        drop(scratch);
        tables.close().await;
    }
}

#[tokio::test]
async fn invalid_fixture_rows_are_named() {
    let drift = "repository = 'p', fileserver = 'a'";
    let problems = [
        ("replica = [{}]".to_owned(), "did you mean \"replicas\"?"),
        ("mirors = [{}]".to_owned(), "mirors: not a table that a case can fill; did you mean"),
        (
            "mirrors = [{ repository = 'p', pulled = 'now' }]".to_owned(),
            "mirrors: unknown column \"pulled\"; did you mean \"pulled_at\"?",
        ),
        ("mirrors = [{}]".to_owned(), "mirrors: missing `repository`"),
        (
            "mirrors = [{ repository = 'q' }]".to_owned(),
            "mirrors: repository: the case has no repository \"q\" (repositories: p)",
        ),
        (format!("quarantine = [{{ {drift}, since = '1d' }}]"), "since: \"1d\" is not a time"),
        (format!("quarantine = [{{ {drift}, bytes = true }}]"), "bytes: expected an integer"),
        // The engines word their constraint failures differently.
        (format!("inventory_drift = [{{ {drift}, found = 'mising' }}]"), "found"),
        ("attempt_history = [{ outcome = 'faild' }]".to_owned(), "outcome"),
        (format!("adoptions = [{{ {drift} }}, {{ {drift} }}]"), "constraint"),
    ];
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let goal = goal(source.engine(), "", "SELECT name AS key FROM racks");
        for (rows, expected) in &problems {
            let text = format!(
                "[[case]]\nname = 'x'\nrepositories = [{{ name = 'p' }}]\n{rows}\nexpect = []"
            );
            let case = Fixture::parse(Path::new("x.toml"), &text).unwrap().case.remove(0);
            let error = fixture::run(&mut scratch, &source, &goal, &case).await.unwrap_err();
            let message = error.to_string();
            assert!(message.starts_with("x.toml:4:"), "{rows}: {message}");
            assert!(message.contains("case \"x\"") && message.contains(expected), "{message}");
        }
    }
}

#[tokio::test]
async fn fixture_mismatch_produces_diff() {
    let tables = ScratchDatabase::sqlite().await.unwrap();
    let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
    let text = "[[case]]\nname = 'x'\n\
         repositories = [{ name = 'p', on = ['a'] }, { name = 'q', on = \
         ['a', 'b', 'c'] }]\nexpect = ['q']";
    let fixture = Fixture::parse(Path::new("x.toml"), text).unwrap();
    let goal = library::builtin_goals(SqlEngine::Sqlite)
        .unwrap()
        .into_iter()
        .find(|goal| goal.name == "replicas-suffice");
    let diff = fixture::run(
        &mut scratch,
        &GoalEvaluator::new(tables.url()).unwrap(),
        &goal.unwrap(),
        &fixture.case[0],
    )
    .await
    .unwrap()
    .unwrap();
    assert!(
        diff.contains("- q (expected")
            && diff.contains("+ p (returned but not expected; 1 of 3 replicas; the case has "),
        "{diff}"
    );
}

#[tokio::test]
async fn builtin_goals_pass_validation() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let goals = library::builtin_goals(source.engine()).unwrap();
        assert_eq!(goals.len(), builtin::FILES.len());
        for goal in goals {
            library::check(&goal.path, &goal.text, &source, &repairs()).await.unwrap();
        }
        tables.close().await;
    }
}

/// Returns the error for an invalid `x.sql`.
async fn check_error(source: &GoalEvaluator, text: &str) -> String {
    let checked = library::check(Path::new("x.sql"), text, source, &repairs()).await;
    checked.map(drop).unwrap_err().to_string()
}

/// The error gives the file, line, column and SQLSTATE.
#[tokio::test]
async fn invalid_file_is_reported_with_location() {
    let valid = "-- summary: X.\n--\nSELECT r.repository_id\n  \
         FROM replicas r\n WHERE NOT r.in_sync\n";
    let edits: [(&str, &str, &str); 12] = [
        ("42601 empty", "", "x.sql:1:1: the file is empty"),
        ("42601 half a header", &valid[..9], "x.sql:1:10: there is no query"),
        (
            "42601 half-written",
            &valid[..valid.len() - 9],
            "x.sql:5:13: the file ends in the middle",
        ),
        (
            "42601 half a parenthesis",
            &valid.replace("WHERE NOT", "WHERE (NOT"),
            "x.sql:5:8: this parenthesis is not closed",
        ),
        ("42601 syntax error", &valid.replace("WHERE NOT", "WHERE WHERE NOT"), "x.sql:5:8: "),
        (
            "42601 no comma",
            &valid.replace("y_id\n", "y_id AS repository_id 'of '\n"),
            "x.sql:3:41: ",
        ),
        ("42703 wrong column", &valid.replace("r.in_sync", "r.in_sink"), "in_sink"),
        (
            "42P01 wrong table",
            &valid.replace("replicas r", "replica r"),
            "did you mean \"replicas\"?",
        ),
        (
            "F0000 wrong subject",
            &format!("-- repair: re-replicate\n{}", valid.replace("y_id", "y_id AS repo_id")),
            "as in `id AS repository_id`",
        ),
        (
            "25006 DELETE",
            &valid.replace("SELECT r.repository_id", "DELETE"),
            "x.sql:3:1: a goal must be one",
        ),
        (
            "42601 two statements",
            &valid.replace("r.in_sync", "r.in_sync; DELETE FROM replicas"),
            "x.sql:5:23: a second statement",
        ),
        (
            "42501 pg_sleep",
            &valid.replace("NOT r.in_sync", "pg_sleep(100) IS NULL"),
            "x.sql:5:8: pg_sleep() is not allowed",
        ),
    ];
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        library::check(Path::new("x.sql"), valid, &source, &repairs()).await.unwrap();
        for (label, text, expected) in &edits {
            let error = check_error(&source, text).await;
            let code = format!(" ({})", label.split(' ').next().unwrap());
            assert!(error.contains(expected) && error.contains(&code), "{label}: {error}");
            let location = error.strip_prefix("x.sql").unwrap();
            let mut numbers = location.split(':').skip(1).map(str::parse::<usize>);
            assert!(
                matches!((numbers.next(), numbers.next()), (Some(Ok(_)), Some(Ok(_)))),
                "{label}: {error}"
            );
        }
        tables.close().await;
    }
}

/// PostgreSQL evaluates constant expressions when it plans a query, but not when it prepares it.
#[tokio::test]
async fn query_that_cannot_be_planned_is_invalid() {
    let Some(tables) = trued_db::testing::postgres().await else { return };
    let sql = "SELECT name AS key FROM racks WHERE id > 1 / 0";
    let text = goal(SqlEngine::Postgres, "", sql).text;
    let error = check_error(&GoalEvaluator::new(tables.url()).unwrap(), &text).await;
    assert!(error.contains("division by zero (22012)"), "{error}");
    tables.close().await;
}

/// On both engines, the error gives the location and the engine's own message.
#[tokio::test]
async fn engine_error_has_location_and_message() {
    let query = |table: &str, condition: &str| {
        format!("SELECT p.id AS repository_id\n  FROM {table} p WHERE {condition}")
    };
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        for (sql, location, on_sqlite, on_postgres) in [
            (
                query("repositories", "zorkmid > 3"),
                "4:29: ",
                "no such column: zorkmid (42703)",
                "column \"zorkmid\" does not exist (42703)",
            ),
            // Generated columns are suggested too.
            (
                query("repositories", "miscountd"),
                "4:29: ",
                "did you mean \"miscounted\"?",
                "did you mean \"miscounted\"?",
            ),
            (
                query("zorkmids", "TRUE"),
                "4:8: ",
                "no such table: zorkmids (42P01)",
                "relation \"zorkmids\" does not exist (42P01)",
            ),
            (
                query("repositories", "q.bytes > 3"),
                "4:29: ",
                "no such column: q.bytes",
                "missing FROM-clause entry for table \"q\"",
            ),
            (
                query("fileservers f, racks", "name = 'a'"),
                "4:37: ",
                "ambiguous column name: name",
                "column reference \"name\" is ambiguous",
            ),
            (
                query("repositories", "lenght(name) > 3"),
                "4:29: ",
                "no such function: lenght (42883)",
                "does not exist (42883)",
            ),
            (
                query("repositories", "bytes > 1GiB"),
                "4:",
                "unrecognized token: \"1GiB\" (42601)",
                "(42601)",
            ),
            (
                query("repositories", "bytes > > 1"),
                "4:",
                "near \">\": syntax error (42601)",
                "syntax error at or near \">\" (42601)",
            ),
        ] {
            let problem = source.check(&goal(source.engine(), "", &sql)).await.unwrap_err();
            let expected =
                if source.engine() == SqlEngine::Sqlite { on_sqlite } else { on_postgres };
            assert!(
                problem.message.starts_with(&format!("goals/x.sql:{location}")),
                "{sql}: {problem}"
            );
            assert!(problem.message.contains(expected), "{sql}: {problem}");
        }
        tables.close().await;
    }
}

#[tokio::test]
async fn unknown_column_error_has_location_and_suggestion() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let sql = "SELECT p.id AS repository_id, :now AS \"ä\",\n       f.rack\n  \
             FROM repositories p, fileservers f";
        let problem = source.check(&goal(source.engine(), "", sql)).await.unwrap_err();
        assert!(problem.is_definition_error);
        assert!(problem.message.starts_with("goals/x.sql:4:"), "{problem}");
        assert!(problem.message.contains("did you mean \"rack_id\"?"), "{problem}");
        if source.engine() == SqlEngine::Postgres {
            assert!(
                problem
                    .message
                    .starts_with("goals/x.sql:4:8: column f.rack does not exist (42703)"),
                "{problem}"
            );
        }
        let numbers = goal(source.engine(), "", "SELECT name AS repository_id FROM repositories");
        let problem = source.check(&numbers).await.unwrap_err();
        assert!(
            problem.message.contains("column \"repository_id\" is text and must be a number"),
            "{problem}"
        );
        tables.close().await;
    }
}

#[tokio::test]
async fn slow_query_times_out_without_blocking_others() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let endless = goal(
            source.engine(),
            "-- timeout: 1500ms\n",
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
             WHERE i < 0 OR i > 0)\nSELECT count(*) AS repository_id FROM n WHERE i < 0",
        );
        source.check(&endless).await.unwrap();
        let quick = goal(source.engine(), "", "SELECT 'a' AS key");
        let started = Instant::now();
        let others = async {
            let mut slowest = Duration::ZERO;
            while started.elapsed() < Duration::from_secs(1) {
                let start = Instant::now();
                assert_eq!(evaluate(&source, &quick).await.unwrap().0, ["key:a"]);
                slowest = slowest.max(start.elapsed());
            }
            slowest
        };
        let (result, slowest) = tokio::join!(evaluate(&source, &endless), others);
        let problem = result.unwrap_err();
        let expected_message = "goals/x.sql:4:1: timed out after 1500ms (57014); ";
        assert!(problem.message.starts_with(expected_message), "{problem}");
        assert!(!problem.is_definition_error);
        assert!(started.elapsed() < Duration::from_millis(3_400), "{:?}", started.elapsed());
        assert!(slowest < Duration::from_secs(1), "{slowest:?}");
        tables.close().await;
    }
}

#[tokio::test]
async fn rows_beyond_max_rows_are_dropped() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let sql = r"
            WITH RECURSIVE n(i) AS (
              SELECT 1
               UNION ALL
              SELECT i + 1
                FROM n
               WHERE i < 5000
            )
            SELECT i AS repository_id
              FROM n";
        let bounded = Goal { max_rows: 1_200, ..goal(source.engine(), "", sql) };
        let (rows, more) = evaluate(&source, &bounded).await.unwrap();
        assert_eq!(rows.len(), 1_200);
        assert!(more);
        let exact = Goal { max_rows: 5_000, ..goal(source.engine(), "", sql) };
        let (rows, more) = evaluate(&source, &exact).await.unwrap();
        assert_eq!(rows.len(), 5_000);
        assert!(!more);
        tables.close().await;
    }
}

#[tokio::test]
async fn parameters_and_evidence_preserve_types() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let goal = goal(
            source.engine(),
            "-- param: age = 7d\n-- param: size = 2MiB\n-- param: share = 25%\n\
             -- param: word = it's\n",
            "SELECT :word AS key, :age AS age, :size AS size, :share AS share, :now - :age AS \
             since,\nCASE WHEN :share < 0.3 THEN 'small' ELSE 'big' END AS reason",
        );
        source.check(&goal).await.unwrap();
        let (sender, mut receiver) = mpsc::channel(2);
        let evaluated = source.evaluate(&goal, sender).await.unwrap();
        let row = receiver.recv().await.unwrap().remove(0);
        assert_eq!(row.subject, Subject::Key("it's".to_owned()));
        assert_eq!(row.reason.as_deref(), Some("small"));
        assert_eq!(row.evidence["age"], 604_800_000);
        assert_eq!(row.evidence["size"], 2_097_152);
        assert_eq!(row.evidence["share"], 0.25);
        assert_eq!(row.evidence["since"], evaluated.now.as_millis() - 604_800_000);
        tables.close().await;
    }
}

#[tokio::test]
async fn invalid_row_error_names_row_and_column() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let sql = "SELECT 1 AS repository_id, 5 AS priority UNION ALL SELECT 2, 5000";
        let problem = evaluate(&source, &goal(source.engine(), "", sql)).await.unwrap_err();
        assert!(
            problem.message.contains(": row 2: column \"priority\" is 5000, not between 0 and 999")
                && !problem.message.starts_with("goals/x.sql: "),
            "{}",
            problem.message
        );
        let sql = "SELECT NULLIF(i, 1) AS repository_id FROM (SELECT 1 AS i) AS one";
        let problem = evaluate(&source, &goal(source.engine(), "", sql)).await.unwrap_err();
        assert!(
            problem.message.contains(": row 1: column \"repository_id\" is NULL or missing"),
            "{}",
            problem.message
        );
        assert!(problem.is_definition_error);
        tables.close().await;
    }
}

#[tokio::test]
async fn population_is_the_counter_of_the_subject() {
    let counters = r"
        UPDATE counters
           SET value = CASE name WHEN 'repositories' THEN 14 ELSE 42 END";
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        trued_db::testing::query(tables.database(), counters).execute().await.unwrap();
        for (sql, expected) in [
            ("SELECT 'a' AS key", None),
            ("SELECT 1 AS repository_id", Some(14)),
            ("SELECT 1 AS repository_id, 2 AS fileserver_id", Some(42)),
        ] {
            let goal = goal(source.engine(), "", sql);
            source.check(&goal).await.unwrap();
            let (rows, evaluated) = source.collect(&goal, 2).await.unwrap();
            assert_eq!(evaluated.population, expected, "{sql}");
            assert_eq!(rows.len(), 1, "{sql}");
        }
        tables.close().await;
    }
}

#[tokio::test]
async fn session_is_read_only() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let mut goal = goal(source.engine(), "", "SELECT id AS repository_id FROM repositories");
        // Simulate a write that got past the tokenizer.
        goal.query.text = match source.engine() {
            SqlEngine::Sqlite => {
                "INSERT INTO racks (name) VALUES ('r') RETURNING id AS repository_id".to_owned()
            }
            SqlEngine::Postgres => "SELECT nextval('racks_id_seq') AS repository_id".to_owned(),
        };
        let problem = evaluate(&source, &goal).await.unwrap_err();
        let refusal = match source.engine() {
            SqlEngine::Sqlite => "the query would write, but goals are read-only (25006)",
            SqlEngine::Postgres => "cannot execute nextval() in a read-only transaction (25006)",
        };
        assert!(problem.message.contains(refusal), "{problem}");
        tables.close().await;
    }
}

#[tokio::test]
async fn unreachable_database_is_not_a_goal_file_error() {
    for url in ["sqlite:/nowhere/at/all.sqlite", "postgres://nobody@127.0.0.1:1/none"] {
        let source = GoalEvaluator::new(url).unwrap();
        let goal = goal(source.engine(), "", "SELECT 'a' AS key");
        let problem = evaluate(&source, &goal).await.unwrap_err();
        assert!(!problem.is_definition_error, "{problem}");
        assert!(source.recheck(&goal, &Subject::Repository(RepositoryId(1))).await.is_err());
    }
    assert!(GoalEvaluator::new("mysql://x").is_err());
}

/// Whether this process has the file open.
fn is_open(path: &Path) -> bool {
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    descriptors
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .any(|target| target == path)
}

#[tokio::test]
async fn cancelled_evaluation_stops_before_timeout() {
    let tables = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(tables.url()).unwrap();
    let sql = r"
        WITH RECURSIVE n(i) AS (
          SELECT 1
           UNION ALL
          SELECT i + 1
            FROM n
        )
        SELECT count(*) AS repository_id
          FROM n";
    let endless = goal(SqlEngine::Sqlite, "-- timeout: 10m\n", sql);
    let path = Path::new(tables.url().strip_prefix("sqlite:").unwrap()).canonicalize().unwrap();
    // Only the evaluation may have the file open.
    tables.database().close().await;
    let waited =
        tokio::time::timeout(Duration::from_millis(300), evaluate(&source, &endless)).await;
    assert!(waited.is_err());
    let deadline = Instant::now() + Duration::from_secs(10);
    while is_open(&path) {
        assert!(Instant::now() < deadline, "the connection is still open");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn replication_goals_never_return_the_same_repository() {
    let tables = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
    let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
    let shipped = library::builtin_goals(SqlEngine::Sqlite).unwrap();
    let named = |name: &str| shipped.iter().find(|goal| goal.name == name).unwrap();
    let pair = [named("replicas-suffice"), named("racks-differ")];
    for goal in &shipped {
        let path = goals_dir().join("tests").join(format!("{}.toml", goal.name));
        for case in Fixture::parse(&path, &std::fs::read_to_string(&path).unwrap()).unwrap().case {
            fixture::run(&mut scratch, &source, goal, &case).await.unwrap();
            let mut subjects = Vec::new();
            for goal in pair {
                let (sender, mut receiver) = mpsc::channel(10);
                source.evaluate_at(goal, Some(fixture::FIXTURE_TIME), sender).await.unwrap();
                while let Some(rows) = receiver.recv().await {
                    subjects.extend(rows.into_iter().map(|row| row.subject));
                }
            }
            let returned = subjects.len();
            subjects.sort();
            subjects.dedup();
            assert_eq!(subjects.len(), returned, "{}: {}", goal.name, case.name);
        }
    }
}

#[tokio::test]
async fn unknown_quoted_identifier_is_an_error() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let sql = "SELECT id AS repository_id FROM repositories WHERE \"nmae\" = 'x'";
        let problem = source.check(&goal(source.engine(), "", sql)).await.unwrap_err();
        assert!(
            problem.message.contains("x.sql:3:52: ")
                && problem.message.contains("did you mean \"name\"?"),
            "{problem}"
        );
        tables.close().await;
    }
}
