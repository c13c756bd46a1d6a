//! The top-level commands, their groups in `trued --help` and their dispatch. Each command's module
//! has its arguments, subcommands, examples and implementation.

mod apply;
mod audit;
mod backlog;
mod backup;
mod branch_rule;
mod component;
mod config;
mod daemon;
mod events;
mod exception;
mod fileserver;
mod generate;
mod goal;
mod goal_files;
mod init;
mod inventory;
mod label;
mod lfs;
mod migrate;
mod mirror;
mod plan;
mod policy;
mod repo;
mod set;
mod sql;
mod ssh_key;
mod status;
mod token;
mod top;
mod up;
mod webhook;
mod why;

use crate::args::{self, GlobalArgs};
use crate::failure::Exit;
use crate::{confirm, help, output, settings};
use clap::{CommandFactory as _, Parser, Subcommand};
use std::ffi::OsString;
use tracing::Level;
use trued_runtime::telemetry;

/// Headings of `trued --help` and their commands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Everyday commands",
        &["status", "why", "repo", "fileserver", "goal", "sql", "plan", "apply", "backlog", "up"],
    ),
    ("Monitor the fleet", &["events", "top", "audit"]),
    ("Control repairs", &["policy", "exception"]),
    ("Copy and recover data", &["mirror", "backup", "inventory"]),
    ("Manage access", &["token", "ssh-key", "branch-rule"]),
    ("Set up a fleet", &["init", "migrate", "config", "component", "webhook", "lfs"]),
    ("Run a component", &["serve", "worker", "router", "agent"]),
    ("Set up your shell", &["generate"]),
];

/// Self-healing storage for Git.
#[derive(Debug, Parser)]
#[command(name = "trued", version, max_term_width = 100)]
pub struct Arguments {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a whole fleet on this machine: controller, worker, router and agents.
    Up(up::UpArgs),
    /// Run a controller, with the API and the web UI.
    Serve(daemon::ServeArgs),
    /// Run a worker, which executes repairs.
    Worker(daemon::WorkerArgs),
    /// Run a router, which serves Git clients over HTTP and SSH.
    Router(daemon::RouterArgs),
    /// Run a fileserver agent.
    Agent(daemon::AgentArgs),
    /// Create a fleet: its schema, first controller, admin token and join tokens.
    Init(init::InitArgs),
    /// Create or upgrade the database schema.
    Migrate(migrate::MigrateArgs),
    /// Compare the disks with the database, or rebuild the database from them.
    Inventory(inventory::InventoryCommand),
    /// Manage controllers, workers and routers, and rotate keys.
    Component(component::ComponentCommand),
    /// Show what happened: outages, changes of health, repairs and actions.
    Events(events::EventsArgs),
    /// Show the audit log.
    Audit(audit::AuditArgs),
    /// Manage the tokens of API clients, Git clients and joining components.
    Token(token::TokenCommand),
    /// Manage the SSH keys of Git clients.
    SshKey(ssh_key::SshKeyCommand),
    /// Protect branches and tags from force pushes, deletion and other users.
    BranchRule(branch_rule::BranchRuleCommand),
    /// Unsubscribe a removed webhook.
    Webhook(webhook::WebhookCommand),
    /// Show or choose where Git LFS objects are stored.
    Lfs(lfs::LfsCommand),
    /// Create, import, inspect, change and remove repositories.
    Repo(repo::RepoCommand),
    /// Manage read-only mirrors of remote repositories.
    Mirror(mirror::MirrorCommand),
    /// List, request and restore backups of repositories.
    Backup(backup::BackupCommand),
    /// Add, inspect, quiesce, evacuate and retire fileservers.
    Fileserver(fileserver::FileserverCommand),
    /// Write, test, inspect and undo goals.
    ///
    /// To stop the repairs of any goal for a while, run `trued exception pause NAME --for 1h
    /// --reason TEXT`. To stop them for good, give your own goal the line `-- mode: observe` with
    /// `trued goal edit NAME`; for a built-in one, run `trued policy set goals.NAME.mode=observe
    /// --reason TEXT`.
    Goal(goal::GoalCommand),
    /// Run a read-only query, or list the views and their columns.
    ///
    /// A query can read what a goal can, for 30 seconds, and needs the role planner. :now is the
    /// time in Unix milliseconds.
    Sql(sql::SqlArgs),
    /// Show what a change of policy, or losing or adding fileservers, would do.
    ///
    /// Changes nothing. Exit code 1: a file is invalid; else 4: it needs an admin; else 3: repairs
    /// are blocked, goals conflict or a fixture fails; else 7: the plan is incomplete.
    Plan(plan::PlanArgs),
    /// Show the plan of a change of policy, ask, and put it in force.
    ///
    /// Exit code 4: the change needs an admin, --confirm or --accept, and was not applied.
    Apply(apply::ApplyCommand),
    /// Show, set, export and roll back the policy in force.
    Policy(policy::PolicyCommand),
    /// List and manage the findings that need a repair, and their attempts.
    Backlog(backlog::BacklogArgs),
    /// Pause a goal, mute a warning, or set a temporary quota, limit or debug rule.
    Exception(exception::ExceptionCommand),
    /// Explain what is wrong with a repository, replica or fileserver.
    Why(why::WhyArgs),
    /// Show the health of the fleet.
    ///
    /// Exit code 7: a goal is unknown or the database is down; else 3: the health is not
    /// `HEALTH_OK`. Open findings alone give 0.
    Status(status::StatusArgs),
    /// Show the repositories, users and addresses with the most Git traffic.
    ///
    /// SHARE is the row's part of the total, by the sort key. CPU is the CPU time of git, CACHED
    /// the requests that the fetch cache served, and WAIT the total time in the admission queue.
    /// A request counts when it ends, and a push counts once per replica.
    Top(top::TopArgs),
    /// Check or show the configuration.
    Config(config::ConfigCommand),
    /// Generate manual pages or a shell completion script.
    Generate(generate::GenerateArgs),
}

