//! Templates for a new goal and its fixture, written by `trued goal new`.

use trued_model::goal::SubjectKind;

/// The initial contents of a goal's two files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalTemplate {
    /// `NAME.sql`. The query returns no rows until its placeholder condition is replaced.
    pub goal: String,
    /// `tests/NAME.toml`. The second case fails until both files describe a violation.
    pub fixture: String,
}

/// The parts of a template that depend on the subject kind.
struct Example {
    table: &'static str,
    columns: &'static str,
    /// Excludes rows that most goals ignore.
    filter: &'static str,
    /// A condition that the second of `cases` violates.
    condition: &'static str,
    cases: &'static str,
}

impl GoalTemplate {
    /// Fills in the templates. Returns `None` for keys and owners.
    pub fn new(name: &str, subject: SubjectKind) -> Option<Self> {
        let Example { table, columns, filter, condition, cases } = match subject {
            SubjectKind::Repository => Example {
                table: "repositories",
                columns: "id AS repository_id, bytes",
                filter: "removed_at IS NULL",
                condition: "bytes > 1073741824",
                cases: REPOSITORY_CASES,
            },
            SubjectKind::Replica => Example {
                table: "replicas",
                columns: "repository_id, fileserver_id, packs",
                filter: "state = 'live'",
                condition: "packs > 50",
                cases: REPLICA_CASES,
            },
            SubjectKind::Fileserver => Example {
                table: "fileservers",
                columns: "id AS fileserver_id, health",
                filter: "intent <> 'retire'",
                condition: "health = 'offline'",
                cases: FILESERVER_CASES,
            },
            SubjectKind::Key | SubjectKind::Owner => return None,
        };
        let goal = format!(
            "\
-- summary: Replace this with a sentence that is true when the goal is met.
--
-- Replace FALSE with the condition that makes a row a violation, such as {condition}.
SELECT {columns}
  FROM {table}
 WHERE FALSE AND {filter};
"
        );
        Some(Self {
            goal,
            fixture: format!(
                "# Run these cases with `trued goal check --fixtures {name}`.\n{cases}"
            ),
        })
    }
}

const REPOSITORY_CASES: &str = r#"
[[case]]
name = "a compliant repository is not returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
expect = []

# Edit p so that it violates the goal.
[[case]]
name = "a violation is returned"
repositories = [{ name = "p", on = ["a", "b", "c"], bytes = "2GiB" }]
expect = ["p"]
"#;

const REPLICA_CASES: &str = r#"
[[case]]
name = "a compliant replica is not returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
expect = []

# Edit the replica so that it violates the goal.
[[case]]
name = "a violation is returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
replicas = [{ repository = "p", fileserver = "a", packs = 60 }]
expect = ["p@a"]
"#;

const FILESERVER_CASES: &str = r#"
[[case]]
name = "a compliant fileserver is not returned"
fileservers = [{ name = "a" }]
expect = []

# Edit fileserver a so that it violates the goal.
[[case]]
name = "a violation is returned"
fileservers = [{ name = "a", health = "offline" }, { name = "b" }]
expect = ["a"]
"#;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;
    use crate::lint::lint;
    use crate::{Goal, SqlEngine};
    use std::path::Path;

    #[test]
    fn templates_parse_without_lint_warnings() {
        for subject in [SubjectKind::Repository, SubjectKind::Replica, SubjectKind::Fileserver] {
            let template = GoalTemplate::new("example", subject).unwrap();
            for engine in [SqlEngine::Sqlite, SqlEngine::Postgres] {
                let goal = Goal::parse(Path::new("example.sql"), &template.goal, engine).unwrap();
                assert_eq!(lint(&goal, engine, None), []);
                assert_eq!(goal.subject, subject);
            }
            let fixture =
                Fixture::parse_for(Path::new("example.toml"), &template.fixture, subject).unwrap();
            assert_eq!(
                fixture.case.iter().map(|case| case.expect.len()).collect::<Vec<_>>(),
                [0, 1]
            );
        }
    }

    #[test]
    fn key_goals_have_no_template() {
        assert_eq!(GoalTemplate::new("example", SubjectKind::Key), None);
    }
}
