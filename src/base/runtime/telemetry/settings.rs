//! Where a process exports its metrics and traces.

use std::net::SocketAddr;

use trued_model::settings::format::{address, http_url, optional};
use trued_model::settings_section;

settings_section! {
    /// The `[telemetry]` section.
    pub struct TelemetrySettings {
        /// Address for this process's `/livez`, `/readyz` and `/metrics` endpoints, which use plain
        /// HTTP without authentication. Each process on a host needs its own. If empty, only a
        /// controller serves them, on `http.listen`.
        #[format(optional(address()))]
        metrics_listen: Option<SocketAddr> = None,

        /// OTLP/HTTP trace collector, such as `http://127.0.0.1:4318` or
        /// `https://otel.example:4318`. Empty disables trace export.
        #[format(http_url())]
        otlp: String = String::new(),
    }
}
