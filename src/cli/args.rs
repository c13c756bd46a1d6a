//! Commands, flags and their help text.

mod bench;
mod blank;
pub mod examples;
mod goal;
mod health;
mod inventory;
pub mod slips;
mod times;
mod tokens;
pub mod told;
mod resources;
mod work;

pub use bench::{BenchCommand, BenchSubcommand, LossBenchArgs, BenchDatabaseArgs, SyntheticFleetArgs};
pub use goal::{GoalCommand, GoalSubcommand, NewGoalArgs, GoalOverrideArgs};
pub use health::{HealthCommand, HealthSubcommand};
pub use inventory::{InventoryArgs, InventoryCommand, InventorySubcommand};
pub use resources::{
    AcceptEmptyArgs, ComponentRoleArg, ChangeArgs, EvacuateArgs, FileserverCommand, FileserverSubcommand, ImportArgs, LostArgs, OkToStopArgs,
    ComponentCommand, ComponentSubcommand, QuiesceArgs, RepoCommand, RepoSubcommand,
};

pub use tokens::{AuditArgs, TokenCommand, TokenSubcommand};
pub use work::{
    AttemptSubcommand, AttemptsArgs, BacklogArgs, BacklogSubcommand, FindingSelectionArgs, FindingFilterArgs, StatusArgs, LimitSubcommand, LimitsCommand,
    RepairCommand, RepairSubcommand, WatchArgs,
};

use trued_config::value;
use trued_runtime::telemetry::LogFormat;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Self-healing storage for Git.
#[derive(Debug, Parser)]
#[command(name = "trued", version, about, propagate_version = true, max_term_width = 100)]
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
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Log format.
    #[arg(long, global = true, value_enum, default_value_t = LogFormatArg::Text)]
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
    /// Run a whole fleet on this machine: controller, worker, API and fileserver agents.
    Up(UpArgs),
    /// Run a controller and the API.
    Serve(ServeArgs),
    /// Run a worker.
    Worker(WorkerArgs),
    /// Run a router, which serves Git clients over HTTP.
    Router(RouterArgs),
    /// Run a fileserver agent.
    Agent(AgentArgs),
    /// Migrate the database schema.
    Migrate(MigrateArgs),
    /// Compare replicas on disk with the database.
    Inventory(InventoryCommand),
    /// Manage components and their keys.
    Component(ComponentCommand),
    /// Show the audit log.
    Audit(AuditArgs),
    /// Manage API tokens.
    Token(TokenCommand),
    /// Manage repositories.
    Repo(RepoCommand),
    /// Manage fileservers.
    Fileserver(FileserverCommand),
    /// Manage goals.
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
    /// Explain the state of a repository, replica or fileserver: goals, repairs and history.
    Why(WhyArgs),
    /// Show a summary of the fleet. Exit code 3: findings are open; 7: a goal is unknown.
    Status(StatusArgs),
    /// Mute or unmute health codes. `trued status` shows the active codes.
    Health(HealthCommand),
    /// Check or show the configuration.
    Config(ConfigCommand),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the manual page for trued(1) or a command, or write all pages with --directory.
    Man {
        /// The command, such as `goal check`.
        #[arg(value_name = "COMMAND")]
        command: Vec<String>,
        /// Write one page per command to this directory.
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        directory: Option<PathBuf>,
    },
    /// Run benchmarks on synthetic fleets.
    Bench(BenchCommand),
}

/// Arguments of `trued up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// API listen address, IP:PORT. Defaults to http.listen (127.0.0.1:7080 unless configured).
    /// Port 0 selects a free port.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Number of fileservers, each in its own rack. The default replication factor is 3, so fewer
    /// than 3 fileservers leave repositories under-replicated.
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
    /// The controller's credentials file, from `trued part add controller NAME`.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Also run a worker.
    #[arg(long, requires = "worker_enrolment")]
    pub worker: bool,
    /// The worker's credentials file.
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
    /// The worker's credentials file, from `trued part add worker NAME`.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

/// Arguments of `trued router`.
#[derive(Debug, Args)]
pub struct RouterArgs {
    /// The router's credentials file, from `trued part add router NAME`.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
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
    /// The agent's credentials file, from `trued fileserver add NAME`.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Storage directory that the agent owns.
    #[arg(long, value_name = "DIR")]
    pub root: PathBuf,
    /// Listen address.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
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
    /// Validate the configuration, including goal overrides. Reads only files by default.
    Check {
        /// Also connect to the database and Redis, as at startup. Does not modify the database.
        #[arg(long)]
        connect: bool,
    },
    /// Show every key and its value, with passwords masked.
    Show {
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
    },
}

fn validate_duration(text: &str) -> Result<String, String> {
    times::duration(text)
}

fn validate_size(text: &str) -> Result<String, String> {
    value::size(text).map(|_| text.to_owned())
}

fn validate_schedule(text: &str) -> Result<String, String> {
    value::schedule(text).map(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split_whitespace())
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
            "trued up --fileservers 0",
            "trued up --capacity much",
            "trued backlog --state asleep",
            "trued backlog retry --state asleep --reason x",
            "trued backlog bump 7 --priority 1000 --reason x",
            "trued limits set re-replicate.in_flight",
            "trued repo create x --object-format md5",
            "trued serve --worker --enrolment x",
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
    fn accepts_global_flags_before_or_after_command() {
        assert!(parse("trued --url http://127.0.0.1:1 status -o json").is_ok());
        assert!(parse("trued status -o json --url http://127.0.0.1:1").is_ok());
        assert!(parse("trued up --data ./d --no-respawn").is_ok());
    }

    #[test]
    fn fileserver_add_url_is_not_the_api_url() {
        let line = "trued fileserver add fs-9 --rack r --url http://agent:1 --api http://api:1";
        let Command::Fileserver(FileserverCommand { verb }) = parse(line).unwrap().command else { panic!() };
        let FileserverSubcommand::Add { agent_url, api, .. } = verb else { panic!() };
        assert_eq!((agent_url.as_str(), api.as_deref()), ("http://agent:1", Some("http://api:1")));
        assert!(parse("trued fileserver add fs-9 --rack r").is_err());
    }
}
