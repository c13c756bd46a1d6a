//! `trued goal approve`, `pause`, `resume`, `set` and `undo`: change how an active goal runs.

use super::apply::ApplyArgs;
use crate::args::{ChangeArgs, GlobalArgs, validate_schedule};
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use trued_api_types::{
    ApproveBreakers, ApproveRequest, PauseGoal, PauseGoalRequest, ResumeGoal, ResumeGoalRequest,
    SetOverrides, SetOverridesRequest, UndoRevision, UndoRevisionRequest,
};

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
    /// Times at which repairs may start, such as 'SAT,SUN 22:00-06:00 Europe/Berlin', or none.
    #[arg(long, value_name = "WINDOW")]
    pub window: Option<String>,
    /// Circuit breaker threshold: a count or percentage of findings above which new repairs are
    /// blocked, or none.
    #[arg(long = "breaker-threshold", value_name = "THRESHOLD")]
    pub breaker: Option<String>,
    /// Override a parameter of the goal; may be repeated.
    #[arg(long = "param", value_name = "NAME=VALUE", value_parser = validate_param)]
    pub params: Vec<String>,
    /// Remove an override: mode, schedule, window, breaker or param.NAME; may be repeated.
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
}

impl GoalOverrideArgs {
    pub(super) fn into_request(
        self,
        confirm: Option<u64>,
        reason: String,
        dry_run: bool,
    ) -> Result<SetOverridesRequest, CliError> {
        let settings = [
            ("mode", self.mode),
            ("schedule", self.schedule),
            ("window", self.window),
            ("breaker", self.breaker),
        ];
        let mut set = Vec::new();
        for (key, value) in settings {
            if let Some(value) = value {
                set.push((key.to_owned(), value));
            }
        }
        set.extend(parse_params(&self.params)?);
        Ok(SetOverridesRequest { set, unset: self.unset, confirm, reason, dry_run })
    }
}

fn validate_param(text: &str) -> Result<String, String> {
    if text.contains('=') { Ok(text.to_owned()) } else { Err("expected NAME=VALUE".to_owned()) }
}

/// Parses `--param` values into override keys and values, rejecting duplicates.
fn parse_params(arguments: &[String]) -> Result<Vec<(String, String)>, CliError> {
    let mut params: Vec<(String, String)> = Vec::new();
    for (name, value) in arguments.iter().filter_map(|argument| argument.split_once('=')) {
        let name = name.trim();
        let value = value.trim();
        let key = format!("param.{}", name.strip_prefix("param.").unwrap_or(name));
        if value.is_empty() {
            return Err(CliError::usage(format!("{key} has no value"))
                .hint(format!("to remove the override, use --unset {key}")));
        }
        if params.iter().any(|(other, _)| *other == key) {
            return Err(CliError::usage(format!("{key} was given two values")));
        }
        params.push((key, value.to_owned()));
    }
    Ok(params)
}

pub(super) async fn approve(
    global: &GlobalArgs,
    goal: Option<String>,
    breaker: Option<String>,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let ApplyArgs { confirm, change, .. } = args;
    let reason =
        change.reason.ok_or_else(|| CliError::missing_reason("approving requires --reason"))?;
    let request = ApproveRequest { goal, breaker, confirm, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(ApproveBreakers, &request).await?;
    output::print_change(global.output, &changed)
}

pub(super) async fn pause(
    global: &GlobalArgs,
    name: &str,
    request: &PauseGoalRequest,
) -> anyhow::Result<Exit> {
    let changed = ApiClient::new(global)?.call_with(PauseGoal::new(name), request).await?;
    let exit = output::print_change(global.output, &changed)?;
    if changed.changed {
        eprintln!("`{}` ends the pause early", command(global, &format!("goal resume {name}")));
    }
    Ok(exit)
}

pub(super) async fn resume(
    global: &GlobalArgs,
    name: &str,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = ResumeGoalRequest { reason: change.reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(ResumeGoal::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

pub(super) async fn set(
    global: &GlobalArgs,
    name: &str,
    request: &SetOverridesRequest,
) -> anyhow::Result<Exit> {
    // The server runs the goal's query to count its subjects.
    let client = ApiClient::new(global)?.with_long_timeout();
    let changed = client.call_with(SetOverrides::new(name), request).await?;
    output::print_change(global.output, &changed)
}

pub(super) async fn undo(
    global: &GlobalArgs,
    revision: i64,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = UndoRevisionRequest { revision, reason: change.reason, dry_run: change.dry_run };
    let client = ApiClient::new(global)?.with_long_timeout();
    let response = client.call_with(UndoRevision, &request).await?;
    output::print_value(global.output, &response, || response.message.clone())?;
    Ok(undo_exit(response.unreversed))
}

fn undo_exit(unreversed: u64) -> Exit {
    if unreversed == 0 { Exit::Done } else { Exit::Failed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_fails_unless_everything_was_reversed() {
        assert!(matches!(undo_exit(0), Exit::Done));
        assert!(matches!(undo_exit(1), Exit::Failed));
    }

    #[test]
    fn params_accept_prefix_and_require_one_value() {
        let parse = |arguments: &[&str]| {
            parse_params(
                &arguments.iter().map(|argument| (*argument).to_owned()).collect::<Vec<_>>(),
            )
        };
        let size = vec![("param.size".to_owned(), "1B".to_owned())];
        assert_eq!(parse(&["size=1B"]), Ok(size.clone()));
        assert_eq!(parse(&["param.size = 1B"]), Ok(size));
        assert!(parse(&["size=1B", "size=2B"]).unwrap_err().message.contains("two values"));
        assert!(parse(&["size="]).unwrap_err().hint.unwrap().ends_with("--unset param.size"));
    }
}
