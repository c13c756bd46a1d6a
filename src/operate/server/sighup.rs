//! Handles SIGHUP (`systemctl reload`): reloads the watched files, and logs which changed settings
//! need a restart.
//!
//! A process attached to a terminal keeps the default action and exits, because its output would
//! fail once the terminal is gone. Use `nohup` to detach it.

use std::io::{IsTerminal as _, stderr, stdin, stdout};
use std::path::PathBuf;
use std::sync::Arc;

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use trued_config::ConfigLayers;
use trued_runtime::shutdown::{Shutdown, failpoint, request_reload};
use trued_runtime::telemetry::EVENT;

use crate::settings;

/// Installs the SIGHUP handler. `layers` is the configuration in use, and `reload_message`
/// describes the reloaded files in the log.
pub(crate) fn handle_sighup(
    shutdown: &Shutdown,
    file: Option<PathBuf>,
    layers: ConfigLayers,
    reload_message: &'static str,
) {
    if stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal() {
        return;
    }
    // Registering a listener disables the default action from here on.
    if let Err(error) = signal(SignalKind::hangup()) {
        tracing::warn!(
            %error,
            "cannot install the SIGHUP handler; SIGHUP will terminate the process"
        );
        return;
    }
    let layers = Arc::new(layers);
    shutdown.spawn("SIGHUP", move |stop| {
        reload_on_sighup(file.clone(), Arc::clone(&layers), reload_message, stop)
    });
}

async fn reload_on_sighup(
    file: Option<PathBuf>,
    layers: Arc<ConfigLayers>,
    reload_message: &'static str,
    stop: CancellationToken,
) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    while stop.run_until_cancelled(hangup.recv()).await.flatten().is_some() {
        failpoint("sighup.received");
        request_reload();
        match settings::changed_keys(file.as_deref(), &layers) {
            Ok(changed) if changed.is_empty() => tracing::info!(
                target: EVENT,
                "SIGHUP: {reload_message}; no settings have changed since startup"
            ),
            Ok(changed) => tracing::info!(
                target: EVENT,
                "SIGHUP: {reload_message}; these changes require a restart: {}",
                changed.join(", ")
            ),
            Err(error) => tracing::error!(
                target: EVENT,
                "SIGHUP: {reload_message}; the configuration is invalid and a restart would fail: \
                 {error}"
            ),
        }
    }
}
