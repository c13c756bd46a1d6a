//! Where a process exports its traces.

use trued_model::settings::format::http_url;
use trued_model::settings_section;

settings_section! {
    /// The `[telemetry]` section.
    pub struct TelemetrySettings {
        /// OTLP/HTTP trace collector, such as `http://127.0.0.1:4318` or
        /// `https://otel.example:4318`. Empty disables trace export.
        #[format(http_url())]
        otlp: String = String::new(),
    }
}
