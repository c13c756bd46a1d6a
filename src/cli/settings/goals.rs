//! Validates goal overrides in the configuration (`[goal.NAME]`) against the goal files.
//!
//! `config check` rejects invalid overrides. Startup only logs them, and `status` reports
//! `SETTING_UNFIT` until they are fixed. Goal files can change or disappear at run time, and that
//! must not prevent a controller from restarting.

use super::super::args::GlobalArgs;
use super::super::failure::CliError;
use super::super::goal::files;
use super::setting;
use trued_config::Config;
use trued_db::address;
use trued_goals::Goal;
use trued_goals::file::stem;
use trued_goals::session::GoalEvaluator;
use trued_goals::overrides::{invalid_override_errors, unknown_goal_errors};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Selects goal variants when no database is configured. `trued up` uses SQLite by default.
const FALLBACK_DATABASE_URL: &str = "sqlite:trued.db";

/// Rejects overrides that do not match the goal files. Does not connect to a database.
///
/// # Errors
/// The error lists the line, key and allowed values of each invalid override.
pub fn check(global: &GlobalArgs, config: &Config) -> anyhow::Result<()> {
    let settings: Vec<_> = config.goals.overrides.iter().cloned().map(setting).collect();
    if settings.is_empty() {
        return Ok(());
    }
    let directory = files::directory(global)?;
    let files = match files::all(&directory) {
        Ok(files) => files,
        // An agent host may share the fleet's configuration without having goal files.
        Err(error) => {
            tracing::warn!("{error}: [goal.NAME] overrides were not validated");
            return Ok(());
        }
    };
    let names: Vec<_> = files.iter().filter_map(|file| Some(stem(file)?.0)).collect();
    let unknown = unknown_goal_errors(&settings, &names);
    if !unknown.is_empty() {
        let hint = format!("goals are loaded from {}", directory.display());
        return Err(CliError::usage(unknown.join("; ")).hint(hint).into());
    }
    let goals = parse_goals(&files, &source(config)?);
    match invalid_override_errors(&settings, |name| goals.get(name)).as_slice() {
        [] => Ok(()),
        errors => Err(CliError::usage(errors.join("; ")).into()),
    }
}

/// Builds the query source for goals without connecting to it.
fn source(config: &Config) -> anyhow::Result<GoalEvaluator> {
    let url = Some(config.database_url.as_str()).filter(|url| !url.is_empty()).unwrap_or(FALLBACK_DATABASE_URL);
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
    fn invalid_override_reports_line_and_allowed_values() {
        let directory = tempfile::tempdir().unwrap();
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- repair: mend\n-- param: age = 7d\n--\nSELECT 'a' AS key WHERE :age > 0\n";
        std::fs::write(directory.path().join("x.sqlite.sql"), text).unwrap();
        std::fs::write(directory.path().join("x.sql"), text.replace("age", "other")).unwrap();
        std::fs::write(directory.path().join("broken.sql"), "SELECT").unwrap();
        let files = files::all(directory.path()).unwrap();
        let goals = parse_goals(&files, &GoalEvaluator::new(FALLBACK_DATABASE_URL).unwrap());
        let set = |goal: &str, name: &str, value: &str| GoalOverride {
            goal: goal.into(),
            name: name.into(),
            value: value.into(),
            origin: "trued.toml:3".into(),
        };
        let good = [set("x", "param.age", "1d"), set("x", "mode", "observe"), set("broken", "param.y", "1")];
        let misfits = |set: &[GoalOverride]| invalid_override_errors(set, |name| goals.get(name));
        assert_eq!(misfits(&good), Vec::<String>::new());
        let invalid = [set("x", "param.aeg", "1d"), set("x", "param.age", "soon"), set("x", "brake", "much")];
        let messages = misfits(&invalid);
        assert_eq!(messages.len(), 3, "{messages:?}");
        assert!(messages.iter().all(|message| message.starts_with("trued.toml:3: goal.x.")), "{messages:?}");
        assert!(
            messages[0].contains("did you mean \"param.age\"? (keys: mode, schedule, brake, param.age)"),
            "{messages:?}"
        );
        assert!(messages[1].contains("\"soon\" is not of the kind"), "{messages:?}");
    }
}
