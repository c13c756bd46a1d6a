//! `trued policy`: its subcommands and their dispatch.

mod repairs;
mod revisions;
mod values;

use super::apply::{self, ApplyArgs};
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use clap::{Args, Subcommand};
use trued_api_types::{ApplyRequest, ChangeSource};

#[derive(Debug, Args)]
pub struct PolicyCommand {
    #[command(subcommand)]
    pub subcommand: PolicySubcommand,
}

#[derive(Debug, Subcommand)]
pub enum PolicySubcommand {
    /// Show the values in force and their sources: goals, limits, factors and routing rules.
    #[command(after_help = examples(&["trued policy show", "trued policy show limits.resync"]))]
    Show {
        /// Show only the keys that start with this.
        prefix: Option<String>,
    },
    /// Set or unset values in a new revision, without asking.
    ///
    /// The values go into policy.toml, and applying a directory without them reverts them. For your
    /// own goal or repair, edit its file. For a temporary change, see `trued exception`.
    #[command(after_help = examples(&[
        "trued policy set goals.backups-verified.param.age=7d --reason 'weekly trial restores'",
        "trued policy set replication.default=4 --unset limits.resync.in_flight",
        "trued policy set --file routing.rules=routes.txt",
    ]))]
    Set {
        #[command(flatten)]
        given: values::ValueArgs,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// Apply your files of an earlier revision as a new revision. This restores files, not data:
    /// see `trued goal undo`.
    #[command(after_help = examples(&["trued policy rollback 7 --reason 'moves too much'"]))]
    Rollback {
        /// Revision number. Defaults to the one before the active revision.
        #[arg(value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        number: Option<i64>,
        /// Neither ask nor wait for a simulation. The checks on the live database stay. Requires
        /// an admin.
        #[arg(long)]
        emergency: bool,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// List the repairs in force with their effective limits, or show one.
    #[command(after_help = examples(&["trued policy repairs", "trued policy repairs resync"]))]
    Repairs {
        /// Repair to show.
        name: Option<String>,
    },
    /// List revisions, newest first, or show what one changed.
    #[command(after_help = examples(&["trued policy revisions", "trued policy revisions 7"]))]
    Revisions {
        /// Revision to show.
        #[arg(value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        number: Option<i64>,
        /// Maximum number of revisions.
        #[arg(long, default_value_t = 20, value_name = "N")]
        limit: usize,
    },
    /// Write your goals, repairs and policy.toml from the active revision to a directory. Never
    /// overwrites a file.
    #[command(after_help = examples(&[
        "trued policy export ./fleet",
        "trued policy export ./fleet racks-differ",
    ]))]
    Export(revisions::ExportArgs),
}

pub async fn run(global: &GlobalArgs, args: PolicyCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        PolicySubcommand::Show { prefix } => {
            values::show(global, &prefix.unwrap_or_default()).await
        }
        PolicySubcommand::Set { given, args } => values::set(global, given, args).await,
        PolicySubcommand::Rollback { number, emergency, args } => {
            rollback(global, number, emergency, args).await
        }
        PolicySubcommand::Revisions { number: Some(number), .. } => {
            revisions::show(global, number).await
        }
        PolicySubcommand::Revisions { number: None, limit } => revisions::list(global, limit).await,
        PolicySubcommand::Repairs { name: Some(name) } => repairs::show(global, &name).await,
        PolicySubcommand::Repairs { name: None } => repairs::list(global).await,
        PolicySubcommand::Export(args) => revisions::export(global, &args).await,
    }
}

async fn rollback(
    global: &GlobalArgs,
    number: Option<i64>,
    emergency: bool,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let active = apply::active_number(&ApiClient::new(global)?).await?;
    let number = number.unwrap_or(active - 1);
    if number < 1 {
        return Err(CliError::new(Exit::Failed, "there is no earlier revision").into());
    }
    let reason = format!("roll back to revision {number}");
    let request = ApplyRequest::new(ChangeSource::Revision(number), active, reason);
    apply::submit(global, ApplyRequest { emergency, ..request }, args).await
}
