//! Process infrastructure shared by all components: shutdown, telemetry, TLS, listeners and
//! subprocesses.

pub mod body;
pub mod clock;
pub mod listener;
pub mod shutdown;
pub mod subprocess;
pub mod telemetry;
pub mod tls;
