//! Schema version checks and migrations.
//!
//! Both engines use the same migration numbers. Migrations are embedded in the binary, so they
//! always match it.

use super::{
    Database, DatabaseError, Engine, Pools, Result, SchemaState, SqlContext, on, timeouts,
};
use sqlx::migrate::{MigrateError, Migrator};

mod online;

static SQLITE: Migrator = sqlx::migrate!("../../migrations/sqlite");
static POSTGRES: Migrator = sqlx::migrate!("../../migrations/postgres");

/// Version of the baseline migration. Lower versions belong to the pre-release schema, which has no
/// upgrade path.
const BASELINE_VERSION: i64 = 100;

pub(super) const fn migrator(engine: Engine) -> &'static Migrator {
    match engine {
        Engine::Sqlite => &SQLITE,
        Engine::Postgres => &POSTGRES,
    }
}

/// Compares the schema with this binary's migrations. Fails on a pre-release schema.
pub(super) async fn state(db: &Database) -> Result<SchemaState> {
    Ok(compare(migrator(db.engine()), &applied_migrations(db).await?))
}

/// Returns whether any migration was applied.
pub(super) async fn exists(db: &Database) -> Result<bool> {
    Ok(!applied_migrations(db).await?.is_empty())
}

/// Applies pending migrations and returns their number.
pub(super) async fn migrate(db: &Database) -> Result<usize> {
    migrate_with(db, migrator(db.engine())).await
}

/// Applies the pending migrations of `migrator` and returns their number.
pub(super) async fn migrate_with(db: &Database, migrator: &Migrator) -> Result<usize> {
    let missing = match compare(migrator, &applied_migrations(db).await?) {
        SchemaState::Current => 0,
        SchemaState::Incompatible { found, known } | SchemaState::Ahead { found, known } => {
            return Err(newer_schema_error(found, known));
        }
        SchemaState::Behind(missing) => missing,
    };
    match db.pools() {
        Pools::Sqlite(_) if missing == 0 => {}
        // sqlx takes no migration lock on SQLite, so one enclosing transaction serves as the lock.
        Pools::Sqlite(pools) => {
            let context = "migrating the database file";
            let mut transaction =
                pools.write.begin_with("BEGIN IMMEDIATE").await.sql_context(context)?;
            timeouts::limit_sqlite(&mut transaction, timeouts::BULK).await.sql_context(context)?;
            migrator.run_direct(None, &mut *transaction, false).await.map_err(map_migrate_error)?;
            transaction.commit().await.sql_context(context)?;
        }
        Pools::Postgres(server) => online::migrate(server, migrator, missing > 0).await?,
    }
    Ok(missing)
}

/// Name prefix of migrations that remove something older versions need. All other migrations are
/// additive. Expand, migrate and contract steps ship in separate releases.
const CONTRACT_PREFIX: &str = "contract";

/// Returns the version and name of each applied migration. Empty if the migrations table does not
/// exist. Fails on a pre-release schema, so that no caller reads or migrates one.
async fn applied_migrations(db: &Database) -> Result<Vec<(i64, String)>> {
    let sql = db.engine().sql(
        "/* schema::exists, sqlite */ SELECT count(*) FROM sqlite_master \
         WHERE name = '_sqlx_migrations'",
        "/* schema::exists, postgres */ SELECT count(*) FROM pg_catalog.pg_class \
          WHERE oid = to_regclass('_sqlx_migrations')",
    );
    let context = "reading applied migrations";
    let exists: i64 =
        on!(db, p => sqlx::query_scalar(sql).fetch_one(p).await).sql_context(context)?;
    if exists == 0 {
        return Ok(Vec::new());
    }
    let applied: Vec<(i64, String)> = on!(db, p => sqlx::query_as(
        "/* schema::applied */ SELECT version, description FROM _sqlx_migrations ORDER BY version",
    )
    .fetch_all(p).await)
    .sql_context(context)?;
    if applied.iter().any(|(version, _)| *version < BASELINE_VERSION) {
        return Err(DatabaseError::SchemaVersion(
            "the database has a pre-release schema that cannot be upgraded; rebuild it from the \
             fileservers' disks: run `trued migrate` on a new database, then `trued inventory \
             import`"
                .to_owned(),
        ));
    }
    Ok(applied)
}

fn compare(migrator: &Migrator, applied: &[(i64, String)]) -> SchemaState {
    let known: Vec<i64> = migrator.iter().map(|migration| migration.version).collect();
    let highest = known.iter().copied().max().unwrap_or_default();
    let unknown = || applied.iter().filter(|(version, _)| !known.contains(version));
    let found = unknown().map(|(version, _)| *version).max();
    if let Some(found) =
        found.filter(|_| unknown().any(|(_, name)| name.starts_with(CONTRACT_PREFIX)))
    {
        return SchemaState::Incompatible { found, known: highest };
    }
    match known
        .iter()
        .filter(|version| !applied.iter().any(|(applied_version, _)| applied_version == *version))
        .count()
    {
        0 => {
            found.map_or(SchemaState::Current, |found| SchemaState::Ahead { found, known: highest })
        }
        missing => SchemaState::Behind(missing),
    }
}

fn newer_schema_error(found: i64, known: i64) -> DatabaseError {
    DatabaseError::SchemaVersion(format!(
        "the database was migrated by a newer trued (migration {found}; this version supports \
         {known}); upgrade trued"
    ))
}

fn map_migrate_error(error: MigrateError) -> DatabaseError {
    match error {
        MigrateError::VersionMissing(found) => newer_schema_error(
            found,
            SQLITE.iter().map(|migration| migration.version).max().unwrap_or_default(),
        ),
        MigrateError::VersionMismatch(version) => DatabaseError::SchemaVersion(format!(
            "migration {version} in the database differs from the one in this binary; they come \
             from different builds"
        )),
        MigrateError::Execute(source) | MigrateError::ExecuteMigration(source, _) => {
            DatabaseError::Sql { context: "migrating the database", source }
        }
        other => DatabaseError::SchemaVersion(format!("migrating the database: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_have_same_migrations() {
        let list = |migrator: &Migrator| {
            migrator
                .iter()
                .map(|migration| (migration.version, migration.description.to_string()))
                .collect::<Vec<_>>()
        };
        assert_eq!(list(&SQLITE), list(&POSTGRES));
    }

    #[test]
    fn newer_schema_is_compatible_until_contract_migration() {
        assert_eq!(compare(&SQLITE, &[]), SchemaState::Behind(SQLITE.iter().count()));
        let mut applied: Vec<_> = SQLITE
            .iter()
            .map(|migration| (migration.version, migration.description.to_string()))
            .collect();
        assert_eq!(compare(&SQLITE, &applied), SchemaState::Current);
        applied.push((9000, "expand limits".into()));
        assert!(matches!(compare(&SQLITE, &applied), SchemaState::Ahead { found: 9000, .. }));
        applied.push((9001, "contract limits".into()));
        assert!(matches!(
            compare(&SQLITE, &applied),
            SchemaState::Incompatible { found: 9001, .. }
        ));
    }
}
