//! Logs, metrics and traces of one process. Initialized once at startup and usable from every
//! module.
//!
//! Logs go to stderr as text or JSON lines, filtered by `RUST_LOG`. Commands can also print
//! operator events (target [`EVENT`]) to stdout, one plain line each. Metrics are served at
//! `/metrics`. Only [`traces`] are pushed, and only if an endpoint is configured.

pub mod events;
pub mod metrics;
pub mod traces;

pub use metrics::pushes::PushMetrics;

use events::EventPrinter;
use std::io::Write;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

/// Log target of operator events, such as a repair or a fileserver going down or coming back.
pub const EVENT: &str = "trued::event";

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Initializes logging. `filter` applies if `RUST_LOG` is unset. With `print_events`, operator
/// events also go to stdout. Spans go to `traces`, if given.
///
/// # Errors
/// Fails if `RUST_LOG` is invalid or logging is already initialized.
pub fn init(
    format: LogFormat,
    filter: &str,
    print_events: bool,
    traces: Option<traces::ExportLayer>,
) -> anyhow::Result<()> {
    let filter = match std::env::var("RUST_LOG") {
        Ok(text) if !text.is_empty() => {
            EnvFilter::try_new(&text).map_err(|error| anyhow::anyhow!("RUST_LOG={text:?}: {error}"))?
        }
        _ => EnvFilter::try_new(filter)?,
    };
    let lines =
        tracing_subscriber::fmt::layer().with_writer(|| SingleLineWriter(std::io::stderr())).with_target(false);
    let lines = match format {
        LogFormat::Text => {
            let color = std::io::IsTerminal::is_terminal(&std::io::stderr())
                && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            lines.with_ansi(color).with_filter(filter).boxed()
        }
        LogFormat::Json => lines.json().with_filter(filter).boxed(),
    };
    tracing_subscriber::registry().with(traces).with(print_events.then_some(EventPrinter)).with(lines).try_init()?;
    Ok(())
}

/// Writes each event as one line, so that untrusted text in an error cannot forge log lines.
/// Terminal control sequences are already escaped at this point.
struct SingleLineWriter<W>(W);

impl<W: Write> Write for SingleLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let mut line = event.to_vec();
        // Keep the event's own trailing newline.
        for byte in line.iter_mut().rev().skip(1).filter(|byte| matches!(**byte, b'\n' | b'\r')) {
            *byte = b' ';
        }
        self.0.write_all(&line)?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_newlines_cannot_forge_log_lines() {
        let mut log = Vec::new();
        let event = "WARN git failed error=fatal: no\n14:00:00Z  FORGED\r\n";
        SingleLineWriter(&mut log).write_all(event.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(log).unwrap(), "WARN git failed error=fatal: no 14:00:00Z  FORGED \n");
    }
}
