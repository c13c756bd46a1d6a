//! `trued config`, and configuration loading for all commands.
//!
//! `trued config check` runs the validation of a starting process, so it reports the same errors.
//! `--connect` does not modify the database. It writes one Redis key with a one-minute expiry, and
//! writes and deletes one object in each store, because only a write shows that writes succeed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use anyhow::Context as _;
use trued_config::{Config, ConfigLayers};
use trued_db::address;
use trued_goals::Goal;
use trued_goals::builtin::write_builtin;
use trued_goals::file::stem;
use trued_goals::overrides::{invalid_override_errors, unknown_goal_errors};
use trued_goals::session::GoalEvaluator;
use trued_model::grant::Role;
use trued_model::humanize::format_count;
use trued_model::rng::Rng;
use trued_planner::{RepairSet, library};
use trued_runtime::http::{Proxies, TrustedRoots};
use trued_runtime::networks::Networks;
use trued_server::settings::{goal_override, read};
use trued_server::{ProcessConfig, credentials, database, stores, wiring};
use trued_upstream::OutboundSettings;

use super::args::{ConfigCommand, ConfigSubcommand, GlobalArgs};
use super::failure::{CliError, Exit};
use super::output;
use crate::goal::files;

/// Ensures that warnings are logged once, although some commands load the configuration repeatedly.
static WARNINGS_LOGGED: Once = Once::new();

/// Loads the configuration from files and the environment, without flags.
///
/// # Errors
/// Returns the first configuration error.
pub fn layers(global: &GlobalArgs) -> anyhow::Result<ConfigLayers> {
    let layers = read(global.config.as_deref())?;
    WARNINGS_LOGGED.call_once(|| {
        layers.unknown_variables().for_each(|(_, warning)| tracing::warn!("{warning}"));
    });
    Ok(layers)
}

/// Reads only the `outbound` keys, because the user may lack access to the servers' other files.
pub(crate) fn outbound(global: &GlobalArgs) -> anyhow::Result<OutboundSettings> {
    let layers = layers(global).unwrap_or_default();
    let roots = match layers.text("outbound.ca_file").as_str() {
        "" => TrustedRoots::default(),
        path => TrustedRoots::with_ca_file(path.as_ref())?,
    };
    let networks = layers.text("outbound.allowed_networks");
    let allowed_networks = networks.parse::<Networks>().map_err(CliError::usage)?;
    Ok(OutboundSettings { roots, proxies: Proxies::from_env()?, allowed_networks })
}

/// Reads only `worker.git_memory`, which also limits the git processes of commands.
pub(crate) fn git_memory(global: &GlobalArgs) -> Result<Option<u64>, CliError> {
    let text = layers(global).unwrap_or_default().text("worker.git_memory");
    let bytes = trued_config::value::size(&text).map_err(CliError::usage)?;
    Ok((bytes > 0).then_some(bytes.unsigned_abs()))
}

/// Returns the trace collector's URL and the roots that verify it. Returns `None` if there is no
/// collector, and for an invalid configuration, which the command reports later.
#[must_use]
pub fn trace_endpoint(global: &GlobalArgs) -> Option<(String, TrustedRoots)> {
    let config = Config::from_layers(&read(global.config.as_deref()).ok()?).ok()?;
    (!config.otlp_endpoint.is_empty()).then_some((config.otlp_endpoint, config.trusted_roots))
}

/// Loads the configuration and applies the flags that were given.
///
/// # Errors
/// Returns the first configuration error.
pub fn with_flags(
    global: &GlobalArgs,
    flags: &[(&str, &str, Option<String>)],
) -> anyhow::Result<(ConfigLayers, Config)> {
    let mut layers = layers(global)?;
    for (flag, key, value) in flags {
        if let Some(value) = value {
            layers.set_flag(flag, key, value)?;
        }
    }
    let config = Config::from_layers(&layers)?;
    Ok((layers, config))
}

/// Loads the configuration of a long-running command.
///
/// # Errors
/// Returns the first configuration error.
pub fn for_process(
    global: &GlobalArgs,
    flags: &[(&str, &str, Option<String>)],
) -> anyhow::Result<ProcessConfig> {
    let (layers, config) = with_flags(global, flags)?;
    Ok(ProcessConfig { config, layers, file: global.config.clone() })
}

/// Loads the configured repairs.
///
/// # Errors
/// Fails if the configuration or a file is invalid.
pub fn repairs(global: &GlobalArgs) -> anyhow::Result<RepairSet> {
    let (_, config) = with_flags(global, &[])?;
    trued_server::files::locate(&config).repairs()
}

/// Lists the files in `repairs.directory`, else the repairs in the data directory. Returns `None`
/// if the built-in repairs are used.
///
/// # Errors
/// Fails if the configuration is invalid or the directory cannot be read.
pub fn repair_files(global: &GlobalArgs) -> anyhow::Result<Option<Vec<PathBuf>>> {
    let (_, config) = with_flags(global, &[])?;
    let data_repairs = Some(global.data.join("repairs")).filter(|path| path.is_dir());
    let files = config.goals.repairs.or(data_repairs).map(|path| library::list_files(&path));
    Ok(files.transpose()?)
}

