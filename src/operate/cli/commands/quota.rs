//! `trued quota`: lists quotas and overrides them for a limited time.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, ListQuotas, QuotaList, SetQuota, SetQuotaRequest, UnsetQuota, UnsetQuotaRequest,
};
use trued_model::settings::value;
use trued_model::traffic::{Dimension, QuotaShares};

#[derive(Debug, Args)]
pub struct QuotaCommand {
    #[command(subcommand)]
    pub subcommand: QuotaSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum QuotaSubcommand {
    /// List the default quotas and the current overrides.
    #[command(after_help = examples(&["trued quota list"]))]
    List,
    /// Override the quota of a repository, user or address for a limited time.
    ///
    /// A quota is a share of each fileserver's CPU, memory and bandwidth. Fetches over quota wait
    /// for other fetches, but still use idle capacity, so a quota does not block a client. Agents
    /// apply the change within seconds.
    #[command(after_help = examples(&[
        "trued quota set user ci 5 --for 2h --reason 'runaway pipeline'",
        "trued quota set repository team/site 100 --for 1d --reason 'release day'",
    ]))]
    Set {
        #[command(flatten)]
        account: AccountArgs,
        /// Share in percent. 0 allows only idle capacity, and 100 removes the quota.
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        percent: u8,
        /// Duration, such as 2h. At most 30d.
        #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
        length: Duration,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove an override before it expires.
    #[command(after_help = examples(&["trued quota unset user ci --reason 'pipeline fixed'"]))]
    Unset {
        #[command(flatten)]
        account: AccountArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Selects a repository, user or address.
#[derive(Debug, Args)]
pub struct AccountArgs {
    /// Kind of NAME: repository, user or address.
    #[arg(value_name = "KIND")]
    pub dimension: Dimension,
    /// The repository, user or IP address. The user anonymous stands for all clients without
    /// credentials, and an IPv6 address for its /64 network.
    pub name: String,
}

pub async fn run(global: &GlobalArgs, args: QuotaCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.subcommand {
        QuotaSubcommand::List => {
            let list = client.call(ListQuotas).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        QuotaSubcommand::Set { account, percent, length, reason, dry_run } => {
            let AccountArgs { dimension, name } = account;
            let request = SetQuotaRequest {
                dimension,
                name,
                percent,
                for_ms: length.into(),
                reason,
                dry_run,
            };
            client.call_with(SetQuota, &request).await?
        }
        QuotaSubcommand::Unset { account, change: ChangeArgs { reason, dry_run } } => {
            let AccountArgs { dimension, name } = account;
            let request = UnsetQuotaRequest { dimension, name, reason, dry_run };
            client.call_with(UnsetQuota, &request).await?
        }
    };
    output::print_change(global.output, &changed)
}

fn format_list(list: &QuotaList) -> String {
    let QuotaShares { user, address, anonymous, repository } = list.defaults;
    let rows = list.overrides.iter().map(|entry| {
        vec![
            entry.dimension.to_string(),
            entry.name.clone(),
            format!("{}%", entry.percent),
            output::format_deadline(entry.expires_at, list.now),
            entry.set_by.clone(),
            entry.reason.clone(),
        ]
    });
    let overrides = if list.overrides.is_empty() {
        "no overrides".to_owned()
    } else {
        output::table(&["KIND", "NAME", "QUOTA", "EXPIRES", "SET BY", "REASON"], rows)
    };
    format!(
        "default shares of each fileserver: user {user}%, address {address}%, repository \
         {repository}%, all anonymous clients {anonymous}%\n\n{overrides}"
    )
}
