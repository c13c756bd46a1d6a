//! Commands, flags and their help text.
//!
//! A flag has one meaning and one value name in every command, and no command redefines a global
//! flag. For example, `--url` is always the API, and an agent's address is `--agent-url`.

mod backup;
mod blank;
mod debug_rule;
pub mod examples;
mod goal;
mod groups;
mod join;
mod mirror;
mod purge;
mod push_log;
mod quota;
mod resources;
mod route;
mod ssh_key;
mod top;
mod webhook;
mod work;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use trued_config::value;
use trued_model::operator::OperatorRole;
use trued_runtime::telemetry::LogFormat;

use goal::validate_timestamp;

pub use backup::{BackupCommand, BackupSourceArgs, BackupSubcommand, RestoreArgs};
pub use debug_rule::{AddDebugRuleArgs, DebugRuleCommand, DebugRuleSubcommand};
pub use goal::{GoalCommand, GoalOverrideArgs, GoalSubcommand, NewGoalArgs};
pub use join::{InitArgs, JoinArgs, JoinTokenCommand, JoinTokenSubcommand};
pub use mirror::{MirrorCommand, MirrorSettingsArgs, MirrorSubcommand};
pub use purge::{PurgeLfsArgs, PurgeUnreachableArgs};
pub use push_log::{PushLogArgs, PushSelectionArgs, UndoArgs};
pub use quota::{AccountArgs, QuotaCommand, QuotaSubcommand};
pub use resources::{
    AcceptEmptyArgs, ChangeArgs, ComponentCommand, ComponentRoleArg, ComponentSubcommand,
    EvacuateArgs, FileserverCommand, FileserverSubcommand, ImportArgs, LabelArgs, LostArgs,
    OkToStopArgs, QuiesceArgs, RepoCommand, RepoSubcommand,
};
pub use route::{RouteCommand, RouteSubcommand};
pub use ssh_key::{SshKeyCommand, SshKeySubcommand};
pub use top::TopArgs;
pub use webhook::{WebhookCommand, WebhookSubcommand};
pub use work::{
    AttemptSubcommand, AttemptsArgs, BacklogArgs, BacklogSubcommand, FindingFilterArgs,
    FindingSelectionArgs, LimitSubcommand, LimitsCommand, RepairCommand, RepairSubcommand,
    StatusArgs, WatchArgs,
};

/// Self-healing storage for Git.
#[derive(Debug, Parser)]
#[command(name = "trued", version, propagate_version = true, max_term_width = 100)]
pub struct Arguments {
    /// Flags accepted by every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Flags accepted by every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// API URL. Defaults to the URL recorded in the --data directory.
    #[arg(long, global = true, env = "TRUED_URL", value_name = "URL")]
    pub url: Option<String>,
    /// File that contains the API token. Defaults to the value of `TRUED_TOKEN`, if set.
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Data directory of `trued up`.
    #[arg(long, global = true, default_value = "./trued-data", value_name = "DIR")]
    pub data: PathBuf,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table, value_name = "FORMAT")]
    pub output: OutputFormat,
    /// Log level: error, warn, info, debug or trace. Defaults to info for serve, worker, router and
    /// agent, and to warn for other commands.
    #[arg(long, global = true, env = "TRUED_LOG_LEVEL", value_name = "LEVEL")]
    pub log_level: Option<tracing::Level>,
    /// Log format.
    #[arg(long, global = true, value_enum, default_value_t = LogFormatArg::Text, value_name = "FORMAT")]
    pub log_format: LogFormatArg,
    /// Configuration file whose values override /etc/trued/trued.toml.
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable table.
    Table,
    /// Table with every field of the JSON output.
    Wide,
    /// JSON.
    Json,
    /// YAML with the same fields as the JSON output.
    Yaml,
    /// CSV with one row per list item.
    Csv,
}

/// Log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormatArg {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
}