/// Returns the tree of all commands, with their help.
pub fn definition() -> clap::Command {
    let root = confirm::accept_yes_everywhere(Arguments::command());
    help::group_commands(help::shorten_pages(root), GROUPS)
}

/// Returns the paths of all commands that can run without a subcommand.
pub fn runnable_commands() -> Vec<String> {
    fn collect_paths(command: &clap::Command, path: &str, paths: &mut Vec<String>) {
        if !command.is_subcommand_required_set() && !path.is_empty() {
            paths.push(path.to_owned());
        }
        for subcommand in command.get_subcommands() {
            let subcommand_path = format!("{path} {}", subcommand.get_name());
            collect_paths(subcommand, subcommand_path.trim_start(), paths);
        }
    }

    let mut paths = Vec::new();
    collect_paths(&definition(), "", &mut paths);
    paths
}

/// Parses a command line. A request for help or the version is also an error.
pub fn parse(line: impl Iterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    args::parse(definition(), line)
}

/// Hides what this process and its children create from other users, including scratch clones and
/// the files that git writes. Keeps a umask that already denies others all access.
fn restrict_umask() {
    use rustix::fs::Mode;
    // The umask can only be read by setting it.
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if inherited.contains(Mode::RWXO) {
        rustix::process::umask(inherited);
    }
}

impl Command {
    /// Returns the service name for traces. Only long-running commands have one.
    const fn service_name(&self) -> Option<&'static str> {
        match self {
            Self::Up(_) => Some("trued"),
            Self::Serve(_) => Some("trued-controller"),
            Self::Worker(_) => Some("trued-worker"),
            Self::Router(_) => Some("trued-router"),
            Self::Agent(_) => Some("trued-agent"),
            _ => None,
        }
    }

    /// Whether it writes only files that are meant for other users: definitions and manuals.
    const fn writes_public_files(&self) -> bool {
        matches!(self, Self::Goal(_) | Self::Policy(_) | Self::Generate(_))
    }
}

fn init_telemetry(global: &GlobalArgs, command: &Command) -> anyhow::Result<()> {
    let service_name = command.service_name();
    let human_readable = matches!(command, Command::Up(_));
    // Short commands and `up` print their own output, so they log only problems.
    let is_daemon = service_name.is_some() && !human_readable;
    let level = global.log_level.unwrap_or(if is_daemon { Level::INFO } else { Level::WARN });

    let mut traces = None;
    if let Some(name) = service_name
        && let Some(collector) = settings::trace_collector(global)
    {
        traces = Some(telemetry::traces::layer(&collector.url, &collector.roots, name)?);
    }

    let events =
        if human_readable { telemetry::EventOutput::Stdout } else { telemetry::EventOutput::Log };
    telemetry::init(global.log_format.into(), level, events, traces)?;
    Ok(())
}

