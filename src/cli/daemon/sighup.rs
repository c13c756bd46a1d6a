//! SIGHUP handling, as used by `systemctl reload`. The process reloads its watched files and logs
//! which changed settings need a restart.
//!
//! A process attached to a terminal keeps the default action and exits, because its output would
//! fail once the terminal is gone. Use `nohup` to detach it.

use super::super::args::GlobalArgs;
use super::super::settings;
use trued_config::ConfigLayers;
use trued_runtime::shutdown::{Shutdown, request_reload, failpoint};
use trued_runtime::telemetry::EVENT;
use std::io::{IsTerminal as _, stderr, stdin, stdout};
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Installs the SIGHUP handler. `layers` is the configuration in use, and `reload_message`
/// describes the reloaded files in the log.
pub fn install(shutdown: &Shutdown, global: &GlobalArgs, layers: ConfigLayers, reload_message: &'static str) {
    if stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal() {
        return;
    }
    // Registering a listener disables the default action from here on.
    if signal(SignalKind::hangup()).is_err() {
        tracing::warn!("cannot install the SIGHUP handler; SIGHUP will terminate the process");
        return;
    }
    let (global, layers) = (global.clone(), Arc::new(layers));
    shutdown.spawn("SIGHUP", move |stop| handle_signals(global.clone(), Arc::clone(&layers), reload_message, stop));
}

async fn handle_signals(global: GlobalArgs, layers: Arc<ConfigLayers>, reload_message: &'static str, stop: CancellationToken) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            Some(()) = hangup.recv() => {}
        }
        failpoint("hangup.heard");
        request_reload();
        match settings::changed_keys(&global, &layers) {
            Ok(changed) if changed.is_empty() => {
                tracing::info!(target: EVENT, "SIGHUP: {reload_message}; no settings have changed since startup");
            }
            Ok(changed) => {
                let changed = changed.join(", ");
                tracing::info!(target: EVENT, "SIGHUP: {reload_message}; these changes require a restart: {changed}");
            }
            Err(error) => {
                tracing::error!(target: EVENT, "SIGHUP: {reload_message}; the configuration is invalid and a restart would fail: {error}");
            }
        }
    }
}