impl From<LogFormatArg> for LogFormat {
    fn from(log: LogFormatArg) -> Self {
        match log {
            LogFormatArg::Text => Self::Text,
            LogFormatArg::Json => Self::Json,
        }
    }
}

/// Top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a whole fleet on this machine: controller, worker, router and agents.
    Up(UpArgs),
    /// Run a controller, with the API and the web UI.
    Serve(ServeArgs),
    /// Run a worker, which executes repairs.
    Worker(WorkerArgs),
    /// Run a router, which serves Git clients over HTTP and SSH.
    Router(RouterArgs),
    /// Run a fileserver agent.
    Agent(AgentArgs),
    /// Create a fleet: its schema, first controller, admin token and join tokens.
    Init(InitArgs),
    /// Create or upgrade the database schema.
    Migrate(MigrateArgs),
    /// Compare the disks with the database, or rebuild the database from them.
    Inventory(InventoryCommand),
    /// Manage controllers, workers and routers, and rotate keys.
    Component(ComponentCommand),
    /// Show the audit log.
    Audit(AuditArgs),
    /// Manage API tokens.
    Token(TokenCommand),
    /// Manage the tokens of Git clients.
    GitToken(GitTokenCommand),
    /// Manage the tokens with which components join the fleet.
    JoinToken(JoinTokenCommand),
    /// Manage the SSH keys of Git clients.
    SshKey(SshKeyCommand),
    /// Unsubscribe a removed webhook from push events.
    Webhook(WebhookCommand),
    /// Create, import, inspect, change and remove repositories.
    Repo(RepoCommand),
    /// Manage read-only mirrors of remote repositories.
    Mirror(MirrorCommand),
    /// List, request and restore backups of repositories.
    Backup(BackupCommand),
    /// Add, inspect, quiesce, evacuate and retire fileservers.
    Fileserver(FileserverCommand),
    /// Write, test, inspect, pause and override goals.
    ///
    /// A goal is removed by deleting its file NAME.sql and its fixture tests/NAME.toml. The goal
    /// and its findings disappear ten minutes later.
    Goal(GoalCommand),
    /// Inspect repairs and their effective limits.
    Repair(RepairCommand),
    /// List and manage open findings that need a repair.
    Backlog(BacklogArgs),
    /// List or cancel queued and running attempts.
    Attempts(AttemptsArgs),
    /// Show limits and their sources, or override them at run time.
    Limits(LimitsCommand),
    /// Show or override the quotas of repositories, users and addresses.
    Quota(QuotaCommand),
    /// Show, set or explain the rules that choose a replica for each read.
    Route(RouteCommand),
    /// Log, delay or fail a share of reads for a limited time.
    DebugRule(DebugRuleCommand),
    /// Explain what is wrong with a repository, replica or fileserver.
    Why(WhyArgs),
    /// Show the health of the fleet.
    ///
    /// Exit code 3: findings are open; 7: a goal is unknown.
    Status(StatusArgs),
    /// Show the repositories, users and addresses with the most Git traffic.
    ///
    /// SHARE is the row's part of the total, by the sort key. CPU is the CPU time of git, CACHED
    /// the requests that the fetch cache served, and WAIT the total time in the admission queue.
    /// A request counts when it ends, and a push counts once per replica.
    Top(TopArgs),
    /// Mute or unmute health codes. `trued status` shows the active codes.
    Health(HealthCommand),
    /// Check or show the configuration, or export the built-in goals and repairs.
    Config(ConfigCommand),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print or write manual pages.
    Man {
        /// The command, such as `goal check`.
        #[arg(value_name = "COMMAND")]
        command: Vec<String>,
        /// Write one page per command to this directory.
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        directory: Option<PathBuf>,
    },
}

