//! The list of migrations, and their translation for each engine. See `migrations/README.md`.

use std::sync::LazyLock;

use sqlx::SqlSafeStr as _;
use sqlx::migrate::{Migration, MigrationType, Migrator};

use crate::Engine;

const MIGRATIONS: &[MigrationSource] = &[
    MigrationSource {
        version: 100,
        description: "baseline",
        files: &[
            SqlFile::Shared(include_str!("../../../../../migrations/0100_baseline/tables.sql")),
            SqlFile::PerEngine {
                postgres: include_str!("../../../../../migrations/0100_baseline/postgres.sql"),
                sqlite: include_str!("../../../../../migrations/0100_baseline/sqlite.sql"),
            },
            SqlFile::Shared(include_str!("../../../../../migrations/0100_baseline/views.sql")),
        ],
    },
    MigrationSource {
        version: 199,
        description: "successes",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0199_successes.sql"))],
    },
    MigrationSource {
        version: 200,
        description: "evidence",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0200_evidence.sql"))],
    },
    MigrationSource {
        version: 302,
        description: "recovery",
        files: &[
            SqlFile::Shared(include_str!("../../../../../migrations/0302_recovery/tables.sql")),
            SqlFile::PerEngine {
                postgres: include_str!("../../../../../migrations/0302_recovery/postgres.sql"),
                sqlite: include_str!("../../../../../migrations/0302_recovery/sqlite.sql"),
            },
        ],
    },
    MigrationSource {
        version: 303,
        description: "revocations",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0303_revocations.sql"))],
    },
    MigrationSource {
        version: 304,
        description: "clock skew",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0304_clock_skew.sql"))],
    },
    MigrationSource {
        version: 305,
        description: "purges",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0305_purges.sql"))],
    },
    MigrationSource {
        version: 310,
        description: "merged health",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0310_merged_health.sql"))],
    },
    MigrationSource {
        version: 311,
        description: "restores",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0311_restores.sql"))],
    },
    MigrationSource {
        version: 320,
        description: "lfs copies",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0320_lfs_copies.sql"))],
    },
    MigrationSource {
        version: 321,
        description: "lfs unmoved",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0321_lfs_unmoved.sql"))],
    },
    MigrationSource {
        version: 322,
        description: "lfs sizes",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0322_lfs_sizes.sql"))],
    },
    MigrationSource {
        version: 330,
        description: "history",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0330_history.sql"))],
    },
    MigrationSource {
        version: 331,
        description: "push origins",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0331_push_origins.sql"))],
    },
    MigrationSource {
        version: 332,
        description: "lost replicas",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0332_lost_replicas.sql"))],
    },
    MigrationSource {
        version: 333,
        description: "audit by time",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0333_audit_by_time.sql"))],
    },
    MigrationSource {
        version: 334,
        description: "audit by subject",
        files: &[SqlFile::Shared(include_str!(
            "../../../../../migrations/0334_audit_by_subject.sql"
        ))],
    },
    MigrationSource {
        version: 340,
        description: "facts",
        files: &[
            SqlFile::Shared(include_str!("../../../../../migrations/0340_facts/tables.sql")),
            SqlFile::PerEngine {
                postgres: include_str!("../../../../../migrations/0340_facts/postgres.sql"),
                sqlite: include_str!("../../../../../migrations/0340_facts/sqlite.sql"),
            },
        ],
    },
    MigrationSource {
        version: 341,
        description: "idempotency keys",
        files: &[SqlFile::Shared(include_str!(
            "../../../../../migrations/0341_idempotency_keys.sql"
        ))],
    },
    MigrationSource {
        version: 342,
        description: "pushes by key",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0342_pushes_by_key.sql"))],
    },
    MigrationSource {
        version: 343,
        description: "descriptions",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0343_descriptions.sql"))],
    },
    MigrationSource {
        version: 350,
        description: "forges",
        files: &[SqlFile::Shared(include_str!("../../../../../migrations/0350_forges.sql"))],
    },
];

/// Text in shared files, and its replacement on SQLite. Like the files, these rules determine the
/// checksums of released migrations, so a new rule must not match any of them.
const SQLITE_SPELLINGS: [(&str, &str); 5] = [
    ("BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY", "INTEGER PRIMARY KEY AUTOINCREMENT"),
    ("BYTEA", "BLOB"),
    ("JSONB", "TEXT"),
    ("::BIGINT", ""),
    (") /* WITHOUT ROWID */", ") WITHOUT ROWID"),
];

/// Redefines a view and keeps its grants. SQLite has neither the statement nor grants.
const REPLACE_VIEW: &str = "\nCREATE OR REPLACE VIEW ";

struct MigrationSource {
    version: i64,
    description: &'static str,
    /// Run in order, in one transaction.
    files: &'static [SqlFile],
}