pub async fn run(arguments: Arguments) -> anyhow::Result<Exit> {
    let Arguments { global, command } = arguments;
    if !command.writes_public_files() {
        restrict_umask();
    }
    init_telemetry(&global, &command)?;

    let is_long_running = command.service_name().is_some();
    let exit = match command {
        Command::Up(args) => Box::pin(up::run(&global, args)).await,
        Command::Serve(args) => daemon::serve(&global, args).await,
        Command::Worker(args) => daemon::worker(&global, args).await,
        Command::Router(args) => daemon::router(&global, args).await,
        Command::Agent(args) => daemon::agent(&global, args).await,
        Command::Init(args) => Box::pin(init::run(&global, args)).await,
        Command::Migrate(args) => migrate::run(&global, args).await,
        Command::Inventory(args) => Box::pin(inventory::run(&global, args)).await,
        Command::Component(args) => component::run(&global, args).await,
        Command::Events(args) => events::run(&global, args).await,
        Command::Audit(args) => audit::run(&global, args).await,
        Command::Token(args) => token::run(&global, args).await,
        Command::SshKey(args) => ssh_key::run(&global, args).await,
        Command::BranchRule(args) => branch_rule::run(&global, args).await,
        Command::Webhook(args) => webhook::run(&global, args).await,
        Command::Lfs(args) => lfs::run(&global, args).await,
        Command::Repo(args) => repo::run(&global, args).await,
        Command::Mirror(args) => Box::pin(mirror::run(&global, args)).await,
        Command::Backup(args) => Box::pin(backup::run(&global, args)).await,
        Command::Fileserver(args) => fileserver::run(&global, args).await,
        Command::Goal(args) => goal::run(&global, args).await,
        Command::Sql(args) => sql::run(&global, args).await,
        Command::Plan(args) => plan::run(&global, args).await,
        Command::Apply(args) => apply::run(&global, args).await,
        Command::Policy(args) => policy::run(&global, args).await,
        Command::Backlog(args) => backlog::run(&global, args).await,
        Command::Exception(args) => exception::run(&global, args).await,
        Command::Why(args) => why::run(&global, &args).await,
        Command::Status(args) => status::run(&global, &args).await,
        Command::Top(args) => top::run(&global, &args).await,
        Command::Config(args) => config::run(&global, &args).await,
        Command::Generate(args) => generate::run(&args),
    }?;

    // Long-running commands print only status to stdout, so a failed write does not fail them.
    if !is_long_running {
        output::check_written()?;
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write as _;

    fn command_row(command: &clap::Command) -> String {
        let visible = command.get_subcommands().filter(|child| !child.is_hide_set());
        let names: Vec<_> = visible.map(|child| format!("`{}`", child.get_name())).collect();
        let about = command.get_about().unwrap();
        let separator = if names.is_empty() { "" } else { ": " };
        format!("| `{}` | {about}{separator}{} |\n", command.get_name(), names.join(", "))
    }

    fn flag_row(flag: &clap::Arg) -> String {
        let short = flag.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
        let mut help = flag.get_help().unwrap().to_string();
        let values = flag.get_possible_values();
        if !values.is_empty() && !flag.is_hide_possible_values_set() {
            let names: Vec<_> = values.iter().map(clap::builder::PossibleValue::get_name).collect();
            write!(help, ": `{}`", names.join("`, `")).unwrap();
        }
        if let Some(default) = flag.get_default_values().first() {
            write!(help, ". Defaults to `{}`", default.display()).unwrap();
        }
        if let Some(variable) = flag.get_env() {
            write!(help, ". Also set by `{}`", variable.display()).unwrap();
        }
        format!("| {short}`--{}` | {help} |\n", flag.get_long().unwrap())
    }

    #[test]
    fn command_reference_is_current() {
        let root = Arguments::command();
        let mut text = String::new();
        for (heading, names) in GROUPS {
            writeln!(text, "\n## {heading}\n\n| Command | Purpose |\n| --- | --- |").unwrap();
            text.extend(names.iter().map(|name| command_row(root.find_subcommand(name).unwrap())));
        }
        text.push_str("\n## Global flags\n\n| Flag | Meaning |\n| --- | --- |\n");
        text.extend(root.get_arguments().filter(|flag| !flag.is_hide_set()).map(flag_row));
        trued_testkit::reference::assert_current("commands.md", &text);
    }

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        super::parse(line.split_whitespace().map(Into::into))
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
            "trued exception limit re-replicate.in_flight",
            "trued repo create x --object-format md5",
            "trued serve --worker --credentials x",
            "trued repo set x",
            "trued repo list --forks-of x --removed",
            "trued fileserver set x",
            "trued fileserver set x --zone z --weight 1",
            "trued fileserver set x --zone z --no-zone",
            "trued backlog --watch",
            "trued backlog --watch --goal g",
            "trued backlog --attempts --goal g",
            "trued goal evaluate g --limit 1",
            "trued goal show g --history --explain",
            "trued goal check --fixtures --database-url x",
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
            ("trued repo set x --replicas four", "\"four\" is not a whole number from 1 to"),
            ("trued repo create x --replicas 0", "\"0\" is not a whole number from 1 to"),
        ] {
            let error = parse(invalid).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn mute_error_lists_all_missing_flags() {
        let error = parse("trued exception mute x").unwrap_err().to_string();
        assert!(
            ["--reason", "--for", "--until"].iter().all(|flag| error.contains(flag)),
            "{error}"
        );
    }

    #[test]
    fn durations_need_a_unit_and_times_must_be_unambiguous() {
        let pause = |flag: &str| parse(&format!("trued exception pause x --reason y {flag}"));
        assert!(pause("--for 4h").is_ok() && pause("--until 2026-12-20T23:00:00+01:00").is_ok());
        for duration in ["4", "4H", "4hours"] {
            assert!(pause(&format!("--for {duration}")).is_err(), "{duration}");
        }
        for time in ["23:00", "tomorrow", "2026-12-24", "2026-12-20T23:00:00"] {
            assert!(pause(&format!("--until {time}")).is_ok(), "{time}");
        }
        let error = pause("--until 07/01/2027").unwrap_err().to_string();
        assert!(error.contains("expected a time such as"), "{error}");
    }

    #[test]
    fn accepts_global_flags_before_or_after_command() {
        for line in ["-o json repo list", "repo -o json list", "repo list -o json"] {
            let global = parse(&format!("trued --data d {line}")).unwrap().global;
            assert_eq!(global.output, args::OutputFormat::Json, "{line}");
            assert_eq!(global.data.to_str(), Some("d"), "{line}");
        }
        assert!(parse("trued up --data ./d --no-respawn").is_ok());
    }

    #[test]
    fn commands_that_ask_nothing_accept_yes() {
        definition().debug_assert();
        for line in [
            "trued fileserver evacuate fs-1 --yes",
            "trued fileserver retire --yes fs-1",
            "trued token revoke ann --reason x --yes",
            "trued migrate --yes",
        ] {
            super::parse(line.split(' ').map(Into::into)).expect(line);
        }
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
    fn top_level_help_lists_the_global_flags() {
        let help = parse("trued --help").unwrap_err().to_string();
        let (_, global) = help.split_once("\nGlobal options:\n").unwrap();
        for flag in ["--url <URL>", "--config <FILE>", "--log-level <LEVEL>"] {
            assert!(global.contains(flag), "{help}");
        }
    }

    #[test]
    fn every_command_is_in_one_group() {
        let root = definition();
        let mut defined: Vec<_> = root.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped: Vec<_> =
            GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined, "update GROUPS in commands.rs");
    }

    #[test]
    fn help_starts_with_status_and_has_one_line_per_command() {
        let help = definition().render_help().to_string();
        assert!(help.contains("<COMMAND>\n\nEveryday commands:\n  status "), "{help}");
        for line in help.lines() {
            assert!(line.chars().count() <= 100, "shorten the first paragraph: {line}");
        }
    }
}