/// Returns the database URL from the flag or the configuration.
///
/// # Errors
/// Fails if no database is configured.
pub fn database_url(global: &GlobalArgs, flag: Option<&str>) -> anyhow::Result<String> {
    let (_, config) =
        with_flags(global, &[("--database-url", "database.url", flag.map(ToOwned::to_owned))])?;
    database::require_url(config.database_url)
}

/// Runs `trued config`.
///
/// # Errors
/// Fails if the configuration is invalid or a file cannot be written.
pub async fn run(global: &GlobalArgs, args: &ConfigCommand) -> anyhow::Result<Exit> {
    let process = for_process(global, &[])?;
    let ProcessConfig { config, layers, .. } = &process;
    match &args.verb {
        ConfigSubcommand::Check { roles, connect } => {
            let roles = if roles.is_empty() { Role::ALL } else { roles.as_slice() };
            process.validate(roles).await?;
            if roles.contains(&Role::Controller) {
                check(global, config)?;
            }
            let set_count = layers.explicit_values().count();
            let mut message = format!("the configuration is valid; {set_count} keys are set");
            if *connect && roles != [Role::Agent] {
                let mut results = vec![message, Box::pin(check_connectivity(config)).await?];
                let stores = Box::pin(stores::check_writable(config, roles)).await?;
                results.extend(stores.iter().map(|key| format!("{key} accepts writes")));
                message = results.join("; ");
            }
            output::print_message(global.output, &message)?;
        }
        ConfigSubcommand::Show { origin } => show(global, layers, *origin)?,
        ConfigSubcommand::ExportBuiltins { directory } => {
            output::print_message(global.output, &export_builtins(directory)?)?;
        }
    }
    Ok(Exit::Done)
}

/// Writes the built-in files that are missing from `goals` and `repairs` in `directory`. Returns a
/// message for the operator.
fn export_builtins(directory: &Path) -> anyhow::Result<String> {
    let (goals, repairs) = (directory.join("goals"), directory.join("repairs"));
    let context = |path: &Path| format!("writing to {}", path.display());
    let count = write_builtin(&goals).with_context(|| context(&goals))?.len()
        + library::write_shipped(&repairs).with_context(|| context(&repairs))?.len();
    Ok(format!(
        "wrote {}; set goals.directory to {} and repairs.directory to {}",
        format_count(count, "new file"),
        goals.display(),
        repairs.display()
    ))
}

