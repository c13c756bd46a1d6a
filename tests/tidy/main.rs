//! Checks of the source tree and the documentation that Cargo and Clippy cannot make.
//!
//! This package has no dependencies, so `cargo test -p trued-tidy` takes seconds.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod agent_layers;
mod dependencies;
mod files;
mod goals;
mod imports;
mod metrics;
#[allow(dead_code, reason = "only the lists are needed")]
#[path = "../../src/base/model/published.rs"]
mod published;
#[path = "../testkit/reference.rs"]
mod reference;
mod schema;
mod steps;
mod tokens;

use files::{File, list, production_sources, read, root};

const PAGES: &[&str] = &[
    "docs",
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "packaging/README.md",
    "src/README.md",
    "tests/README.md",
];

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

/// Returns the word after each occurrence of `prefix`.
fn words_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.split(prefix).skip(1).filter_map(|rest| rest.split_whitespace().next()).collect()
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

/// Whether a line starts a statement such as `let (a, b) = (x, y);` or `(a, b) = (x, y);`.
fn assigns_tuple_literal(line: &str) -> bool {
    let statement = line.trim_start();
    let statement = statement.strip_prefix("let ").unwrap_or(statement);
    let Some((pattern, value)) = statement.split_once(") = ") else { return false };
    let is_literal = value.starts_with('(') && value.ends_with(");") && value.contains(", ");
    pattern.starts_with('(') && (is_literal || value == "(")
}

#[test]
fn bindings_are_not_packed_into_tuples() {
    let sources = list(&["src", "tests", "benches"], ".rs");
    assert_none(sources.iter().flat_map(|file| file.find(assigns_tuple_literal)));
}

// Workspace builds enable the test helpers, so only a release build would find such a use.
#[test]
fn production_code_does_not_use_test_helpers() {
    let uses_helper = |line: &str| line.contains("testing::") && !line.contains("//");
    assert_none(production_sources().iter().flat_map(|file| file.find(uses_helper)));
}

/// Returns the text after each quotation mark. SQL in a raw string may start on the next line.
fn string_starts(file: &File) -> Vec<&str> {
    let quotes = file.text.match_indices('"').filter(|(at, _)| {
        let line = file.text[..*at].rsplit('\n').next().unwrap();
        !line.trim_start().starts_with("//")
    });
    quotes.map(|(at, _)| file.text[at + 1..].trim_start()).collect()
}

// Labels such as `/* attempts::claim */` identify statements in `pg_stat_activity`.
#[test]
fn sql_is_labelled_and_confined_to_the_db_crate() {
    let verbs =
        ["SELECT", "INSERT INTO", "UPDATE", "DELETE FROM", "WITH", "CREATE", "ALTER", "DROP"];
    let starts_with_verb = |text: &str| {
        let mut rests = verbs.iter().filter_map(|verb| text.strip_prefix(verb));
        rests.any(|rest| rest.starts_with([' ', '\n']))
    };
    let mut sources = production_sources();
    sources.retain(|file| !file.path.starts_with("src/reconcile/goals/"));

    let mut labelled = 0;
    let mut violations = Vec::new();
    for file in &sources {
        let is_in_db = file.path.starts_with("src/base/db/");
        for text in string_starts(file) {
            let has_label = text.starts_with("/* ");
            labelled += usize::from(has_label);
            if starts_with_verb(text) || (has_label && !is_in_db) {
                violations.push(format!("{}: {}", file.path, text.lines().next().unwrap()));
            }
        }
    }
    assert!(labelled > 300, "only {labelled} statements were found");
    assert_none(violations);
}

#[test]
fn both_engines_have_the_same_tables() {
    for postgres in list(&["migrations"], "postgres.sql") {
        let sqlite = read(&postgres.path.replace("postgres.sql", "sqlite.sql"));
        for definition in ["CREATE VIEW ", "ADD COLUMN "] {
            assert_eq!(words_after(&postgres.text, definition), words_after(&sqlite, definition));
        }
        for text in [&postgres.text, &sqlite] {
            assert!(!text.contains("CREATE TABLE"), "tables belong in a shared file");
        }
    }
}

#[test]
fn migration_files_are_listed() {
    let source = read("src/base/db/engine/schema/migrations.rs");
    let paths = list(&["migrations"], ".sql").into_iter().map(|file| file.path);
    assert_none(paths.filter(|path| !source.contains(path.as_str())));
}

#[test]
fn shipped_goals_have_a_runbook() {
    let index = read("docs/goals/README.md");
    let pages = list(&["goals"], ".sql").into_iter().map(|goal| format!("{}.md", goal.stem()));
    assert_none(pages.filter(|page| !index.contains(&format!("]({page})"))));
}

