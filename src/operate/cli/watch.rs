//! Implements `--watch`: redraws on a terminal, or prints one JSON line per update in a pipe.

use crate::args::{GlobalArgs, OutputFormat};
use crate::failure::Exit;
use crate::output;
use clap::Args;
use serde::Serialize;
use std::io::{IsTerminal as _, Write};
use std::time::Duration;
use trued_model::settings::value;

/// Minimum refresh interval. Faster updates are unreadable and only load the database.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Moves the cursor home and clears the screen.
const REDRAW: &str = "\u{1b}[H\u{1b}[J";

/// Flags of commands that can refresh their output.
#[derive(Debug, Clone, Args)]
pub struct WatchArgs {
    /// Refresh continuously: redraw on a terminal, or print one JSON line per update in a pipe.
    #[arg(long)]
    pub watch: bool,
    /// Refresh interval.
    #[arg(long, default_value = "1s", value_parser = value::duration, value_name = "DURATION")]
    pub interval: Duration,
}

/// Fetches and prints a value repeatedly until interrupted, or until a write to stdout fails.
pub async fn watch<T: Serialize>(
    global: &GlobalArgs,
    args: &WatchArgs,
    fetch: impl AsyncFnMut() -> anyhow::Result<T>,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<Exit> {
    let redraw = global.output == OutputFormat::Table && std::io::stdout().is_terminal();
    print_updates(std::io::stdout(), redraw, args, fetch, render).await
}

async fn print_updates<T: Serialize>(
    mut stdout: impl Write,
    redraw: bool,
    args: &WatchArgs,
    mut fetch: impl AsyncFnMut() -> anyhow::Result<T>,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<Exit> {
    let interval = args.interval.max(MIN_INTERVAL);
    loop {
        let response = fetch().await?;
        let line = if redraw {
            // Only the text is escaped, because `REDRAW` consists of control sequences.
            let text = render(&response);
            format!("{REDRAW}{}", output::escape_control_chars(&text))
        } else {
            let json = serde_json::to_string(&response)?;
            output::escape_control_chars(&json).into_owned()
        };
        if !output::write_line(&mut stdout, &line) {
            // `output::check_written` reports any failure other than a closed pipe.
            return Ok(Exit::Done);
        }
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Done),
            () = tokio::time::sleep(interval) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ends_when_pipe_closes() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let args = WatchArgs { watch: true, interval: MIN_INTERVAL };
        let updates = print_updates(writer, false, &args, async || Ok(1_u8), u8::to_string);
        let exit = tokio::time::timeout(Duration::from_secs(10), updates).await.unwrap();
        assert_eq!(exit.unwrap(), Exit::Done);
    }
}
