//! `trued inventory`: compares disks with the database, or rebuilds the database from disks.
//!
//! The command calls agents with a controller's credentials and opens the database directly,
//! because the API does not call agents and is unavailable when the database is lost. It never
//! modifies a disk. It is safe to run on a live fleet, but concurrent changes can make the
//! comparison out of date.

mod reconcile;
mod import;
mod verify;
mod walk;

use super::args::{InventoryArgs, GlobalArgs, InventoryCommand, InventorySubcommand};
use super::failure::{Exit, CliError};
use super::{credentials, settings};
use trued_config::value::mask_url;
use trued_db::{Database, SchemaState, fileservers};
use trued_rpc::AgentClient;
use trued_model::grant::{Endpoint, Credentials, Role};
use std::path::PathBuf;

/// Runs `trued inventory`.
///
/// # Errors
/// Fails if the database or an agent cannot be queried.
pub async fn run(global: &GlobalArgs, command: InventoryCommand) -> anyhow::Result<Exit> {
    match command.verb {
        InventorySubcommand::Verify { sources: args } => verify::run(global, &args).await,
        InventorySubcommand::Import { sources: args, key_from, dry_run } => {
            import::run(global, &args, key_from.as_deref(), dry_run).await
        }
    }
}

/// Connections and credentials shared by both subcommands.
struct InventoryContext {
    db: Database,
    controller: Credentials,
    agents: AgentClient,
}

impl InventoryContext {
    /// Reads the credentials and opens the database. With `create_schema`, applies pending
    /// migrations.
    async fn open(global: &GlobalArgs, args: &InventoryArgs, create_schema: bool) -> anyhow::Result<Self> {
        let controller = credentials::read(&credentials_path(global, args), Role::Controller)?;
        let url = database_url(global, args)?;
        let db = if create_schema {
            super::migrate::open(&url).await?
        } else {
            super::migrate::open_existing(&url).await?
        };
        match db.schema().await? {
            SchemaState::Current => {}
            SchemaState::Behind(_) if create_schema => drop(db.migrate().await?),
            SchemaState::Behind(count) => {
                return Err(CliError::usage(format!("{count} migrations are pending"))
                    .hint("apply them with `trued migrate`")
                    .into());
            }
            SchemaState::Incompatible { found, known } | SchemaState::Ahead { found, known } => {
                return Err(CliError::usage(format!(
                    "the schema version is {found}, but this trued supports up to {known}"
                ))
                .into());
            }
        }
        // Use the database's clock, because agents reject grants signed with a clock that is behind
        // theirs.
        let clock = trued_runtime::clock::SyncedClock::default();
        clock.sync(db.now().await?);
        let agents = AgentClient::new(&controller)?.with_clock(&clock);
        Ok(Self { db, controller, agents })
    }

    /// Returns the named fileservers, or all of them if `names` is empty.
    async fn fileservers(&self, names: &[String]) -> anyhow::Result<Vec<walk::ScanTarget>> {
        let all = fileservers::all(&self.db).await?;
        if let Some(unknown) = names.iter().find(|name| !all.iter().any(|fileserver| fileserver.name == **name)) {
            return Err(CliError::usage(format!("fileserver {unknown} is not in the database"))
                .hint("specify an unregistered fileserver as NAME=RACK@URL")
                .into());
        }
        let selected = all.into_iter().filter(|fileserver| names.is_empty() || names.contains(&fileserver.name));
        Ok(selected.map(|fileserver| walk::ScanTarget { id: fileserver.id, endpoint: Endpoint { name: fileserver.name, url: fileserver.url } }).collect())
    }
}

fn credentials_path(global: &GlobalArgs, args: &InventoryArgs) -> PathBuf {
    args.credentials.clone().unwrap_or_else(|| global.data.join("keys/controller.json"))
}

fn database_url(global: &GlobalArgs, args: &InventoryArgs) -> anyhow::Result<String> {
    let flags = [("--database-url", "database.url", args.database_url.clone())];
    let (_, config) = settings::with_flags(global, &flags)?;
    let default_file = global.data.join("trued.db");
    let url = match (config.database_url.is_empty(), args.credentials.is_none()) {
        (true, true) => format!("sqlite:{}", default_file.display()),
        _ => settings::require_database_url(config.database_url)?,
    };
    tracing::debug!(url = mask_url(&url), "using database");
    Ok(url)
}
