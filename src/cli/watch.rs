//! Implements `--watch`: redraws on a terminal, or prints one JSON line per update in a pipe.

use super::args::{GlobalArgs, OutputFormat, WatchArgs};
use super::failure::{CliError, Exit};
use super::output;
use serde::Serialize;
use std::io::IsTerminal as _;
use std::time::Duration;
use trued_config::value;

/// Minimum refresh interval. Faster updates are unreadable and only load the database.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Moves the cursor home and clears the screen.
const REDRAW: &str = "\u{1b}[H\u{1b}[J";

/// Fetches and prints a value repeatedly until interrupted.
///
/// # Errors
/// Fails if the API is unreachable.
pub async fn watch<T: Serialize>(
    global: &GlobalArgs,
    args: &WatchArgs,
    mut fetch: impl AsyncFnMut() -> anyhow::Result<T>,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<Exit> {
    let interval = u64::try_from(value::duration(&args.interval).map_err(CliError::usage)?)
        .unwrap_or_default();
    let interval = Duration::from_millis(interval).max(MIN_INTERVAL);
    let redraw = global.output == OutputFormat::Table && std::io::stdout().is_terminal();
    loop {
        let response = fetch().await?;
        if redraw {
            output::raw_line(&format!(
                "{REDRAW}{}",
                output::escape_control_chars(&render(&response))
            ));
        } else {
            output::line(&serde_json::to_string(&response)?);
        }
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Done),
            () = tokio::time::sleep(interval) => {}
        }
    }
}
