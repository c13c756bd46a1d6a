//! Adds the causes of errors to JSON log lines.

use std::error::Error;
use std::fmt;

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use trued_model::humanize::error_chain;

/// Wraps the JSON format of `tracing-subscriber`, which prints only an error's own message. Its
/// text format already prints the sources.
pub(super) struct WithCauses<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for WithCauses<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = JsonLine(String::new());
        self.0.format_event(ctx, Writer::new(&mut line.0), event)?;
        event.record(&mut line);
        writer.write_str(&line.0)
    }
}

/// A formatted event. Visiting an error field replaces its message with the whole chain.
struct JsonLine(String);

impl Visit for JsonLine {
    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}

    fn record_error(&mut self, field: &Field, error: &(dyn Error + 'static)) {
        // Quotes inside JSON strings are escaped, so another field's value cannot match.
        let member = |text: String| format!("\"{}\":{}", field.name(), Value::String(text));
        self.0 = self.0.replacen(&member(error.to_string()), &member(error_chain(error)), 1);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead as _};
    use std::sync::Mutex;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("reading \"rows\"")]
    struct ReadError(#[source] io::Error);

    #[test]
    fn error_field_includes_causes() {
        let (reader, writer) = io::pipe().unwrap();
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(Mutex::new(writer))
            .json()
            .map_event_format(WithCauses);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            let error = ReadError(io::Error::other("connection reset"));
            tracing::warn!(error = &error as &dyn Error, "query failed");
        });

        let mut text = String::new();
        io::BufReader::new(reader).read_line(&mut text).unwrap();
        let line: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(line["fields"]["error"], "reading \"rows\": connection reset");
    }
}
