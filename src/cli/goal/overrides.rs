//! `trued goal pause`, `resume` and `set`: run-time overrides of a goal's file.

use super::super::args::{ChangeArgs, GlobalArgs, GoalOverrideArgs};
use super::super::client::ApiClient;
use super::super::command_hint::command;
use super::super::failure::{Exit, CliError};
use super::super::output::{self, format_duration};
use trued_config::value;
use trued_api::types::{ChangeResponse, PauseGoalRequest, GoalPause, ResumeGoalRequest, SetOverridesRequest};
use trued_model::Millis;

/// Parses the end of a pause or mute into either a timestamp or a duration.
///
/// # Errors
/// Fails if neither is given.
pub fn parse_end(until: Option<&str>, length: Option<&str>) -> anyhow::Result<(Option<Millis>, Option<Millis>)> {
    match (until, length) {
        (Some(until), _) => {
            let at = chrono::DateTime::parse_from_rfc3339(until)
                .map_err(|error| CliError::usage(error.to_string()))?;
            Ok((Some(at.timestamp_millis()), None))
        }
        (None, Some(length)) => Ok((None, Some(value::duration(length).map_err(CliError::usage)?))),
        (None, None) => Err(CliError::usage("a pause or mute requires an end time")
            .hint("pass --until 2026-03-01T08:00:00Z or --for 2h")
            .into()),
    }
}

/// Pauses a goal.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn pause(global: &GlobalArgs, name: &str, request: PauseGoalRequest) -> anyhow::Result<Exit> {
    let changed: ChangeResponse = ApiClient::new(global)?.post(&["goals", name, "pause"], &request).await?;
    let exit = print_response(global, &changed)?;
    if changed.changed {
        eprintln!("`{}` ends the pause early", command(global, &format!("goal resume {name}")));
    }
    Ok(exit)
}

/// Resumes a paused goal.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn resume(global: &GlobalArgs, name: &str, change: ChangeArgs) -> anyhow::Result<Exit> {
    let request = ResumeGoalRequest { reason: change.reason, dry_run: change.dry_run };
    print_response(global, &ApiClient::new(global)?.post(&["goals", name, "resume"], &request).await?)
}

/// Sets or unsets a goal's overrides.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn set(
    global: &GlobalArgs,
    name: &str,
    values: GoalOverrideArgs,
    reason: String,
    dry_run: bool,
) -> anyhow::Result<Exit> {
    let settings = [("mode", values.mode), ("schedule", values.schedule), ("brake", values.breaker)];
    let mut set: Vec<_> =
        settings.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    set.extend(params(&values.params)?);
    let request = SetOverridesRequest { set, unset: values.unset, reason, dry_run };
    print_response(global, &ApiClient::new(global)?.put(&["goals", name, "settings"], &request).await?)
}

/// Parses `--param` values into override keys and values, rejecting duplicates.
fn params(arguments: &[String]) -> Result<Vec<(String, String)>, CliError> {
    let mut params: Vec<(String, String)> = Vec::new();
    for (name, value) in arguments.iter().filter_map(|argument| argument.split_once('=')) {
        let (name, value) = (name.trim(), value.trim());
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

fn print_response(global: &GlobalArgs, changed: &ChangeResponse) -> anyhow::Result<Exit> {
    output::print_value(global.output, changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Formats a pause for `trued goal show`.
pub fn format_pause(pause: &GoalPause, now: Millis) -> String {
    let until = pause
        .until
        .map_or("until resumed".to_owned(), |until| format!("for another {}", format_duration(until - now)));
    let details = format!("{until}, by {}: {}", pause.by, pause.reason);
    if pause.no_effect {
        return format!("paused    {details}; no effect, because the goal has no repair");
    }
    format!("PAUSED    {details}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn params_accept_prefix_and_require_one_value() {
        let parse = |arguments: &[&str]| params(&arguments.iter().map(|argument| (*argument).to_owned()).collect::<Vec<_>>());
        let size = vec![("param.size".to_owned(), "1B".to_owned())];
        assert_eq!((parse(&["size=1B"]), parse(&["param.size = 1B"])), (Ok(size.clone()), Ok(size)));
        assert!(parse(&["size=1B", "size=2B"]).unwrap_err().message.contains("two values"));
        assert!(parse(&["size="]).unwrap_err().hint.unwrap().ends_with("--unset param.size"));
    }
}
