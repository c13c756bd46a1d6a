//! `trued limits`: shows effective limits and their sources, and overrides them at run time.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_duration};
use clap::{Args, Subcommand};
use trued_api_types::{LimitDetails, ListLimits, SetLimit, SetLimitRequest};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::clock;

#[derive(Debug, Args)]
#[command(after_help = examples(&["trued limits"]))]
pub struct LimitsCommand {
    /// Defaults to showing the limits.
    #[command(subcommand)]
    pub subcommand: Option<LimitSubcommand>,
}

#[derive(Debug, Subcommand)]
pub enum LimitSubcommand {
    /// Show every limit and its source: a repair file, the configuration or a run-time override.
    #[command(after_help = examples(&["trued limits show"]))]
    Show,
    /// Override a limit at run time. It applies within seconds and lasts until it is unset.
    #[command(after_help = examples(&[
        "trued limits set re-replicate.per_fileserver 8 --reason 'slow disks'",
    ]))]
    Set {
        /// `REPAIR.KEY` as written in the repair file, or `fleet.in_flight`.
        name: String,
        /// A number. A limit in bytes also accepts a size such as 20MiB.
        value: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove an override and restore the value from the file.
    #[command(after_help = examples(&[
        "trued limits unset re-replicate.per_fileserver --reason 'disks replaced'",
    ]))]
    Unset {
        /// `REPAIR.KEY`, or `fleet.in_flight`.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: LimitsCommand) -> anyhow::Result<Exit> {
    match args.subcommand.unwrap_or(LimitSubcommand::Show) {
        LimitSubcommand::Show => show(global).await,
        LimitSubcommand::Set { name, value, change } => {
            set(global, &name, Some(value), change).await
        }
        LimitSubcommand::Unset { name, change } => set(global, &name, None, change).await,
    }
}

/// Overrides a limit, or removes its override if `value` is `None`.
async fn set(
    global: &GlobalArgs,
    name: &str,
    value: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change
        .reason
        .ok_or_else(|| CliError::missing_reason("changing a limit requires --reason"))?;
    let request = SetLimitRequest { value, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(SetLimit::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

async fn show(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListLimits).await?;
    let now = clock::now();
    output::print_value(global.output, &list, || {
        let columns = ["LIMIT", "VALUE", "OWNER", "CONFIGURED", "ALLOWED", "OVERRIDE"];
        output::table(&columns, list.limits.iter().map(|row| table_row(row, now)))
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &LimitDetails, now: Timestamp) -> Vec<String> {
    let actor = row.actor.as_deref().unwrap_or_default();
    let reason = row.reason.as_deref().unwrap_or_default();
    let override_note = row.at.map_or(String::new(), |at| {
        format!("{} ago by {actor}: {reason}", format_duration(now.since(at)))
    });
    vec![
        row.name.clone(),
        format_value(row, row.value),
        row.owner.to_string(),
        format_value(row, row.configured),
        row.allowed.clone(),
        override_note,
    ]
}

/// Formats a limit, using size units for bytes.
fn format_value(row: &LimitDetails, value: i64) -> String {
    match value {
        0 => "no limit".to_owned(),
        bytes if row.name.contains(".bytes_") => {
            output::format_rounded_size(ByteSize::from_i64(bytes))
        }
        number => number.to_string(),
    }
}
