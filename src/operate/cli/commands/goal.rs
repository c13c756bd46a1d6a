//! `trued goal`: its subcommands and their dispatch.

mod check;
mod control;
mod evaluate;
pub(super) mod files;
mod fixtures;
mod inspect;
mod new;
mod show;
mod undo;

use crate::args::{ChangeArgs, GlobalArgs};
use crate::failure::Exit;
use crate::help::examples;
use clap::{Args, Subcommand};
use new::NewGoalArgs;
use std::path::PathBuf;
use std::time::Duration;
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
    /// Run a goal's query with its current parameters and show the rows. Read-only. Exit code 3 if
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
    #[command(after_help = examples(&[
        "trued goal approve replicas-suffice --reason 'rack lost in a fire'",
        "trued goal approve scratch-expires --confirm 412 --reason 'end of term'",
    ]))]
    Approve {
        /// Goal whose circuit breakers have tripped, or whose budget is used up.
        #[arg(required_unless_present = "breaker")]
        name: Option<String>,
        /// Approve a circuit breaker by name, such as `offline` or `rack:r1`. `trued status` lists
        /// the tripped ones.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["name", "confirm"])]
        breaker: Option<String>,
        /// Number of findings over the goal's budget that may be repaired. Requires an admin.
        #[arg(long, value_name = "N")]
        confirm: Option<u64>,
        #[command(flatten)]
        change: ChangeArgs,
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
    /// Restore the replication factors that a goal lowered and the repositories that it removed.
    ///
    /// Covers all revisions. Stop or remove the goal first. Exits with 1 if a repair cannot be
    /// reversed, and names it. If the command is interrupted, run it again.
    #[command(after_help = examples(&["trued goal undo tmp-expires --since 2h --dry-run"]))]
    Undo(undo::UndoArgs),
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
        GoalSubcommand::Approve { name, breaker, confirm, change } => {
            control::approve(global, name, breaker, confirm, change).await
        }
        GoalSubcommand::Evaluate { names, timeout } => {
            evaluate::evaluate(global, &names, timeout).await
        }
        GoalSubcommand::Explain { name } => inspect::explain(global, &name).await,
        GoalSubcommand::History { name, limit } => inspect::history(global, &name, limit).await,
        GoalSubcommand::Test { goals, postgres } => {
            fixtures::run(global, &goals, postgres.as_deref()).await
        }
        GoalSubcommand::Undo(args) => undo::run(global, args).await,
    }
}
