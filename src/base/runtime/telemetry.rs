//! Logs, metrics and traces of one process. Initialized once at startup and usable from every
//! module.
//!
//! Logs go to stderr as text or JSON lines, filtered by level. Commands can also print
//! operator events (target [`EVENT`]) to stdout, one plain line each. Metrics are served at
//! `/metrics`. Only [`traces`] are pushed, and only if an endpoint is configured.

mod journal;
mod json;
mod log_limit;
pub mod metrics;
mod settings;
pub mod traces;

use std::error::Error;
use std::io::Write;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};
use trued_model::Timestamp;
use trued_model::humanize::escape_control_chars;

pub use journal::priority_prefix;
pub use log_limit::LogLimit;
pub use settings::TelemetrySettings;

/// Log target of operator events, such as a repair or a fileserver going down or coming back.
pub const EVENT: &str = "trued::event";

/// Logs a warning if the first argument is true, and otherwise the same line at INFO.
#[macro_export]
macro_rules! warn_or_info {
    ($is_failure:expr, $($line:tt)+) => {
        if $is_failure {
            ::tracing::warn!($($line)+);
        } else {
            ::tracing::info!($($line)+);
        }
    };
}

/// Makes an error a field of a log line. Unlike `%error`, the field includes the error's causes.
pub fn with_causes(error: &(impl Error + 'static)) -> &(dyn Error + 'static) {
    error
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Where operator events go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventOutput {
    /// To the log, like every other line.
    Log,
    /// To stdout, as one plain line each.
    Stdout,
}

/// Builds the log filter for `level`. Libraries never log below INFO, because they would log
/// protocol data.
fn log_filter(level: Level, events: EventOutput) -> String {
    let mut filter = match level {
        Level::ERROR | Level::WARN => format!("{level},sqlx=error,russh=off"),
        _ => format!("info,trued={level},sqlx=warn,russh=off"),
    };
    if events == EventOutput::Stdout {
        filter.push_str(",trued::event=off");
        // Debug rules and demotions log at INFO, and an operator needs them as much as events.
        if level == Level::WARN {
            filter.push_str(",trued_replication::reads=info");
            filter.push_str(",trued_replication::health_tracker=info");
        }
    }
    filter
}

/// Initializes logging at `level`. Spans go to `traces`, if given.
pub fn init(
    format: LogFormat,
    level: Level,
    events: EventOutput,
    traces: Option<traces::ExportLayer>,
) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(log_filter(level, events))?;
    let lines = tracing_subscriber::fmt::layer().with_writer(StderrLines).with_target(false);
    let lines = match format {
        LogFormat::Text => {
            let color = std::io::IsTerminal::is_terminal(&std::io::stderr())
                && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            lines.with_ansi(color).with_filter(filter).boxed()
        }
        LogFormat::Json => {
            lines.json().map_event_format(json::WithCauses).with_filter(filter).boxed()
        }
    };
    tracing_subscriber::registry()
        .with(traces)
        .with((events == EventOutput::Stdout).then_some(EventPrinter))
        .with(lines)
        .try_init()?;
    Ok(())
}

/// Creates the writer of each log line.
struct StderrLines;

impl<'a> MakeWriter<'a> for StderrLines {
    type Writer = SingleLineWriter<std::io::Stderr>;

    fn make_writer(&'a self) -> Self::Writer {
        SingleLineWriter { output: std::io::stderr(), prefix: "" }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        let output = std::io::stderr();
        let prefix = priority_prefix(&output, *metadata.level());
        SingleLineWriter { output, prefix }
    }
}

/// Writes each event as one line, so that untrusted text in an error cannot forge log lines.
/// Terminal control sequences are already escaped at this point.
struct SingleLineWriter<W> {
    output: W,
    prefix: &'static str,
}

impl<W: Write> Write for SingleLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let mut line = [self.prefix.as_bytes(), event].concat();
        // Keep the event's own trailing newline.
        for byte in line.iter_mut().rev().skip(1).filter(|byte| matches!(**byte, b'\n' | b'\r')) {
            *byte = b' ';
        }
        self.output.write_all(&line)?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.output.flush()
    }
}

/// Prints events with the target [`EVENT`].
#[derive(Debug, Clone, Copy)]
pub struct EventPrinter;

impl<S: Subscriber> Layer<S> for EventPrinter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() != EVENT {
            return;
        }
        let mut message = MessageVisitor(String::new());
        event.record(&mut message);
        let mut line = format_event_line(crate::clock::now(), &message.0);
        line.insert_str(0, priority_prefix(std::io::stdout(), *event.metadata().level()));
        // The output is informational, so ignore a closed stdout.
        let _ = std::io::stdout().lock().write_all(line.as_bytes());
    }
}

/// Formats an event as one line. Line breaks are replaced and terminal control characters are
/// escaped.
fn format_event_line(now: Timestamp, message: &str) -> String {
    let time = chrono::DateTime::from_timestamp_millis(now.as_millis()).unwrap_or_default();
    format!(
        "{}  {}\n",
        time.format("%H:%M:%SZ"),
        escape_control_chars(&message.replace(['\n', '\r'], " "))
    )
}

/// Extracts an event's message.
struct MessageVisitor(String);

impl Visit for MessageVisitor {
    // The event's message arrives as format arguments. Ignore string fields, even one with the same
    // name.
    fn record_str(&mut self, _: &Field, _: &str) {}

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_applies_to_own_crates_only() {
        let enabled = |level| {
            let filter = EnvFilter::try_new(log_filter(level, EventOutput::Log)).unwrap();
            tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
                [
                    tracing::enabled!(target: "trued_agent::server", Level::WARN),
                    tracing::enabled!(target: "trued_agent::server", Level::DEBUG),
                    tracing::enabled!(target: "rustls::server", Level::DEBUG),
                ]
            })
        };
        assert_eq!(enabled(Level::ERROR), [false, false, false]);
        assert_eq!(enabled(Level::INFO), [true, false, false]);
        assert_eq!(enabled(Level::DEBUG), [true, true, false]);
    }

    #[test]
    fn embedded_newlines_cannot_forge_log_lines() {
        let mut log = Vec::new();
        let event = "WARN git failed error=fatal: no\n14:00:00Z  FORGED\r\n";
        SingleLineWriter { output: &mut log, prefix: "" }.write_all(event.as_bytes()).unwrap();
        assert_eq!(
            String::from_utf8(log).unwrap(),
            "WARN git failed error=fatal: no 14:00:00Z  FORGED \n"
        );
    }

    #[test]
    fn formats_event_as_one_timestamped_line() {
        assert_eq!(
            format_event_line(Timestamp::from_secs(3_723), "fs-2 is\noffline"),
            "01:02:03Z  fs-2 is offline\n"
        );
        assert_eq!(
            format_event_line(Timestamp::EPOCH, "a\u{1b}[2J\r\u{202e}b"),
            "00:00:00Z  a\\u001b[2J \\u202eb\n"
        );
    }
}
