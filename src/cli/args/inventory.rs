//! Subcommands and flags of `trued inventory`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Arguments of `trued inventory`.
#[derive(Debug, Args)]
pub struct InventoryCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: InventorySubcommand,
}

/// Subcommands of `trued inventory`.
#[derive(Debug, Subcommand)]
pub enum InventorySubcommand {
    /// Compare disks with the database and list every difference. Read-only. Exit code 3 if there
    /// are differences.
    Verify {
        /// Database and fileservers to use.
        #[command(flatten)]
        sources: InventoryArgs,
    },
    /// Rebuild missing database rows from the replicas on disk. Keeps existing rows and does not
    /// modify disks.
    Import {
        /// Database and fileservers to use.
        #[command(flatten)]
        sources: InventoryArgs,
        /// Agent credentials file from which an empty database takes the fleet's checksum key.
        #[arg(long, value_name = "FILE")]
        key_from: Option<PathBuf>,
        /// Show the rows that would be created without creating them.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Selects the database, the agents to query and the controller credentials to query them with.
#[derive(Debug, Args)]
pub struct InventoryArgs {
    /// The controller's credentials file. Defaults to the one in the --data directory.
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Database URL. Defaults to the configured database, or the one in the --data directory.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Fileserver name, or NAME=RACK@URL if it is not in the database. May be repeated. Defaults to
    /// all fileservers in the database.
    #[arg(long = "fileserver", value_name = "NAME")]
    pub fileservers: Vec<String>,
}
