//! `trued goal`: its subcommands and their dispatch.

mod approve;
mod check;
mod edit;
mod evaluate;
mod fixtures;
mod inspect;
mod new;
mod show;
mod undo;

use super::apply::{ApplyArgs, plan_and_apply};
use crate::args::{ChangeArgs, GlobalArgs};
use crate::failure::Exit;
use crate::help::examples;
use clap::{Args, Subcommand};
use new::NewGoalArgs;
use trued_api_types::ChangeSource;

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
    /// Show a goal in force: its state and query, its evaluations or its query plan.
    #[command(after_help = examples(&[
        "trued goal show replicas-match",
        "trued goal show replicas-match --history --limit 50",
    ]))]
    Show(show::ShowArgs),
    /// Check goal and repair files, or run their fixtures. Exit code 1 if one fails.
    ///
    /// Checks the syntax, columns, query plan and lint rules of goals on the fleet's database.
    /// Repair files and --fixtures need no fleet. Defaults to the built-in files and those in the
    /// data directory, else in `./goals` and `./repairs`.
    #[command(after_help = examples(&[
        "trued goal check goals/racks-differ.sql repairs/resync.toml",
        "trued goal check --fixtures racks-differ",
    ]))]
    Check(check::CheckArgs),
    /// Create a goal file and fixture from a template.
    #[command(after_help = examples(&["trued goal new repositories-are-small"]))]
    New {
        /// Goal name: a statement that is true in a healthy fleet, such as disks-have-room.
        name: String,
        #[command(flatten)]
        template: NewGoalArgs,
    },
    /// Open a goal, built in or not, in `$VISUAL` or `$EDITOR`, then show the plan and apply it.
    ///
    /// If the change is not applied, the command keeps the edited file and prints its path.
    #[command(after_help = examples(&["trued goal edit disks-balance"]))]
    Edit {
        /// The goal.
        name: String,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// Remove one of your goals in a new revision. A built-in goal of that name returns.
    ///
    /// Applying a directory that still has the file brings the goal back. What its repairs have
    /// done stays: see `trued goal undo`.
    #[command(after_help = examples(&["trued goal remove archive-on-hdd --yes"]))]
    Remove {
        /// The goal.
        name: String,
        #[command(flatten)]
        args: ApplyArgs,
    },
    /// Let a goal proceed although a safeguard holds it.
    ///
    /// Releases its circuit breakers until their cause is resolved. For a goal without data
    /// (`GOAL_NO_DATA`), accepts that state from now on. With --confirm, releases the findings that
    /// exceed the goal's budget instead.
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
    /// Evaluate goals now and wait for the result. Exit code 3 if one is unmet.
    #[command(after_help = examples(&[
        "trued goal evaluate",
        "trued goal evaluate --dry-run replicas-match --limit 10",
    ]))]
    Evaluate(evaluate::EvaluateArgs),
    /// Restore the replication factors that a goal changed and the repositories that it removed.
    ///
    /// Covers all revisions. Stop or remove the goal first. Exits with 1 if a repair cannot be
    /// reversed, and names it. If the command is interrupted, run it again.
    #[command(after_help = examples(&["trued goal undo tmp-expires --since 2h --dry-run"]))]
    Undo(undo::UndoArgs),
}

pub async fn run(global: &GlobalArgs, args: GoalCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        GoalSubcommand::List { all } => show::list(global, all).await,
        GoalSubcommand::Show(args) => show::run(global, &args).await,
        GoalSubcommand::Check(args) => check::run(global, args).await,
        GoalSubcommand::New { name, template } => new::run(global, &name, &template).await,
        GoalSubcommand::Edit { name, args } => edit::run(global, &name, args).await,
        GoalSubcommand::Remove { name, args } => {
            let reason = format!("remove {name}");
            plan_and_apply(global, ChangeSource::Remove(name), reason, args).await
        }
        GoalSubcommand::Approve { name, breaker, confirm, change } => {
            approve::run(global, name, breaker, confirm, change).await
        }
        GoalSubcommand::Evaluate(args) => evaluate::run(global, &args).await,
        GoalSubcommand::Undo(args) => undo::run(global, args).await,
    }
}
