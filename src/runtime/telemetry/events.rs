//! Prints operator events to stdout as plain lines with a timestamp and a message.

use trued_model::humanize::escape_control_chars;
use std::io::Write as _;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Prints events with the target [`EVENT`](super::EVENT).
#[derive(Debug, Clone, Copy)]
pub struct EventPrinter;

impl<S: Subscriber> Layer<S> for EventPrinter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() != super::EVENT {
            return;
        }
        let mut message = MessageVisitor(String::new());
        event.record(&mut message);
        let line = line(crate::clock::now(), &message.0);
        // The output is informational, so ignore a closed stdout.
        let _ = std::io::stdout().lock().write_all(line.as_bytes());
    }
}

/// Formats an event as one line. Line breaks are replaced and terminal control characters are
/// escaped.
fn line(now: trued_model::Millis, message: &str) -> String {
    let time = chrono::DateTime::from_timestamp_millis(now).unwrap_or_default();
    format!("{}  {}\n", time.format("%H:%M:%SZ"), escape_control_chars(&message.replace(['\n', '\r'], " ")))
}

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
    fn formats_event_as_one_timestamped_line() {
        assert_eq!(line(3_723_000, "fs-2 is\noffline"), "01:02:03Z  fs-2 is offline\n");
        assert_eq!(line(0, "a\u{1b}[2J\r\u{202e}b"), "00:00:00Z  a\\u001b[2J \\u202eb\n");
    }
}
