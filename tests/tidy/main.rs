//! Checks of the source tree and the documentation that Cargo and Clippy cannot make.
//!
//! This package has no dependencies, so `cargo test -p trued-tidy` takes seconds.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod files;

use files::{File, list, production_sources, read, root};
use std::collections::BTreeMap;

const PAGES: &[&str] =
    &["docs", "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "packaging/README.md"];

#[track_caller]
fn assert_none(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<_> = violations.into_iter().collect();
    assert!(violations.is_empty(), "violations:\n  {}", violations.join("\n  "));
}

/// Returns the first string literal after each occurrence of `call`.
fn first_arguments<'a>(text: &'a str, call: &str) -> Vec<&'a str> {
    let calls = text.split(call).skip(1).filter_map(|rest| rest.trim_start().strip_prefix('"'));
    calls.filter_map(|rest| rest.split('"').next()).collect()
}

/// Returns the column names of each table in an engine's schema. Columns are the lines of a
/// `CREATE TABLE` statement that start with a lower-case word.
fn tables(engine: &str) -> BTreeMap<String, Vec<String>> {
    let first_word = |text: &str| text.split_whitespace().next().unwrap_or_default().to_owned();
    let mut tables = BTreeMap::new();
    for file in list(&[&format!("migrations/{engine}")], ".sql") {
        for table in file.text.split("\nCREATE TABLE ").skip(1) {
            let body = table.lines().skip(1).take_while(|line| !line.starts_with(')'));
            // Deeper indentation continues a column definition.
            let body = body.filter(|line| !line.starts_with("     "));
            let columns = body.map(first_word).filter(|word| word.starts_with(char::is_lowercase));
            tables.insert(first_word(table), columns.collect());
        }
    }
    assert!(tables.len() > 10, "the {engine} schema was not parsed");
    tables
}

#[test]
fn modules_start_with_a_doc_comment() {
    let undocumented =
        production_sources().into_iter().filter(|file| !file.text.starts_with("//!"));
    assert_none(undocumented.map(|file| file.path));
}

// rustfmt does not wrap comments. Table rows cannot be wrapped.
#[test]
fn comments_fit_in_100_columns() {
    let too_wide = |line: &str| {
        line.trim_start().starts_with("//") && !line.ends_with('|') && line.chars().count() > 100
    };
    assert_none(
        list(&["src", "tests", "benches"], ".rs").iter().flat_map(|file| file.find(too_wide)),
    );
}

// Labels such as `/* attempts::claim */` identify statements in `pg_stat_activity`.
#[test]
fn sql_is_labelled_and_confined_to_the_db_crate() {
    let verbs = [
        "SELECT ",
        "INSERT INTO ",
        "UPDATE ",
        "DELETE FROM ",
        "WITH ",
        "CREATE ",
        "ALTER ",
        "DROP ",
    ];
    let unlabelled = |line: &str| verbs.iter().any(|verb| line.contains(&format!("\"{verb}")));
    let sources = production_sources();
    assert_none(sources.iter().filter(|file| !file.path.starts_with("src/goals/")).flat_map(
        |file| {
            let in_db = file.path.starts_with("src/db/");
            file.find(|line| {
                !line.trim_start().starts_with("//")
                    && (unlabelled(line) || (!in_db && line.contains("\"/* ")))
            })
        },
    ));
}

#[test]
fn both_engines_have_the_same_tables() {
    assert_eq!(tables("postgres"), tables("sqlite"));
}

#[test]
fn tables_are_documented() {
    let page = read("docs/reference/schema.md");
    assert_none(tables("sqlite").into_keys().filter(|table| !page.contains(&format!("`{table}`"))));
}

#[test]
fn shipped_goals_have_a_runbook() {
    let index = read("docs/goals/README.md");
    let pages = list(&["goals"], ".sql").into_iter().map(|goal| format!("{}.md", goal.stem()));
    assert_none(pages.filter(|page| !index.contains(&format!("]({page})"))));
}

// A renamed copy of a shipped goal must behave like the original.
#[test]
fn code_does_not_name_shipped_goals() {
    let goals = list(&["goals"], ".sql");
    let names_goal = |line: &str| goals.iter().any(|goal| line.contains(goal.stem()));
    let mut files = production_sources();
    files.retain(|file| {
        !["src/goals/builtin.rs", "src/cli/args/examples.rs"].contains(&&*file.path)
    });
    files.extend(list(&["packaging/prometheus"], ".rules.yml"));
    assert_none(files.iter().flat_map(|file| file.find(names_goal)));
}

