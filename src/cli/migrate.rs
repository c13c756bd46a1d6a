//! `trued migrate`, and helpers that open a database and check its schema version.

use super::args::{GlobalArgs, MigrateArgs};
use super::failure::{Exit, CliError, exit_code_of, format_chain};
use super::{credentials, output, settings};
use trued_config::Config;
use trued_config::value::mask_url;
use trued_db::goals_role::{self, RoleStatus};
use trued_db::{Database, SchemaState, dashboards_role, fleet};
use trued_model::checksum::ChecksumKey;
use anyhow::Context as _;
use std::path::Path;

/// ID of a fleet's first checksum key.
const FIRST_CHECKSUM_KEY_ID: i64 = 1;

/// Hint that lists the database settings.
const DATABASE_SETTINGS_HINT: &str = "the database is set by --database-url, TRUED_DATABASE__URL or database.url, and its password by database.password_file";

/// Runs `trued migrate`.
///
/// # Errors
/// Fails if the database cannot be opened or its schema is newer.
pub async fn run(global: &GlobalArgs, args: MigrateArgs) -> anyhow::Result<Exit> {
    let flags = [("--database-url", "database.url", args.database_url.clone())];
    let (_, config) = settings::with_flags(global, &flags)?;
    let url = settings::require_database_url(config.database_url.clone())?;
    if args.check {
        // `--check` must not create the database file.
        return check(global, &open_existing(&url).await?).await;
    }
    let db = open(&url).await?;
    let applied = db.migrate().await?;
    let fleet = ensure_fleet(&db).await?;
    let summary = match applied {
        0 => format!("the schema is up to date; fleet {}", fleet.fleet_id),
        1 => format!("applied 1 migration; fleet {}", fleet.fleet_id),
        n => format!("applied {n} migrations; fleet {}", fleet.fleet_id),
    };
    let roles = describe_goals_role(&ensure_goals_role(&db, &config).await?);
    let lines: Vec<String> = std::iter::once(summary)
        .chain(roles)
        .chain(describe_dashboards_role(&dashboards_role::ensure(&db).await?))
        .collect();
    let json =
        serde_json::json!({ "applied": applied, "fleet": fleet.fleet_id, "message": lines.join("\n") });
    output::print_value(global.output, &json, || lines.join("\n"))?;
    db.close().await;
    Ok(Exit::Done)
}

/// Describes the status of the dashboards role.
fn describe_dashboards_role(status: &RoleStatus) -> Option<String> {
    match status {
        RoleStatus::Unsupported | RoleStatus::Outdated { .. } => None,
        RoleStatus::Ready { role, .. } => Some(format!(
            "dashboards read the views in docs/reference/views.md as role {role}; set its password: ALTER ROLE {role} PASSWORD '…'"
        )),
        RoleStatus::Unavailable { reason: why } => Some(format!(
            "cannot create a role for dashboards: {why}; run `trued migrate` as a role that can create roles"
        )),
    }
}

/// Creates or repairs the database role that runs goal queries.
///
/// # Errors
/// Fails on database errors other than a denied permission.
pub async fn ensure_goals_role(db: &Database, config: &Config) -> anyhow::Result<RoleStatus> {
    let url = Some(config.goals_url.as_str()).filter(|url| !url.is_empty());
    Ok(goals_role::ensure(db, &credentials::secret()?, url).await?)
}

/// Describes the status of the goals role.
fn describe_goals_role(status: &RoleStatus) -> Vec<String> {
    match status {
        RoleStatus::Unsupported => Vec::new(),
        RoleStatus::Ready { role, extra_privileges: remains } if remains.is_empty() => {
            vec![format!(
                "goals run as role {role}, which can read only the published tables"
            )]
        }
        RoleStatus::Ready { role, extra_privileges: remains } => {
            let mut lines = vec![format!(
                "goals run as role {role}; run `trued migrate` as a superuser to revoke its remaining privileges:"
            )];
            lines.extend(remains.iter().map(|privilege| format!("  {privilege}")));
            lines
        }
        RoleStatus::Outdated { role, reason: why } => vec![format!(
            "goals still run as role {role}, but its read privileges could not be updated: {why}; run `trued migrate` as the role that owns the tables"
        )],
        RoleStatus::Unavailable { reason: why } => vec![format!(
            "goals have no dedicated role and run read-only as the main role: {why}; run `trued migrate` as a role that can create roles, or set database.goals_url"
        )],
    }
}

