//! `trued health`: mutes and unmutes health codes and unmet goals.

use crate::args::{ChangeArgs, EndArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use trued_api_types::{
    ChangeRequest, ChangeResponse, MuteHealthCode, MuteRequest, UnmuteHealthCode,
};
use trued_model::Millis;

#[derive(Debug, Args)]
pub struct HealthCommand {
    #[command(subcommand)]
    pub subcommand: HealthSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum HealthSubcommand {
    /// Mute a health code or an unmet goal for a limited time. `trued status` shows it as muted.
    /// Last-replica alerts cannot be muted.
    #[command(after_help = examples(&[
        "trued health mute FILESERVER_DOWN --for 2h --reason 'disk swap on fs-07'",
        "trued health mute GOAL_UNMET:repositories-are-small --for 7d --reason 'to be split'",
    ]))]
    Mute {
        /// Health code, such as `FILESERVER_DOWN`. `trued status` shows the active codes, and
        /// docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the warning that goal NAME
        /// is unmet.
        code: String,
        #[command(flatten)]
        end: EndArgs,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Unmute a health code or a goal's warning.
    #[command(after_help = examples(&[
        "trued health unmute FILESERVER_DOWN --reason 'fs-07 is back'",
    ]))]
    Unmute {
        /// Health code, or `GOAL_UNMET:NAME`.
        code: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: HealthCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.subcommand {
        HealthSubcommand::Mute { code, end, reason, dry_run } => {
            let for_ms = end.length.map(Millis::from);
            let request = MuteRequest { until: end.until, for_ms, reason, dry_run };
            client.call_with(MuteHealthCode::new(&code), &request).await?
        }
        HealthSubcommand::Unmute { code, change } => {
            let request = ChangeRequest { reason: change.reason, dry_run: change.dry_run };
            client.call_with(UnmuteHealthCode::new(&code), &request).await?
        }
    };
    output::print_change(global.output, &changed)
}