#[test]
fn shipped_goals_are_deterministic() {
    let volatile = [
        "now(",
        "random(",
        "_timestamp",
        "timeofday(",
        "datetime(",
        "strftime(",
        "current_date",
        "current_time",
    ];
    let calls_volatile = |line: &str| {
        let code = line.split("--").next().unwrap().to_lowercase();
        volatile.iter().any(|name| code.contains(name))
    };
    assert_none(list(&["goals"], ".sql").iter().flat_map(|goal| goal.find(calls_volatile)));
}

#[test]
fn metrics_are_documented() {
    let page = read("docs/reference/metrics.md");
    let mut sources = production_sources();
    sources.retain(|file| file.path.contains("/telemetry/"));
    let names: Vec<_> =
        sources.iter().flat_map(|file| first_arguments(&file.text, "register(")).collect();
    assert!(names.len() > 20, "only {} metrics were found", names.len());
    assert_none(
        names.iter().map(|name| format!("`trued_{name}")).filter(|name| !page.contains(name)),
    );
}

#[test]
fn api_routes_are_documented() {
    let (page, source) = (read("docs/reference/http.md"), read("src/api/v1.rs"));
    let calls = [".get(", ".post(", ".put(", ".stream("];
    let routes: Vec<_> = calls.iter().flat_map(|call| first_arguments(&source, call)).collect();
    assert!(routes.len() > 50, "only {} routes were found", routes.len());
    assert_none(
        routes.iter().map(|route| format!("/api/v1{route}`")).filter(|route| !page.contains(route)),
    );
}

#[test]
fn guarantees_name_tests_that_run() {
    let sources = list(&["src", "tests", "benches"], ".rs");
    let runs = |name: &str| {
        sources.iter().any(|file| {
            file.text.match_indices(&format!("fn {name}(")).any(|(at, signature)| {
                let attributes = file.text[..at].rsplit("\n\n").next().unwrap();
                // `on_each_engine!` turns functions with an untyped parameter into tests.
                let parameter = file.text[at + signature.len()..].split(')').next().unwrap();
                let is_test =
                    attributes.contains("#[test]") || attributes.contains("#[tokio::test");
                (is_test || matches!(parameter, "db" | "scratch"))
                    && !attributes.contains("#[ignore")
                    && !file.text[at..].lines().take(2).any(|row| row.contains("require_full_run"))
            })
        })
    };
    let page = read("docs/explanation/reliability.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| "));
    let rows: Vec<_> = rows.filter(|row| row.starts_with(char::is_numeric)).collect();
    assert!(rows.len() >= 52, "only {} guarantees were found", rows.len());
    for row in rows {
        let tests: Vec<_> =
            row.split(" | ").nth(2).unwrap().split('`').skip(1).step_by(2).collect();
        assert!(!tests.is_empty(), "no test: {row}");
        assert_none(tests.into_iter().filter(|name| !runs(name)).map(str::to_owned));
    }
}

#[test]
fn links_resolve() {
    let broken = |file: &File| {
        let directory = root().join(&file.path).parent().unwrap().to_owned();
        file.find(|line| {
            let targets =
                line.split("](").skip(1).filter_map(|rest| rest.split([')', '#', ' ']).next());
            targets
                .filter(|target| !target.contains("://"))
                .any(|target| !directory.join(target).exists())
        })
    };
    assert_none(list(PAGES, ".md").iter().flat_map(broken));
}

#[test]
fn the_readme_quotes_a_shipped_goal() {
    let quoted = format!("```sql\n{}```", read("goals/replicas-suffice.sql"));
    assert!(read("README.md").contains(&quoted), "copy the goal file to README.md");
}

#[test]
fn the_container_uses_the_pinned_toolchain() {
    let (toolchain, container) =
        (read("rust-toolchain.toml"), read("packaging/compose/Dockerfile"));
    let channel = toolchain.split('"').nth(1).unwrap();
    let expected = [format!("/rust:{channel}-slim"), format!("RUSTUP_TOOLCHAIN={channel}\n")];
    assert_none(expected.into_iter().filter(|text| !container.contains(text)));
}

#[test]
fn files_have_no_stray_whitespace_or_local_paths() {
    let local_paths = ["root", "work", "home", "Users"].map(|directory| format!("/{directory}/"));
    let is_unclean = |line: &str| {
        line.ends_with(' ')
            || line.contains(['\t', '\r'])
            || local_paths.iter().any(|path| line.contains(path))
    };
    let directories = ["src", "tests", "benches", "goals", "repairs", "migrations", "config"];
    let mut files = list(&["script", ".ci"], "");
    files.extend(list(PAGES, ".md"));
    files.extend(
        [".rs", ".toml", ".sql", ".html"].iter().flat_map(|suffix| list(&directories, suffix)),
    );
    assert_none(files.iter().flat_map(|file| file.find(is_unclean)));
}
