//! `trued config`: checks and shows the configuration, and exports the built-in definitions.
//!
//! `trued config check` runs the validation of a starting process, so it reports the same errors.
//! `--connect` does not modify the database. It writes one Redis key with a one-minute expiry, and
//! writes and deletes one object in each store, because only a write shows that writes succeed.

use crate::args::GlobalArgs;
use crate::commands::goal::files;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::{output, settings};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trued_config::{Config, ConfigLayers, DisplayedValue};
use trued_db::address;
use trued_goals::Goal;
use trued_goals::builtin::write_builtin;
use trued_goals::file::stem;
use trued_goals::overrides::{invalid_override_errors, unknown_goal_errors};
use trued_goals::session::GoalEvaluator;
use trued_model::grant::Role;
use trued_model::humanize::format_count;
use trued_model::rng::Rng;
use trued_planner::library;
use trued_runtime::random;
use trued_server::{ProcessConfig, database, dependencies, stores};

#[derive(Debug, Args)]
pub struct ConfigCommand {
    #[command(subcommand)]
    pub subcommand: ConfigSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigSubcommand {
    /// Validate the configuration as at startup, and the goal overrides. Connects to nothing by
    /// default.
    #[command(after_help = examples(&["trued config check --config trued.toml --connect"]))]
    Check {
        /// Check only the files and directories of these roles: controller, worker, router or
        /// agent. Defaults to all.
        #[arg(value_name = "ROLE")]
        roles: Vec<Role>,
        /// Also connect to the database, Redis and the backup and LFS stores. Does not modify the
        /// database.
        #[arg(long)]
        connect: bool,
    },
    /// Show every key and its value, with passwords masked.
    #[command(after_help = examples(&["trued config show --origin"]))]
    Show {
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
    },
    /// Write the built-in goals and repairs to a directory for editing. Existing files are kept.
    #[command(after_help = examples(&["trued config export-builtins /etc/trued"]))]
    ExportBuiltins {
        /// Directory in which to create `goals` and `repairs`.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

pub async fn run(global: &GlobalArgs, args: &ConfigCommand) -> anyhow::Result<Exit> {
    let process = settings::for_process(global, &[])?;
    let ProcessConfig { config, layers, .. } = &process;
    match &args.subcommand {
        ConfigSubcommand::Check { roles, connect } => {
            let roles = if roles.is_empty() { Role::ALL } else { roles.as_slice() };
            process.validate(roles).await?;
            if roles.contains(&Role::Controller) {
                check_overrides(global, config)?;
            }

            let set_count = layers.explicit_values().count();
            let mut message =
                format!("the configuration is valid; it sets {}", format_count(set_count, "key"));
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
    let goals = directory.join("goals");
    let repairs = directory.join("repairs");
    let context = |path: &Path| format!("writing to {}", path.display());
    let new_goals = write_builtin(&goals).with_context(|| context(&goals))?;
    let new_repairs = library::write_shipped(&repairs).with_context(|| context(&repairs))?;
    let count = new_goals.len() + new_repairs.len();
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
        .map(|DisplayedValue { key, value, origin }| {
            let value = if origins {
                serde_json::json!({ "value": value, "origin": origin.to_string() })
            } else {
                serde_json::json!(value)
            };
            (key.clone(), value)
        })
        .collect();
    output::print_value(global.output, &json, || {
        let lines = entries.iter().map(|DisplayedValue { key, value, origin }| {
            let line = format!("{key} = {value}");
            if origins { format!("{line:<50} # {origin}") } else { line }
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}

/// Placeholder fleet ID for Redis key names, so that no fleet reads the test key.
const PLACEHOLDER_FLEET_ID: &str = "check";

/// Connects to the database and Redis, and describes their status.
async fn check_connectivity(config: &Config) -> anyhow::Result<String> {
    let mut results = Vec::new();
    if config.database.url.is_empty() {
        results.push("no database is configured");
    } else {
        database::open_ready(&config.database.url).await?.close().await;
        results.push("the database is reachable and its schema is up to date");
    }

    let rng = Arc::new(Rng::new(random::seed()?));
    if let Some(redis) = dependencies::redis_transport(config, PLACEHOLDER_FLEET_ID, &rng)? {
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
fn check_overrides(global: &GlobalArgs, config: &Config) -> anyhow::Result<()> {
    let overrides = &config.goal_overrides;
    if overrides.is_empty() {
        return Ok(());
    }

    let directory = files::directory(global)?;
    let files = files::list(&directory)?;
    let names: Vec<_> = files.iter().filter_map(|file| Some(stem(file)?.0)).collect();
    let unknown = unknown_goal_errors(overrides, &names);
    if !unknown.is_empty() {
        let hint = format!("goals are loaded from {}", directory.display());
        return Err(CliError::usage(unknown.join("; ")).hint(hint).into());
    }

    let goals = parse_goals(&files, &offline_evaluator(config)?);
    match invalid_override_errors(overrides, |name| goals.get(name)).as_slice() {
        [] => Ok(()),
        errors => Err(CliError::usage(errors.join("; ")).into()),
    }
}

/// Builds the goal evaluator without connecting to a database.
fn offline_evaluator(config: &Config) -> anyhow::Result<GoalEvaluator> {
    let configured = config.database.url.as_str();
    let url = if configured.is_empty() { FALLBACK_DATABASE_URL } else { configured };
    let evaluator = GoalEvaluator::new(&address::split_hosts(url).swap_remove(0));
    Ok(evaluator.map_err(|problem| CliError::usage(problem.message))?)
}

/// Parses the goals that would be active, keyed by name. Invalid files are left to `goal check`.
fn parse_goals(files: &[PathBuf], evaluator: &GoalEvaluator) -> BTreeMap<String, Goal> {
    let mut goals = BTreeMap::new();
    for file in files {
        let Some((name, variant)) = stem(file) else { continue };
        let matches_engine = variant.is_none_or(|engine| engine == evaluator.engine());
        // A variant for the engine takes precedence over the generic file.
        if !matches_engine || (variant.is_none() && goals.contains_key(name)) {
            continue;
        }
        let Ok(text) = std::fs::read_to_string(file) else { continue };
        if let Ok(goal) = Goal::parse(file, &text, evaluator.engine()) {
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
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- repair: mend\n\
                    -- param: age = 7d\n--\nSELECT 'a' AS key WHERE :age > 0\n";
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