fn show(global: &GlobalArgs, layers: &ConfigLayers, origins: bool) -> anyhow::Result<()> {
    let entries = layers.display_values();
    let json: serde_json::Map<_, _> = entries
        .iter()
        .map(|(name, value, origin)| {
            let value = if origins {
                serde_json::json!({ "value": value, "origin": origin.to_string() })
            } else {
                serde_json::json!(value)
            };
            (name.clone(), value)
        })
        .collect();
    output::print_value(global.output, &json, || {
        let lines = entries.iter().map(|(name, value, origin)| {
            let line = format!("{name} = {value:?}");
            if origins { format!("{line:<50} # {origin}") } else { line }
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}

/// Placeholder fleet ID for Redis key names, so that no fleet reads the test key.
const PLACEHOLDER_FLEET_ID: &str = "check";

/// Connects to the database and Redis, and describes their status.
///
/// # Errors
/// Returns the error of the first check that fails.
pub async fn check_connectivity(config: &Config) -> anyhow::Result<String> {
    let mut results = Vec::new();
    if config.database_url.is_empty() {
        results.push("no database is configured");
    } else {
        database::open_ready(&config.database_url).await?.close().await;
        results.push("the database is reachable and its schema is up to date");
    }
    let rng = Arc::new(Rng::new(credentials::random_seed()?));
    if let Some(redis) = wiring::redis_transport(config, PLACEHOLDER_FLEET_ID, &rng)? {
        Box::pin(redis.check_writable()).await.map_err(|problem| {
            CliError::new(Exit::Unreachable, format!("Redis: {problem}")).hint(
                "check redis.url; components start without Redis, but repairs begin slightly later",
            )
        })?;
        results.push("Redis accepts writes");
    }
    Ok(results.join("; "))
}

/// Selects goal variants when no database is configured. `trued up` uses SQLite by default.
const FALLBACK_DATABASE_URL: &str = "sqlite:trued.db";

/// Rejects overrides that do not match the goal files. Does not connect to a database.
///
/// `config check` rejects invalid overrides. Startup only logs them, and `status` reports
/// `OVERRIDE_INVALID` until they are fixed. Goal files can change or disappear at run time, and
/// that must not prevent a controller from restarting.
///
/// # Errors
/// The error lists the line, key and allowed values of each invalid override.
pub fn check(global: &GlobalArgs, config: &Config) -> anyhow::Result<()> {
    let settings: Vec<_> = config.goals.overrides.iter().cloned().map(goal_override).collect();
    if settings.is_empty() {
        return Ok(());
    }
    let directory = files::directory(global)?;
    let files = files::list(&directory)?;
    let names: Vec<_> = files.iter().filter_map(|file| Some(stem(file)?.0)).collect();
    let unknown = unknown_goal_errors(&settings, &names);
    if !unknown.is_empty() {
        let hint = format!("goals are loaded from {}", directory.display());
        return Err(CliError::usage(unknown.join("; ")).hint(hint).into());
    }
    let goals = parse_goals(&files, &offline_evaluator(config)?);
    match invalid_override_errors(&settings, |name| goals.get(name)).as_slice() {
        [] => Ok(()),
        errors => Err(CliError::usage(errors.join("; ")).into()),
    }
}

/// Builds the goal evaluator without connecting to a database.
fn offline_evaluator(config: &Config) -> anyhow::Result<GoalEvaluator> {
    let url = Some(config.database_url.as_str())
        .filter(|url| !url.is_empty())
        .unwrap_or(FALLBACK_DATABASE_URL);
    let others = config.databases.iter();
    let fleet = GoalEvaluator::new(&address::split_hosts(url).swap_remove(0));
    let all = others.fold(fleet, |source, (name, url)| source?.with_database(name, url));
    Ok(all.map_err(|problem| CliError::usage(problem.message))?)
}

/// Parses the goals that would be active, keyed by name. Invalid files are left to `goal check`.
fn parse_goals(files: &[PathBuf], source: &GoalEvaluator) -> BTreeMap<String, Goal> {
    let mut goals = BTreeMap::new();
    for file in files {
        let Some((name, variant)) = stem(file) else { continue };
        let matches_engine = variant.is_none_or(|engine| engine == source.engine());
        if !matches_engine || (variant.is_none() && goals.contains_key(name)) {
            continue;
        }
        let Ok(text) = std::fs::read_to_string(file) else { continue };
        if let Ok(goal) = Goal::parse(file, &text, source.engine_of(&text)) {
            goals.insert(name.to_owned(), goal);
        }
    }
    goals
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_goals::overrides::GoalOverride;

    #[test]
    fn export_writes_builtins_and_keeps_edits() {
        let directory = tempfile::tempdir().unwrap();
        export_builtins(directory.path()).unwrap();
        let goals = files::list(&directory.path().join("goals")).unwrap();
        assert_eq!(goals.len(), trued_goals::builtin::FILES.len());
        let repairs = library::load(&directory.path().join("repairs")).unwrap();
        assert_eq!(repairs.by_name.len(), library::SHIPPED.len());
        std::fs::write(&goals[0], "edited").unwrap();
        std::fs::remove_file(&goals[1]).unwrap();
        let message = export_builtins(directory.path()).unwrap();
        assert!(message.starts_with("wrote 1 new file;"), "{message}");
        assert_eq!(std::fs::read_to_string(&goals[0]).unwrap(), "edited");
    }

    #[test]
    fn invalid_override_reports_line_and_allowed_values() {
        let directory = tempfile::tempdir().unwrap();
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- repair: mend\n-- param: age = 7d\n\
             --\nSELECT 'a' AS key WHERE :age > 0\n";
        std::fs::write(directory.path().join("x.sqlite.sql"), text).unwrap();
        std::fs::write(directory.path().join("x.sql"), text.replace("age", "other")).unwrap();
        std::fs::write(directory.path().join("broken.sql"), "SELECT").unwrap();
        let files = files::list(directory.path()).unwrap();
        let goals = parse_goals(&files, &GoalEvaluator::new(FALLBACK_DATABASE_URL).unwrap());
        let set = |goal: &str, name: &str, value: &str| GoalOverride {
            goal: goal.into(),
            name: name.into(),
            value: value.into(),
            origin: "trued.toml:3".into(),
        };
        let valid = [
            set("x", "param.age", "1d"),
            set("x", "mode", "observe"),
            set("broken", "param.y", "1"),
        ];
        let errors = |set: &[GoalOverride]| invalid_override_errors(set, |name| goals.get(name));
        assert_eq!(errors(&valid), Vec::<String>::new());
        let invalid = [
            set("x", "param.aeg", "1d"),
            set("x", "param.age", "soon"),
            set("x", "breaker", "much"),
        ];
        let messages = errors(&invalid);
        assert_eq!(messages.len(), 3, "{messages:?}");
        assert!(
            messages.iter().all(|message| message.starts_with("trued.toml:3: goal.x.")),
            "{messages:?}"
        );
        assert!(
            messages[0]
                .contains("did you mean \"param.age\"? (keys: mode, schedule, breaker, param.age)"),
            "{messages:?}"
        );
        assert!(messages[1].contains("\"soon\" does not match the type"), "{messages:?}");
    }
}