/// Blanks the command lines in each `examples(&[...])` of the CLI. Line numbers stay the same.
fn without_help_examples(text: &str) -> String {
    let mut parts = text.split("examples(&[");
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (examples, rest) = part.split_once("])").unwrap();
        kept.extend(examples.matches('\n'));
        kept.push_str(rest);
    }
    kept
}

// A client controls how much the content API does, and its threads also answer heartbeats.
#[test]
fn content_api_touches_files_only_in_blocking_modules() {
    let mut files = list(&["src/storage/agent/read/content"], ".rs");
    files.retain(|file| !file.path.contains("/tests") && file.text.contains("async "));
    let words = |line: &str| {
        line.split(|c: char| !c.is_alphanumeric() && c != '_')
            .any(|word| ["fs", "tempfile"].contains(&word))
    };
    assert_none(files.iter().flat_map(|file| file.find(words)));
}

// A renamed copy of a shipped goal must behave like the original.
#[test]
fn code_does_not_name_shipped_goals() {
    let goals = list(&["goals"], ".sql");
    let names_goal = |line: &str| goals.iter().any(|goal| line.contains(goal.stem()));
    let mut files = production_sources();
    let lists = ["/goals/embedded.rs", "/policy/upgrade.rs"];
    files.retain(|file| !lists.iter().any(|path| file.path.ends_with(path)));
    for file in &mut files {
        file.text = without_help_examples(&file.text);
    }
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

/// Returns the sources of the crate that declares the API's operations.
fn api_type_sources() -> Vec<File> {
    let mut sources = production_sources();
    sources.retain(|file| file.path.contains("/api-types/"));
    sources
}

#[test]
fn api_routes_are_documented() {
    let page = read("docs/reference/http.md");
    let sources = api_type_sources();
    let routes: Vec<_> =
        sources.iter().flat_map(|file| first_arguments(&file.text, " path:")).collect();
    assert!(routes.len() > 50, "only {} routes were found", routes.len());
    assert_none(
        routes.iter().map(|route| format!("/api/v1{route}`")).filter(|route| !page.contains(route)),
    );
}

// The compiler checks the operations of every area that is dispatched at all.
#[test]
fn every_area_of_operations_is_dispatched() {
    let all = production_sources();
    let dispatch = all.iter().find(|file| file.path.ends_with("/api/dispatch.rs")).unwrap();
    let sources = api_type_sources();
    let blocks =
        sources.iter().flat_map(|file| file.text.split("\noperations! {\n    enum ").skip(1));
    let areas: Vec<_> = blocks.filter_map(|block| block.split(';').next()).collect();
    assert!(areas.len() > 20, "only {} areas were found", areas.len());
    assert_none(
        areas.iter().map(|area| format!(" {area} {{")).filter(|area| !dispatch.text.contains(area)),
    );
}

#[test]
fn each_guarantee_has_a_test_that_runs_in_ci() {
    let sources = list(&["src", "tests"], ".rs");
    let has_test = |name: &str, must_run_in_ci: bool| {
        sources.iter().any(|file| {
            file.text.match_indices(&format!("fn {name}(")).any(|(at, signature)| {
                let attributes = file.text[..at].rsplit("\n\n").next().unwrap();
                // `on_each_engine!` turns functions with an untyped parameter into tests. Above
                // `db`, it marks the one for PostgreSQL `#[ignore]`.
                let parameter = file.text[at + signature.len()..].split(')').next().unwrap();
                let is_test = attributes.contains("#[test]")
                    || attributes.contains("#[tokio::test")
                    || matches!(parameter, "db" | "scratch");
                let is_ignored = attributes.contains("#[ignore") || parameter == "scratch";
                let runs_in_ci = !is_ignored || attributes.contains("// Runs in CI.\n");
                is_test && (runs_in_ci || !must_run_in_ci)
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
        assert!(tests.iter().any(|name| has_test(name, true)), "no test in CI: {row}");
        assert_none(tests.into_iter().filter(|name| !has_test(name, false)).map(str::to_owned));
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

// mdBook leaves out a page that the summary does not list.
#[test]
fn summary_lists_every_page() {
    let summary = read("docs/SUMMARY.md");
    let pages = list(&["docs"], ".md").into_iter().map(|page| page.path.replacen("docs/", "", 1));
    assert_none(
        pages.filter(|page| page != "SUMMARY.md" && !summary.contains(&format!("]({page})"))),
    );
}

#[test]
fn the_container_uses_the_pinned_toolchain() {
    let toolchain = read("rust-toolchain.toml");
    let container = read("packaging/compose/Dockerfile");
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