/// Arguments of `trued up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// API listen address, IP:PORT. Defaults to http.listen (127.0.0.1:7080 unless configured).
    /// Port 0 selects a free port.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Number of fileservers, each in its own rack. The default replication factor is 3, so fewer
    /// than 3 fileservers leave repositories under-replicated; see `trued repo default-replicas`.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64), value_name = "N")]
    pub fileservers: u16,
    /// Default evaluation schedule for goals, as a cron expression with seconds, in UTC.
    #[arg(long, value_parser = validate_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// How long a fileserver may be offline before its replicas are re-replicated.
    #[arg(long, value_parser = validate_duration, value_name = "DURATION")]
    pub grace: Option<String>,
    /// Do not restart agents that exit.
    #[arg(long)]
    pub no_respawn: bool,
    /// Database URL. Defaults to a file in the data directory.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Listen address for Git clients. Defaults to a free local port, which is reused on each
    /// start.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub router_listen: Option<SocketAddr>,
    /// Capacity that each fileserver reports, such as 10GiB. Defaults to an equal share of the
    /// disk.
    #[arg(long, value_parser = validate_size, value_name = "SIZE")]
    pub capacity: Option<String>,
}

/// Arguments of `trued serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// The controller's credentials file, from `trued init` or created by joining.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Flags for joining a fleet.
    #[command(flatten)]
    pub join: JoinArgs,
    /// Also run a worker.
    #[arg(long, requires = "worker_credentials")]
    pub worker: bool,
    /// The worker's credentials file, from `trued component add worker NAME`.
    #[arg(long, value_name = "FILE")]
    pub worker_credentials: Option<PathBuf>,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// API listen address.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Default evaluation schedule for goals, as a cron expression with seconds, in UTC.
    #[arg(long, value_parser = validate_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// How long a fileserver may be offline before its replicas are re-replicated.
    #[arg(long, value_parser = validate_duration, value_name = "DURATION")]
    pub grace: Option<String>,
}

/// Arguments of `trued worker`.
#[derive(Debug, Args)]
pub struct WorkerArgs {
    /// The worker's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Flags for joining a fleet.
    #[command(flatten)]
    pub join: JoinArgs,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

/// Arguments of `trued router`.
#[derive(Debug, Args)]
pub struct RouterArgs {
    /// The router's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Flags for joining a fleet.
    #[command(flatten)]
    pub join: JoinArgs,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Listen address for Git clients.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
}

/// Arguments of `trued agent`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// The agent's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Flags for joining a fleet.
    #[command(flatten)]
    pub join: JoinArgs,
    /// Rack to join with. Defaults to the host name. Ignored after joining.
    #[arg(long, value_name = "RACK")]
    pub rack: Option<String>,
    /// URL to join with, at which other components reach the agent. Defaults to the --listen
    /// address, with the host name in place of a wildcard. After joining, change it with
    /// `trued fileserver set`.
    #[arg(long, value_name = "URL")]
    pub agent_url: Option<String>,
    /// Storage directory that the agent owns.
    #[arg(long, value_name = "DIR")]
    pub root: PathBuf,
    /// Listen address.
    #[arg(long, default_value = "0.0.0.0:7090", value_parser = value::address, value_name = "ADDR")]
    pub listen: SocketAddr,
    /// Capacity that the agent reports, such as 10GiB.
    #[arg(long, value_parser = validate_size, value_name = "SIZE")]
    pub capacity: Option<String>,
    /// Exit when stdin closes, which means that the parent process has exited.
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
}

/// Arguments of `trued migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Only report the schema status; create no file. Exit code 1: migrations are pending; 2: the
    /// schema is missing or from a newer trued.
    #[arg(long)]
    pub check: bool,
}

/// Arguments of `trued why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Name or ID of a repository or fileserver, REPOSITORY@FILESERVER, or key:TEXT as shown in the
    /// backlog.
    pub subject: String,
}

/// Arguments of `trued config`.
#[derive(Debug, Args)]
pub struct ConfigCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: ConfigSubcommand,
}

