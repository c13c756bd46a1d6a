//! Subcommands and flags of `trued goal`.

use super::{ChangeArgs, validate_duration, validate_schedule};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use trued_model::goal::SubjectKind;

/// Arguments of `trued goal`.
#[derive(Debug, Args)]
pub struct GoalCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: GoalSubcommand,
}

/// Subcommands of `trued goal`.
#[derive(Debug, Subcommand)]
pub enum GoalSubcommand {
    /// List goals.
    List,
    /// Show a goal and its active query, and report if the file on disk differs.
    Show {
        /// Goal name.
        name: String,
    },
    /// Check syntax, columns, query plan and lint rules of goal files on the real database engine.
    /// Defaults to all goals in the directory. Exit code 1 if a file is invalid; the controller
    /// does not load such a file.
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
    New {
        /// Goal name: a statement that is true in a healthy fleet, such as disks-have-room.
        name: String,
        /// Template options.
        #[command(flatten)]
        spec: NewGoalArgs,
    },
    /// Run a goal's query with its current overrides and show the rows. Read-only. Exit code 3 if
    /// it returns rows.
    Run {
        /// Goal name.
        name: String,
        /// Maximum number of rows.
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
    },
    /// Approve a tripped circuit breaker, so that repairs run until its cause is resolved. For a
    /// goal without data (`GOAL_NO_DATA`), accept that state from now on.
    Approve {
        /// Goal whose circuit breakers have tripped.
        #[arg(required_unless_present = "breaker")]
        name: Option<String>,
        /// Approve a circuit breaker by name, such as `offline` or `rack:r1`. `trued status` lists
        /// the tripped ones.
        #[arg(long, value_name = "NAME", conflicts_with = "name")]
        breaker: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Evaluate goals now and wait for the result. Defaults to all goals.
    Evaluate {
        /// Goal names.
        names: Vec<String>,
        /// Stop waiting after this time, with exit code 6.
        #[arg(long, default_value = "60s", value_parser = validate_duration, value_name = "DURATION")]
        timeout: String,
    },
    /// Compare an edited file with the active version on current data. Read-only. Exit code 1 if
    /// the file is invalid.
    Diff {
        /// The edited goal file.
        file: PathBuf,
        /// Maximum number of rows to show per kind of change.
        #[arg(long, default_value_t = 20, value_name = "N")]
        limit: usize,
    },
    /// Show the query plan of an active goal.
    Explain {
        /// Goal name.
        name: String,
    },
    /// Show a goal's evaluations, newest first, with time, duration, counts and error.
    History {
        /// Goal name.
        name: String,
        /// Maximum number of evaluations.
        #[arg(long, default_value_t = 20, value_name = "N")]
        limit: usize,
    },
    /// Run goal fixtures (tests/NAME.toml next to the goal files) on a scratch database. Defaults
    /// to all goals in the directory. Exit code 1 if a case fails.
    Test {
        /// Goal names or files.
        #[arg(value_name = "NAME|FILE")]
        goals: Vec<String>,
        /// Also run on this PostgreSQL server. The role must be allowed to create databases.
        #[arg(long, env = "TRUED_TEST_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
        postgres: Option<String>,
    },
    /// Pause a goal's repairs for a limited time. Evaluation continues.
    #[command(group = clap::ArgGroup::new("end").required(true).args(["until", "length"]))]
    Pause {
        /// Goal name.
        name: String,
        /// End time, such as 2026-03-01T08:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = validate_timestamp, conflicts_with = "length")]
        until: Option<String>,
        /// Duration, such as 2h.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Resume a paused goal.
    Resume {
        /// Goal name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Override a goal's settings at run time, until they are unset.
    Set {
        /// Goal name.
        name: String,
        /// The overrides.
        #[command(flatten)]
        values: GoalOverrideArgs,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Definition of a new goal.
#[derive(Debug, Args)]
pub struct NewGoalArgs {
    /// Subject of each row: repository, replica or fileserver.
    #[arg(long = "subject-kind", default_value = "repository", value_name = "KIND")]
    pub subject: SubjectKind,
    /// Print the files without writing them.
    #[arg(long)]
    pub dry_run: bool,
}

/// Overrides for the settings in a goal's file.
#[derive(Debug, Clone, Default, Args)]
#[group(required = true, multiple = true)]
pub struct GoalOverrideArgs {
    /// Whether to repair findings or only observe them.
    #[arg(long, value_name = "repair|observe")]
    pub mode: Option<String>,
    /// Evaluation schedule, as a cron expression with seconds, in UTC.
    #[arg(long, value_parser = validate_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// Circuit breaker threshold: a count or percentage of findings above which new repairs are
    /// blocked, or none.
    #[arg(long = "breaker-threshold", value_name = "THRESHOLD")]
    pub breaker: Option<String>,
    /// Override a parameter of the goal; may be repeated.
    #[arg(long = "param", value_name = "NAME=VALUE", value_parser = validate_param)]
    pub params: Vec<String>,
    /// Remove an override: mode, schedule, breaker or param.NAME; may be repeated.
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
}

pub(super) fn validate_timestamp(text: &str) -> Result<String, String> {
    chrono::DateTime::parse_from_rfc3339(text)
        .map(|_| text.to_owned())
        .map_err(|_| "expected an RFC 3339 timestamp such as 2026-03-01T08:00:00Z".to_owned())
}

fn validate_param(text: &str) -> Result<String, String> {
    text.split_once('=').map(|_| text.to_owned()).ok_or_else(|| "expected NAME=VALUE".to_owned())
}
