//! `trued config`: checks and shows the configuration.
//!
//! `trued config check` runs the validation of a starting process, so it reports the same errors.
//! `--connect` does not modify the database. It writes one Redis key with a one-minute expiry, and
//! writes and deletes one object in each store, because only a write shows that writes succeed.

use crate::args::GlobalArgs;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::{output, settings};
use clap::{Args, Subcommand};
use std::sync::Arc;
use trued_config::{ConfigLayers, DisplayedValue};
use trued_model::grant::Role;
use trued_model::humanize::format_count;
use trued_model::rng::Rng;
use trued_runtime::random;
use trued_server::stores::ExternalLfs;
use trued_server::{ProcessConfig, database, dependencies, recovery_key, stores};

#[derive(Debug, Args)]
pub struct ConfigCommand {
    #[command(subcommand)]
    pub subcommand: ConfigSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigSubcommand {
    /// Validate the configuration as at startup. Connects to nothing by default.
    #[command(after_help = examples(&["trued config check --config trued.toml --connect"]))]
    Check {
        /// Check only the files and directories of these roles: controller, worker, router or
        /// agent. Defaults to all.
        #[arg(value_name = "ROLE")]
        roles: Vec<Role>,
        /// Also connect to the database, Redis and the backup and LFS stores. Does not modify the
        /// database.
        #[arg(long)]
        connect: bool,
    },
    /// Show every key and its value, with passwords masked.
    #[command(after_help = examples(&["trued config show --origin"]))]
    Show {
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
    },
}

pub async fn run(global: &GlobalArgs, args: &ConfigCommand) -> anyhow::Result<Exit> {
    let process = settings::for_process(global, &[])?;
    let ProcessConfig { config, layers, .. } = &process;
    match &args.subcommand {
        ConfigSubcommand::Check { roles, connect } => {
            let roles = if roles.is_empty() { Role::ALL } else { roles.as_slice() };
            process.validate(roles).await?;

            let set_count = layers.explicit_values().count();
            let mut message =
                format!("the configuration is valid; it sets {}", format_count(set_count, "key"));
            if *connect && roles != [Role::Agent] {
                let (connected, lfs) = check_connectivity(&process, roles).await?;
                let mut results = vec![message, connected];
                results.extend(stores::check_writable(config, roles, lfs).await?);
                message = results.join("; ");
            }
            output::print_message(global.output, &message)?;
        }
        ConfigSubcommand::Show { origin } => show(global, layers, *origin)?,
    }
    Ok(Exit::Done)
}

fn show(global: &GlobalArgs, layers: &ConfigLayers, origins: bool) -> anyhow::Result<()> {
    let entries = layers.display_values();
    let json: serde_json::Map<_, _> = entries
        .iter()
        .map(|DisplayedValue { key, value, origin }| {
            let value = if origins {
                serde_json::json!({ "value": value, "origin": origin.to_string() })
            } else {
                serde_json::json!(value)
            };
            (key.clone(), value)
        })
        .collect();
    output::print_value(global.output, &json, || {
        let lines = entries.iter().map(|DisplayedValue { key, value, origin }| {
            let line = format!("{key} = {value}");
            if origins { format!("{line:<50} # {origin}") } else { line }
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}

/// Placeholder fleet ID for Redis key names, so that no fleet reads the test key.
const PLACEHOLDER_FLEET_ID: &str = "check";

/// Connects to the database and Redis, and describes their status. Also returns whether the fleet
/// needs the store at `lfs.url`.
async fn check_connectivity(
    process: &ProcessConfig,
    roles: &[Role],
) -> anyhow::Result<(String, ExternalLfs)> {
    let mut lfs = ExternalLfs::Needed;
    let config = &process.config;
    let mut results = Vec::new();
    if config.database.url.is_empty() {
        results.push("no database is configured");
    } else {
        let db = database::open_ready(&config.database.url).await?;
        results.push("the database is reachable and its schema is up to date");
        // The default path depends on a component's --credentials, which this command lacks.
        if process.layers.parsed().recovery.key_file.is_some()
            && roles.iter().any(|role| matches!(role, Role::Controller | Role::Worker))
        {
            recovery_key::check(&db, config).await?;
            results.push("recovery.key_file contains the fleet's key");
        }
        lfs = stores::check_lfs_choice(&db, config, roles).await?;
        db.close().await;
    }

    let rng = Arc::new(Rng::new(random::seed()?));
    if let Some(redis) = dependencies::redis_transport(config, PLACEHOLDER_FLEET_ID, &rng)? {
        redis.check_writable().await.map_err(|problem| {
            CliError::new(Exit::Unreachable, format!("Redis: {problem}")).hint(
                "check redis.url; components start without Redis, but repairs begin slightly later",
            )
        })?;
        results.push("Redis accepts writes");
    }
    Ok((results.join("; "), lfs))
}