async fn check(global: &GlobalArgs, db: &Database) -> anyhow::Result<Exit> {
    let state = db.schema().await?;
    db.close().await;
    match state {
        SchemaState::Current => {
            output::print_message(global.output, "the schema is up to date")?;
            Ok(Exit::Done)
        }
        SchemaState::Behind(count) => {
            let message = format!("{count} migrations are pending; apply them with `trued migrate`");
            output::print_message(global.output, &message)?;
            Ok(Exit::Failed)
        }
        SchemaState::Incompatible { found, known } | SchemaState::Ahead { found, known } => {
            Err(newer_schema_error(found, known).into())
        }
    }
}

fn newer_schema_error(found: i64, known: i64) -> CliError {
    CliError::usage(format!(
        "schema version {found} was created by a newer trued; this one supports up to {known}"
    ))
}

/// Opens a database, creating a missing SQLite file.
///
/// # Errors
/// Fails if the database cannot be opened.
pub async fn open(url: &str) -> anyhow::Result<Database> {
    let opened = Database::open(url).await.with_context(|| format!("opening the database {}", mask_url(url)));
    opened.map_err(|error| {
        let exit = exit_code_of(&error);
        if exit != Exit::Unreachable && exit != Exit::Usage {
            return error;
        }
        CliError::new(exit, format_chain(&error)).hint(DATABASE_SETTINGS_HINT).into()
    })
}

/// Opens an existing database. A missing SQLite file is treated as a mistyped path, not as an empty
/// fleet.
///
/// # Errors
/// Fails if the database does not exist or cannot be opened.
pub async fn open_existing(url: &str) -> anyhow::Result<Database> {
    if let Some(path) = url.strip_prefix("sqlite:") {
        let path = Path::new(path.strip_prefix("//").unwrap_or(path));
        if !path.exists() {
            let message = format!("database file {} does not exist", path.display());
            return Err(CliError::usage(message)
                .hint(format!("{DATABASE_SETTINGS_HINT}; `trued migrate` creates a new database"))
                .into());
        }
    }
    open(url).await
}

/// Opens a migrated database and returns it with its fleet identity.
///
/// # Errors
/// Fails if the database cannot be opened or its schema is incompatible.
pub async fn open_current(url: &str) -> anyhow::Result<(Database, fleet::FleetIdentity)> {
    let db = open_ready(url).await?;
    let fleet = ensure_fleet(&db).await?;
    Ok((db, fleet))
}

/// Opens a migrated database without writing to it.
///
/// # Errors
/// Fails if the database cannot be opened or its schema is incompatible.
pub async fn open_ready(url: &str) -> anyhow::Result<Database> {
    let db = open_existing(url).await?;
    match db.schema().await? {
        SchemaState::Current => {}
        SchemaState::Ahead { found, known } => {
            tracing::warn!(found, known, "the schema is newer than this version but compatible");
        }
        SchemaState::Behind(count) => {
            return Err(CliError::usage(format!("{count} migrations are pending in {}", mask_url(url)))
                .hint("apply them with `trued migrate`")
                .into());
        }
        SchemaState::Incompatible { found, known } => return Err(newer_schema_error(found, known).into()),
    }
    Ok(db)
}

/// Returns the fleet's identity, creating it if necessary.
///
/// # Errors
/// Fails on a database error.
pub async fn ensure_fleet(db: &Database) -> anyhow::Result<fleet::FleetIdentity> {
    let new = fleet::FleetIdentity {
        fleet_id: credentials::random_id()?,
        checksum_key: ChecksumKey { id: FIRST_CHECKSUM_KEY_ID, secret: credentials::secret()? },
    };
    Ok(fleet::ensure(db, &new).await?)
}