/// Subcommands of `trued config`.
#[derive(Debug, Subcommand)]
pub enum ConfigSubcommand {
    /// Validate the configuration as at startup, and the goal overrides. Connects to nothing by
    /// default.
    Check {
        /// Check only the files and directories of these roles: controller, worker, router or
        /// agent. Defaults to all.
        #[arg(value_name = "ROLE")]
        roles: Vec<trued_model::grant::Role>,
        /// Also connect to the database, Redis and the backup and LFS stores. Does not modify the
        /// database.
        #[arg(long)]
        connect: bool,
    },
    /// Show every key and its value, with passwords masked.
    Show {
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
    },
    /// Write the built-in goals and repairs to a directory for editing. Existing files are kept.
    ExportBuiltins {
        /// Directory in which to create `goals` and `repairs`.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

/// Parses a command line with the definition `command`.
///
/// # Errors
/// Fails if the command line is invalid, has a blank value, or requests help or the version.
pub fn parse<T: Parser>(
    mut command: clap::Command,
    line: impl Iterator<Item = OsString>,
) -> Result<T, clap::Error> {
    let matches = command.try_get_matches_from_mut(line)?;
    blank::reject(&mut command, &matches)?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Value parser for durations such as `2h`. Returns the text unchanged.
///
/// # Errors
/// Describes the expected format.
pub fn validate_duration(text: &str) -> Result<String, String> {
    value::duration(text).map(|_| text.to_owned())
}

/// Value parser for sizes such as `10GiB`. Returns the text unchanged.
///
/// # Errors
/// Describes the expected format.
pub fn validate_size(text: &str) -> Result<String, String> {
    value::size(text).map(|_| text.to_owned())
}

/// Value parser for cron schedules. Returns the text unchanged.
///
/// # Errors
/// Describes the expected format.
pub fn validate_schedule(text: &str) -> Result<String, String> {
    value::schedule(text).map(|_| text.to_owned())
}

/// Arguments of `trued health`.
#[derive(Debug, Args)]
pub struct HealthCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: HealthSubcommand,
}

/// Subcommands of `trued health`.
#[derive(Debug, Subcommand)]
pub enum HealthSubcommand {
    /// Mute a health code or an unmet goal for a limited time. `trued status` shows it as muted.
    /// Last-replica alerts cannot be muted.
    #[command(group = clap::ArgGroup::new("end").required(true).args(["until", "length"]))]
    Mute {
        /// Health code, such as `FILESERVER_DOWN`. `trued status` shows the active codes, and
        /// docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the warning that goal NAME
        /// is unmet.
        code: String,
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
    /// Unmute a health code or a goal's warning.
    Unmute {
        /// Health code, or `GOAL_UNMET:NAME`.
        code: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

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
    /// Roll a restored or empty database forward to the replicas on disk. Does not modify them.
    /// Exit code 3 if a conflict remains or a fileserver was not scanned.
    Import {
        /// Database and fileservers to use.
        #[command(flatten)]
        sources: InventoryArgs,
        /// Agent credentials file that supplies the checksum key and the first trusted agent key.
        #[arg(long, value_name = "FILE")]
        key_from: Option<PathBuf>,
        /// Fileserver that no longer exists, so its replicas are not waited for. May be repeated.
        #[arg(long, value_name = "NAME")]
        gone: Vec<String>,
        /// Skip repositories up to this ID, to resume an interrupted import.
        #[arg(long, value_name = "ID", value_parser = clap::value_parser!(i64).range(0..))]
        resume_after: Option<i64>,
        /// Show what would change without changing any repository.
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
    /// Scan only this fileserver, or, as NAME=RACK@URL, register one that the database lacks. May
    /// be repeated. By default, all are scanned except retired and lost ones.
    #[arg(long = "fileserver", value_name = "NAME")]
    pub fileservers: Vec<String>,
}

/// Arguments of `trued token`.
#[derive(Debug, Args)]
pub struct TokenCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: TokenSubcommand,
}

/// Subcommands of `trued token`.
#[derive(Debug, Subcommand)]
pub enum TokenSubcommand {
    /// Create a token and print it. The token is shown only once and is not stored.
    Create {
        /// Token name. It identifies the holder in the audit log, and must not be listed yet.
        name: String,
        /// Role: viewer (read-only), operator (make changes) or admin (manage fleet membership and
        /// access).
        #[arg(long, value_name = "ROLE")]
        role: OperatorRole,
        /// Lifetime of the token. By default it is valid until revoked.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Write directly to this database, bypassing the API. Use this for the first token.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List tokens with their names, roles and last use. Never shows the secrets.
    List,
    /// Revoke a token immediately and end all of its browser sessions.
    Revoke {
        /// Token name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued git-token`.
#[derive(Debug, Args)]
pub struct GitTokenCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: GitTokenSubcommand,
}

/// Subcommands of `trued git-token`.
#[derive(Debug, Subcommand)]
pub enum GitTokenSubcommand {
    /// Create a Git token and print it. The token is shown only once and is not stored.
    ///
    /// In patterns, * matches within one path segment and ** across segments.
    Create {
        /// Token name. It must differ from those in `trued git-token list`.
        name: String,
        /// User recorded for pushes. Defaults to the token name.
        #[arg(long, value_name = "USER")]
        user: Option<String>,
        /// Repositories that the token may read.
        #[arg(long, value_name = "PATTERN", num_args = 1.., required_unless_present = "write")]
        read: Vec<String>,
        /// Repositories that the token may read and push to.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        write: Vec<String>,
        /// Lifetime of the token. By default it is valid until revoked.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List Git tokens with their users, patterns and last use. Never shows the secrets.
    List,
    /// Revoke a Git token. Routers reject it within five seconds.
    Revoke {
        /// Token name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Filter by actor: a token name, or local.
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// Filter by action, such as goal.pause.
    #[arg(long, value_name = "ACTION")]
    pub action: Option<String>,
    /// Filter by the name of the changed repository, fileserver, goal or other object.
    #[arg(long, value_name = "NAME")]
    pub subject: Option<String>,
    /// Show only entries older than this ID.
    #[arg(long, value_name = "ID")]
    pub before: Option<i64>,
    /// Maximum number of entries, newest first.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
    pub limit: u16,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn help_describes_the_product_instead_of_the_crate() {
        let about = Arguments::command().get_about().unwrap().to_string();
        assert!(about.starts_with("Self-healing"), "{about}");
    }

    #[test]
    fn command_definitions_are_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn suggests_similar_commands_and_flags() {
        let error = parse("trued statu").unwrap_err().to_string();
        assert!(error.contains("status"), "{error}");
        let error = parse("trued up --fileserver 3").unwrap_err().to_string();
        assert!(error.contains("--fileservers"), "{error}");
    }

    #[test]
    fn rejects_invalid_values_while_parsing() {
        for invalid in [
            "trued up --grace soon",
            "trued up --log-level loud",
            "trued up --fileservers 0",
            "trued up --capacity much",
            "trued backlog --state asleep",
            "trued backlog retry --state asleep --reason x",
            "trued backlog bump 7 --priority 1000 --reason x",
            "trued limits set re-replicate.in_flight",
            "trued repo create x --object-format md5",
            "trued serve --worker --credentials x",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
        let schedule = ["trued", "up", "--schedule", "*/5 * * * *"];
        let error = Arguments::try_parse_from(schedule).unwrap_err().to_string();
        assert!(error.contains("seconds come first"), "{error}");
    }

    #[test]
    fn invalid_value_error_describes_expected_format() {
        for (invalid, expected) in [
            ("trued up --listen 7080", "\"7080\" is not an address such as 127.0.0.1:7080"),
            ("trued up --router-listen localhost:1", "\"localhost:1\" is not an address such as"),
            ("trued repo set-replicas x four", "\"four\" is not a whole number from 1 to"),
            ("trued repo create x --replicas 0", "\"0\" is not a whole number from 1 to"),
        ] {
            let error = parse(invalid).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn pause_error_lists_all_missing_flags() {
        let error = parse("trued goal pause x").unwrap_err().to_string();
        assert!(
            ["--reason", "--for", "--until"].iter().all(|flag| error.contains(flag)),
            "{error}"
        );
    }

    #[test]
    fn durations_need_a_unit_and_timestamps_need_rfc_3339() {
        let pause = |flag: &str| parse(&format!("trued goal pause x --reason y {flag}"));
        assert!(pause("--for 4h").is_ok() && pause("--until 2026-12-20T23:00:00+01:00").is_ok());
        for duration in ["4", "4H", "4hours"] {
            assert!(pause(&format!("--for {duration}")).is_err(), "{duration}");
        }
        for timestamp in ["23:00", "tomorrow", "2026-12-24", "2026-12-20T23:00:00"] {
            let error = pause(&format!("--until {timestamp}")).unwrap_err().to_string();
            assert!(error.contains("expected an RFC 3339 timestamp"), "{error}");
        }
    }

    #[test]
    fn accepts_global_flags_before_or_after_command() {
        assert!(parse("trued --url http://127.0.0.1:1 status -o json").is_ok());
        assert!(parse("trued status -o json --url http://127.0.0.1:1").is_ok());
        assert!(parse("trued up --data ./d --no-respawn").is_ok());
    }

    /// Returns every named flag below `command`, with the path of its command.
    fn flags(command: &clap::Command, path: &str) -> Vec<(String, clap::Arg)> {
        let own = command.get_arguments().filter(|flag| !flag.is_positional());
        let below = command
            .get_subcommands()
            .flat_map(|child| flags(child, &format!("{path} {}", child.get_name())));
        own.map(|flag| (path.to_owned(), flag.clone())).chain(below).collect()
    }

    #[test]
    fn no_flag_shadows_a_global_flag() {
        let (globals, locals): (Vec<_>, Vec<_>) = flags(&Arguments::command(), "trued")
            .into_iter()
            .partition(|(_, flag)| flag.is_global_set());
        for (path, flag) in &locals {
            // clap also replaces a global flag that has the same ID.
            let shadows = globals.iter().any(|(_, global)| {
                global.get_id() == flag.get_id()
                    || global.get_long() == flag.get_long()
                    || flag.get_short().is_some_and(|short| global.get_short() == Some(short))
            });
            assert!(!shadows, "`{path}` redefines the global flag {}", flag.get_id());
        }
    }

    #[test]
    fn each_flag_takes_one_kind_of_value() {
        let mut first_uses = std::collections::BTreeMap::new();
        for (path, flag) in flags(&Arguments::command(), "trued") {
            let names = flag.get_value_names().filter(|_| flag.get_action().takes_values());
            let value = names.map(|names| names[0].to_string());
            let long = flag.get_long().unwrap().to_owned();
            let (first, expected) =
                first_uses.entry(long.clone()).or_insert_with(|| (path.clone(), value.clone()));
            assert_eq!(value, *expected, "--{long} differs between `{path}` and `{first}`");
        }
    }

    #[test]
    fn help_lists_global_flags_under_their_own_heading() {
        let mut root = examples::command();
        root.build();
        for path in examples::runnable_commands() {
            let find = |command: &clap::Command, word| command.find_subcommand(word).cloned();
            let mut words = path.split(' ');
            let top = find(&root, words.next().unwrap()).unwrap();
            let mut command = words.fold(top, |parent, word| find(&parent, word).unwrap());
            let help = command.render_help().to_string();
            let (own, global) = help.split_once("\nGlobal options:\n").expect(&path);
            for flag in ["--url <URL>", "--config <FILE>", "--log-level <LEVEL>"] {
                assert!(global.contains(flag) && !own.contains(flag), "{path}: {help}");
            }
            assert!(!global.contains("--dry-run "), "{path}: {help}");
        }
    }
}
