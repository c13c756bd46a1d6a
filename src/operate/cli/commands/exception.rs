//! `trued exception`: lists, adds and ends temporary departures from the policy.

use crate::args::{ChangeArgs, EndArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_api_types::{
    AddException, AddExceptionRequest, EndException, EndExceptionRequest, ExceptionList,
    ListExceptions,
};
use trued_model::Millis;
use trued_model::debug_rule::{DebugAction, DebugRuleDefinition, ReadKind};
use trued_model::exception::Effect;
use trued_model::settings::value;
use trued_model::traffic::{Dimension, QuotaShares};

#[derive(Debug, Args)]
pub struct ExceptionCommand {
    #[command(subcommand)]
    subcommand: ExceptionSubcommand,
}

#[derive(Debug, Subcommand)]
enum ExceptionSubcommand {
    /// List the exceptions in force.
    #[command(after_help = examples(&["trued exception list"]))]
    List,
    /// Stop a goal from starting repairs, at once. Evaluation continues.
    ///
    /// Without --for or --until, or if the goal deletes, the pause lasts until it is ended. Only an
    /// admin can pause healing or backups for more than a day. Running attempts finish unless you
    /// use `trued backlog cancel`.
    #[command(after_help = examples(&[
        "trued exception pause replicas-match --for 2h --reason 'network maintenance'",
        "trued exception pause removals-finish --reason 'legal hold'",
    ]))]
    Pause {
        /// Goal name.
        goal: String,
        #[command(flatten)]
        terms: TermsArgs,
    },
    /// Mute a health code or an unmet goal. Last-replica alerts cannot be muted.
    #[command(after_help = examples(&[
        "trued exception mute FILESERVER_DOWN --for 2h --reason 'disk swap on fs-07'",
        "trued exception mute GOAL_UNMET:repositories-are-small --for 7d --reason known",
    ]))]
    Mute {
        /// Health code, such as `FILESERVER_DOWN`. `trued status` shows the active codes, and
        /// docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the warning that goal NAME
        /// is unmet.
        #[arg(requires = "end")]
        code: String,
        #[command(flatten)]
        terms: TermsArgs,
    },
    /// Change the traffic quota of a repository, user or address, for at most 30 days.
    ///
    /// A quota is a share of each fileserver's CPU, memory and bandwidth. Fetches over quota wait
    /// for other fetches, but still use idle capacity, so a quota does not block a client. Agents
    /// apply the change within seconds.
    #[command(after_help = examples(&[
        "trued exception quota user ci 5 --for 2h --reason 'runaway pipeline'",
        "trued exception quota repository team/site 100 --for 1d --reason release",
    ]))]
    Quota {
        /// Kind of NAME: repository, user or address.
        #[arg(value_name = "KIND", requires = "end")]
        dimension: Dimension,
        /// The repository, user or IP address. The user anonymous stands for all clients without
        /// credentials, and an IPv6 address for its /64 network.
        name: String,
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100), help = percent_help())]
        percent: u8,
        #[command(flatten)]
        terms: TermsArgs,
    },
    /// Log, delay or fail a share of reads, for at most an hour. Requires an admin.
    ///
    /// A read must match all conditions given. Routers apply the rule within seconds. Injected
    /// delays and failures do not count against a fileserver or replica. Pushes are not affected.
    #[command(after_help = examples(&[
        "trued exception debug log 100 --user ci --for 10m --reason 'slow clones'",
        "trued exception debug fail 5 --fileserver fs-2 --for 5m --reason drill",
    ]))]
    Debug {
        #[command(flatten)]
        rule: DebugRuleArgs,
        #[command(flatten)]
        terms: TermsArgs,
    },
    /// Change a limit on repairs during an incident. `trued policy set` makes a lasting change.
    ///
    /// The limit of a repair that deletes can only be lowered. Lowering a limit on healing or
    /// backups counts as pausing them.
    #[command(after_help = examples(&[
        "trued exception limit re-replicate.per_fileserver 8 --for 4h --reason slow",
    ]))]
    Limit {
        /// `REPAIR.KEY` as `trued policy repairs` lists it, or `fleet.in_flight`.
        #[arg(requires = "end")]
        name: String,
        /// A number. A limit in bytes also accepts a size such as 20MiB.
        value: String,
        #[command(flatten)]
        terms: TermsArgs,
    },
    /// End an exception: resume a goal, unmute a code, or restore a quota or limit.
    #[command(after_help = examples(&[
        "trued exception end replicas-match --reason 'maintenance finished'",
        "trued exception end 7",
    ]))]
    End {
        /// The exception's ID, goal, health code or limit, or a quota's account such as user:ci.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// The flags of every new exception.
#[derive(Debug, Args)]
struct TermsArgs {
    #[command(flatten)]
    end: EndArgs,
    /// Reason to show with the exception and record in the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Show the change without applying it.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct DebugRuleArgs {
    /// What routers do with the selected reads: log, delay or fail.
    #[arg(requires = "end")]
    action: DebugAction,
    /// Share of the matching reads to select, in percent.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    percent: u8,
    /// Length of the delay, such as 500ms. At most 1m.
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    delay: Option<Duration>,
    /// Match only reads of this repository.
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
    /// Match only reads by this user. The user anonymous is all clients without credentials.
    #[arg(long, value_name = "USER")]
    user: Option<String>,
    /// Match only requests to this fileserver. A failed read continues on another replica.
    #[arg(long, value_name = "NAME")]
    fileserver: Option<String>,
    /// Match only reads of this kind: list, fetch, archive or content.
    #[arg(long, value_name = "KIND")]
    kind: Option<ReadKind>,
}

fn percent_help() -> String {
    let QuotaShares { user, address, anonymous, repository } = QuotaShares::DEFAULT;
    format!(
        "Share in percent. 0 allows only idle capacity, and 100 removes the quota. The defaults \
         are: user {user}, address {address}, repository {repository}, anonymous {anonymous}"
    )
}

pub async fn run(global: &GlobalArgs, args: ExceptionCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let (effect, terms) = match args.subcommand {
        ExceptionSubcommand::List => {
            let list = client.call(ListExceptions).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        ExceptionSubcommand::End { name, change: ChangeArgs { reason, dry_run } } => {
            let request = EndExceptionRequest { name, reason, dry_run };
            let changed = client.call_with(EndException, &request).await?;
            return output::print_change(global.output, &changed);
        }
        ExceptionSubcommand::Pause { goal, terms } => (Effect::Pause { goal }, terms),
        ExceptionSubcommand::Mute { code, terms } => (Effect::Mute { code }, terms),
        ExceptionSubcommand::Limit { name, value, terms } => (Effect::Limit { name, value }, terms),
        ExceptionSubcommand::Quota { dimension, name, percent, terms } => {
            (Effect::Quota { dimension, name, percent }, terms)
        }
        ExceptionSubcommand::Debug { rule, terms } => {
            let rule = DebugRuleDefinition {
                action: rule.action,
                delay_ms: rule.delay.map(Millis::from),
                percent: rule.percent,
                repository: rule.repository,
                user: rule.user,
                fileserver: rule.fileserver,
                kind: rule.kind,
            };
            (Effect::Debug { rule }, terms)
        }
    };

    let TermsArgs { end, reason, dry_run } = terms;
    let for_ms = end.length.map(Millis::from);
    let request = AddExceptionRequest { effect, until: end.until, for_ms, reason, dry_run };
    let changed = client.call_with(AddException, &request).await?;
    let exit = output::print_change(global.output, &changed)?;
    if changed.changed
        && let Effect::Pause { goal } = &request.effect
    {
        eprintln!("`{}` ends the pause", command(global, &format!("exception end {goal}")));
    }
    Ok(exit)
}

fn format_list(list: &ExceptionList) -> String {
    if list.exceptions.is_empty() {
        return "no exceptions".to_owned();
    }
    let rows = list.exceptions.iter().map(|exception| {
        let expiry = exception.until.map(|until| output::format_deadline(until, list.now));
        vec![
            exception.id.to_string(),
            exception.effect.to_string(),
            expiry.unwrap_or_else(|| "never".to_owned()),
            exception.author.clone(),
            exception.reason.clone(),
        ]
    });
    output::table(&["ID", "EFFECT", "EXPIRES", "AUTHOR", "REASON"], rows)
}
