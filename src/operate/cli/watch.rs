//! Implements `--watch`: redraws on a terminal, or prints one JSON line per update in a pipe.

use crate::args::{GlobalArgs, OutputFormat};
use crate::failure::Exit;
use crate::output;
use clap::Args;
use serde::Serialize;
use std::io::IsTerminal as _;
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

/// Fetches and prints a value repeatedly until interrupted.
pub async fn watch<T: Serialize>(
    global: &GlobalArgs,
    args: &WatchArgs,
    mut fetch: impl AsyncFnMut() -> anyhow::Result<T>,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<Exit> {
    let interval = args.interval.max(MIN_INTERVAL);
    let redraw = global.output == OutputFormat::Table && std::io::stdout().is_terminal();
    loop {
        let response = fetch().await?;
        if redraw {
            // Only the text is escaped, because `REDRAW` consists of control sequences.
            let text = render(&response);
            output::raw_line(&format!("{REDRAW}{}", output::escape_control_chars(&text)));
        } else {
            output::line(&serde_json::to_string(&response)?);
        }
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Done),
            () = tokio::time::sleep(interval) => {}
        }
    }
}
