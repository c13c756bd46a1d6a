//! `trued goal`: its subcommands and their dispatch.

mod apply;
mod check;
mod control;
mod evaluate;
pub(super) mod files;
mod fixtures;
mod inspect;
mod new;
pub(super) mod revisions;
mod show;

use crate::args::{ChangeArgs, EndArgs, GlobalArgs};
use crate::failure::Exit;
use crate::help::examples;
use apply::ApplyArgs;
use clap::{Args, Subcommand};
use control::GoalOverrideArgs;
use new::NewGoalArgs;
use std::path::PathBuf;
use std::time::Duration;
use trued_api_types::PauseGoalRequest;
use trued_model::Millis;
use trued_model::settings::value;

#[derive(Debug, Args)]
pub struct GoalCommand {
    #[command(subcommand)]
    pub subcommand: GoalSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum GoalSubcommand {
    /// List goals: your own, then the built-in ones with parameters, then engine internals.
    #[command(after_help = examples(&["trued goal list", "trued goal list --all"]))]
    List {
        /// Also list the engine internals that are met.
        #[arg(long)]
        all: bool,
    },
    /// Show a goal and its active query.
    #[command(after_help = examples(&["trued goal show replicas-match"]))]
    Show {
        /// Goal name.
        name: String,
    },
    /// Check syntax, columns, query plan and lint rules of goal files on the real database engine.
    /// Defaults to the goals in the data directory, else in `./goals`, and the built-in goals.
    /// Exit code 1 if a file is invalid.
    #[command(after_help = examples(&["trued goal check goals/racks-differ.sql"]))]
    Check {
        /// Goal names or files.
        #[arg(value_name = "NAME|FILE")]
        files: Vec<PathBuf>,
        /// List the lint rules instead, with ID, rationale and fix.
        #[arg(long)]
        lint_rules: bool,
        /// Check directly on this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
    },
    /// Create a goal file and fixture from a template.
    #[command(after_help = examples(&["trued goal new repositories-are-small"]))]
    New {
        /// Goal name: a statement that is true in a healthy fleet, such as disks-have-room.
        name: String,
        #[command(flatten)]
        template: NewGoalArgs,
    },
    /// Run a goal's query with its current overrides and show the rows. Read-only. Exit code 3 if
    /// it returns rows.
    #[command(after_help = examples(&["trued goal run replicas-match --limit 10"]))]
    Run {
        /// Goal name.
        name: String,
        /// Maximum number of rows.
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
    },
    /// Approve a tripped circuit breaker, so that repairs run until its cause is resolved. For a
    /// goal without data (`GOAL_NO_DATA`), accept that state from now on. With --confirm, approve
    /// the findings that exceed the goal's budget instead.
    ///
    /// Without a name or --breaker, apply the change that `trued up` has left pending.
    #[command(after_help = examples(&[
        "trued goal approve replicas-suffice --reason 'rack lost in a fire'",
        "trued goal approve scratch-expires --confirm 412 --reason 'end of term'",
        "trued goal approve",
    ]))]
    Approve {
        /// Goal whose circuit breakers have tripped, or whose budget is used up.
        name: Option<String>,
        /// Approve a circuit breaker by name, such as `offline` or `rack:r1`. `trued status` lists
        /// the tripped ones.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["name", "confirm"])]
        breaker: Option<String>,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// Evaluate goals now and wait for the result. Defaults to all goals.
    #[command(after_help = examples(&["trued goal evaluate replicas-match"]))]
    Evaluate {
        /// Goal names.
        names: Vec<String>,
        /// Stop waiting after this time, with exit code 6.
        #[arg(long, default_value = "60s", value_parser = value::duration, value_name = "DURATION")]
        timeout: Duration,
    },
    /// Make the goals and repairs in a directory the active revision, on top of the built-ins.
    /// Shows the plan and asks first. Your goals that are not in the directory are removed.
    #[command(after_help = examples(&[
        "trued goal apply ./fleet --reason 'archive on hard disks'",
        "trued goal apply ./fleet --confirm 412 --reason 'expire scratch repositories'",
        "trued goal apply --builtin --yes",
    ]))]
    Apply {
        /// Directory that contains `goals` and `repairs`.
        #[arg(value_name = "DIR", required_unless_present = "builtin")]
        directory: Option<PathBuf>,
        /// Use only the built-in goals and repairs.
        #[arg(long, conflicts_with = "directory")]
        builtin: bool,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// Apply your files of an earlier revision as a new revision. This restores files, not data:
    /// see `trued goal undo`.
    #[command(after_help = examples(&["trued goal rollback 7 --reason 'moves too much'"]))]
    Rollback {
        /// Revision number. Defaults to the one before the active revision.
        #[arg(value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        number: Option<i64>,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// List revisions, newest first, or show what one changed.
    #[command(after_help = examples(&["trued goal revisions", "trued goal revisions 7"]))]
    Revisions {
        /// Revision to show.
        #[arg(value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        number: Option<i64>,
        /// Maximum number of revisions.
        #[arg(long, default_value_t = 20, value_name = "N")]
        limit: usize,
    },
    /// Write your goals and repairs from the active revision to a directory. Never overwrites a
    /// file.
    #[command(after_help = examples(&[
        "trued goal export ./fleet",
        "trued goal export ./fleet racks-differ",
    ]))]
    Export(revisions::ExportArgs),
    /// Show the query plan of an active goal.
    #[command(after_help = examples(&["trued goal explain racks-differ"]))]
    Explain {
        /// Goal name.
        name: String,
    },
    /// Show a goal's evaluations, newest first, with time, duration, counts and error.
    #[command(after_help = examples(&["trued goal history replicas-match --limit 50"]))]
    History {
        /// Goal name.
        name: String,
        /// Maximum number of evaluations.
        #[arg(long, default_value_t = 20, value_name = "N")]
        limit: usize,
    },
    /// Run goal fixtures (tests/NAME.toml next to the goal files) on a scratch database. Defaults
    /// to the same goals as `check`. Exit code 1 if a case fails.
    #[command(after_help = examples(&["trued goal test racks-differ"]))]
    Test {
        /// Goal names or files.
        #[arg(value_name = "NAME|FILE")]
        goals: Vec<PathBuf>,
        /// Also run on this PostgreSQL server. The role must be allowed to create databases.
        #[arg(long, env = "TRUED_TEST_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
        postgres: Option<String>,
    },
    /// Pause a goal's repairs for a limited time. Evaluation continues.
    #[command(after_help = examples(&[
        "trued goal pause replicas-match --for 2h --reason 'network maintenance'",
    ]))]
    Pause {
        /// Goal name.
        name: String,
        #[command(flatten)]
        end: EndArgs,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Resume a paused goal.
    #[command(after_help = examples(&[
        "trued goal resume replicas-match --reason 'maintenance finished'",
    ]))]
    Resume {
        /// Goal name.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Override a goal's settings at run time, until they are unset.
    #[command(after_help = examples(&[
        "trued goal set repositories-are-small --param size=2GiB --reason 'normal growth'",
        "trued goal set racks-differ --mode observe --reason 'rack move'",
    ]))]
    Set {
        /// Goal name.
        name: String,
        #[command(flatten)]
        values: GoalOverrideArgs,
        /// Number of subjects that a destructive goal affects after the change. Requires an admin.
        #[arg(long, value_name = "N")]
        confirm: Option<u64>,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Restore the replication factors that a revision lowered and the repositories that it
    /// removed, and list what cannot be reversed. Roll back first.
    #[command(after_help = examples(&["trued goal undo 7 --dry-run"]))]
    Undo {
        /// The revision that was in force when the repairs started.
        revision: i64,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: GoalCommand) -> anyhow::Result<Exit> {
    files::validate_goal_names(&args.subcommand)?;
    match args.subcommand {
        GoalSubcommand::List { all } => show::list(global, all).await,
        GoalSubcommand::Show { name } => show::show(global, &name).await,
        GoalSubcommand::Check { lint_rules: true, .. } => check::list_rules(global),
        GoalSubcommand::Check { files, database_url, .. } => {
            check::run(global, &files, database_url).await
        }
        GoalSubcommand::New { name, template } => new::run(global, &name, &template).await,
        GoalSubcommand::Run { name, limit } => evaluate::run_query(global, &name, limit).await,
        GoalSubcommand::Approve { name: None, breaker: None, args } => {
            apply::approve_pending(global, args).await
        }
        GoalSubcommand::Approve { name, breaker, args } => {
            control::approve(global, name, breaker, args).await
        }
        GoalSubcommand::Evaluate { names, timeout } => {
            evaluate::evaluate(global, &names, timeout).await
        }
        GoalSubcommand::Apply { directory, args, .. } => {
            apply::apply(global, directory.as_deref(), args).await
        }
        GoalSubcommand::Rollback { number, args } => apply::rollback(global, number, args).await,
        GoalSubcommand::Revisions { number: Some(number), .. } => {
            revisions::show(global, number).await
        }
        GoalSubcommand::Revisions { number: None, limit } => revisions::list(global, limit).await,
        GoalSubcommand::Export(args) => revisions::export(global, &args).await,
        GoalSubcommand::Explain { name } => inspect::explain(global, &name).await,
        GoalSubcommand::History { name, limit } => inspect::history(global, &name, limit).await,
        GoalSubcommand::Test { goals, postgres } => {
            fixtures::run(global, &goals, postgres.as_deref()).await
        }
        GoalSubcommand::Pause { name, end, reason, dry_run } => {
            let for_ms = end.length.map(Millis::from);
            let request = PauseGoalRequest { until: end.until, for_ms, reason, dry_run };
            control::pause(global, &name, &request).await
        }
        GoalSubcommand::Resume { name, change } => control::resume(global, &name, change).await,
        GoalSubcommand::Undo { revision, change } => control::undo(global, revision, change).await,
        GoalSubcommand::Set { name, values, confirm, reason, dry_run } => {
            let request = values.into_request(confirm, reason, dry_run)?;
            control::set(global, &name, &request).await
        }
    }
}