enum SqlFile {
    /// Written for PostgreSQL, and translated for SQLite.
    Shared(&'static str),
    /// Run as written.
    PerEngine { postgres: &'static str, sqlite: &'static str },
}

/// Returns this binary's migrations for an engine.
pub(crate) fn migrator(engine: Engine) -> &'static Migrator {
    static SQLITE: LazyLock<Migrator> = LazyLock::new(|| build_migrator(Engine::Sqlite));
    static POSTGRES: LazyLock<Migrator> = LazyLock::new(|| build_migrator(Engine::Postgres));
    match engine {
        Engine::Sqlite => &SQLITE,
        Engine::Postgres => &POSTGRES,
    }
}

fn build_migrator(engine: Engine) -> Migrator {
    let migrations = MIGRATIONS.iter().map(|source| source.build(engine));
    #[cfg(debug_assertions)]
    let migrations = migrations.chain(test_migration(engine));
    Migrator::with_migrations(migrations.collect())
}

/// Returns the shared SQL in `TRUED_TEST_MIGRATION` as the last migration. With it, the upgrade
/// test makes a debug build stand for the next release.
#[cfg(debug_assertions)]
fn test_migration(engine: Engine) -> Option<Migration> {
    let sql = std::env::var("TRUED_TEST_MIGRATION").ok()?;
    Some(migration(9000, "upgrade test", translate(&sql, engine)))
}

#[allow(clippy::disallowed_types, reason = "the text is compiled into the binary")]
fn migration(version: i64, description: &'static str, sql: String) -> Migration {
    let sql = sqlx::AssertSqlSafe(sql).into_sql_str();
    let without_transaction = false;
    Migration::new(version, description.into(), MigrationType::Simple, sql, without_transaction)
}

/// Translates the text of a shared file.
fn translate(text: &str, engine: Engine) -> String {
    if engine == Engine::Postgres {
        return text.to_owned();
    }
    let mut parts = text.split(REPLACE_VIEW);
    let start = parts.next().unwrap_or_default().to_owned();
    let views = parts.map(|rest| {
        let name = rest.split_whitespace().next().unwrap_or_default();
        format!("\nDROP VIEW {name}; CREATE VIEW {rest}")
    });
    let text: String = std::iter::once(start).chain(views).collect();
    SQLITE_SPELLINGS.iter().fold(text, |text, (from, to)| text.replace(from, to))
}

impl MigrationSource {
    fn build(&self, engine: Engine) -> Migration {
        let texts: Vec<String> = self.files.iter().map(|file| file.text(engine)).collect();
        migration(self.version, self.description, texts.join("\n"))
    }
}

impl SqlFile {
    fn text(&self, engine: Engine) -> String {
        match self {
            Self::Shared(text) => translate(text, engine),
            Self::PerEngine { postgres, sqlite } => engine.sql(sqlite, postgres).to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_files_are_translated() {
        let sql = "CREATE TABLE t (a BYTEA, b JSONB) /* WITHOUT ROWID */; SELECT 1::BIGINT;";
        assert_eq!(SqlFile::Shared(sql).text(Engine::Postgres), sql);
        assert_eq!(
            SqlFile::Shared(sql).text(Engine::Sqlite),
            "CREATE TABLE t (a BLOB, b TEXT) WITHOUT ROWID; SELECT 1;"
        );
        assert_eq!(SqlFile::PerEngine { postgres: "", sqlite: sql }.text(Engine::Sqlite), sql);
    }

    #[test]
    fn sqlite_replaces_a_view_by_dropping_it() {
        let sql = "-- Why.\nCREATE OR REPLACE VIEW v AS\n  SELECT 1;\n";
        assert_eq!(translate(sql, Engine::Postgres), sql);
        assert_eq!(
            translate(sql, Engine::Sqlite),
            "-- Why.\nDROP VIEW v; CREATE VIEW v AS\n  SELECT 1;\n"
        );
    }

    // Updating only appends, so that it cannot hide a change.
    #[test]
    fn migrations_are_frozen() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../migrations/checksums.txt");
        let mut frozen = std::fs::read_to_string(path).unwrap();
        let mut current = Vec::new();
        for (engine, name) in [(Engine::Postgres, "postgres"), (Engine::Sqlite, "sqlite")] {
            for Migration { version, description, checksum, .. } in migrator(engine).iter() {
                current.push(format!("{version} {description}, {name}: {}", hex::encode(checksum)));
            }
        }
        for line in frozen.lines() {
            assert!(
                current.iter().any(|entry| entry == line),
                "a frozen migration was changed or removed; add a migration instead: {line}"
            );
        }
        current.retain(|entry| !frozen.contains(entry.as_str()));
        for entry in current {
            assert!(
                std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always"),
                "run `INSTA_UPDATE=always script/test migrations_are_frozen` to freeze {entry}"
            );
            frozen.push_str(&entry);
            frozen.push('\n');
            std::fs::write(path, &frozen).unwrap();
        }
    }

    #[test]
    fn readme_lists_every_spelling() {
        let readme = include_str!("../../../../../migrations/README.md");
        for (from, _) in SQLITE_SPELLINGS {
            assert!(readme.contains(&format!("| `{from}` |")), "{from}");
        }
    }
}
