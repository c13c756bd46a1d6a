//! Sends readiness, stopping and watchdog notifications to systemd.
//!
//! Does nothing without a service manager. The watchdog pings come from an ordinary task, so
//! systemd restarts a process whose runtime has stalled.

use std::time::Duration;

use sd_notify::NotifyState;
use trued_runtime::periodic::Ticker;
use trued_runtime::shutdown::Shutdown;

/// How long the service manager must wait after each call of [`starting`].
const START_EXTENSION: Duration = Duration::from_mins(1);
/// Watchdog pings per watchdog period, so that one late ping does not cause a restart.
const PINGS_PER_PERIOD: u32 = 3;
const MIN_PING_INTERVAL: Duration = Duration::from_millis(100);

/// Reports why the process is not ready, and postpones the start timeout.
pub fn starting(reason: &str) {
    send(&[NotifyState::Status(reason), extend_timeout(START_EXTENSION)]);
}

/// Reports readiness, and starts the watchdog pings if they are enabled.
pub fn ready(shutdown: &Shutdown) {
    send(&[NotifyState::Ready, NotifyState::Status("ready")]);
    let Some(period) = sd_notify::watchdog_enabled() else { return };
    let interval = (period / PINGS_PER_PERIOD).max(MIN_PING_INTERVAL);
    shutdown.spawn("watchdog", move |stop| async move {
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(interval).await {
            send(&[NotifyState::Watchdog]);
        }
    });
}

/// Reports that shutdown has begun and may take up to `timeout`.
pub fn stopping(timeout: Duration) {
    send(&[NotifyState::Stopping, extend_timeout(timeout)]);
}

fn extend_timeout(extension: Duration) -> NotifyState<'static> {
    NotifyState::ExtendTimeoutUsec(u32::try_from(extension.as_micros()).unwrap_or(u32::MAX))
}

fn send(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::process::Command;

    fn project_path(path: &str) -> PathBuf {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../..")).join(path)
    }

    /// Returns the names and contents of the packaged systemd units.
    fn units() -> Vec<(String, String)> {
        let all = std::fs::read_dir(project_path("packaging/systemd")).unwrap().map(Result::unwrap);
        all.map(|unit| {
            (unit.file_name().into_string().unwrap(), std::fs::read_to_string(unit.path()).unwrap())
        })
        .collect()
    }

    #[test]
    fn unit_users_and_credentials_are_created_or_documented() {
        let users =
            std::fs::read_to_string(project_path("packaging/sysusers.d/trued.conf")).unwrap();
        let guide = std::fs::read_to_string(project_path("packaging/README.md")).unwrap();
        let units = units();
        assert_eq!(units.len(), 4);
        for (unit, text) in units {
            for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
                match key {
                    "User" | "Group" | "SupplementaryGroups" => {
                        let is_created =
                            users.lines().any(|line| line.starts_with(&format!("u {value} ")));
                        assert!(is_created, "{unit}: sysusers.d does not create {value}");
                    }
                    "EnvironmentFile" | "ReadWritePaths" => {
                        for path in value.split(' ') {
                            let path = path.trim_start_matches('-').replace("%i", "fs-1");
                            assert!(guide.contains(&path), "{unit}: {path} is not documented");
                        }
                    }
                    "StateDirectory" => {
                        let flag = format!("--credentials %S/{value}/credentials.json");
                        assert!(text.contains(&flag), "{unit}: cannot write its credentials");
                    }
                    "LoadCredential" => {
                        let (name, path) = value.split_once(':').unwrap();
                        let file = path.rsplit('/').next().unwrap().replace("%i", "fs-1");
                        assert!(guide.contains(&file), "{unit}: {path} is not documented");
                        let is_optional = text.contains(&format!("\nSetCredential={name}:\\n\n"));
                        assert_eq!(
                            is_optional,
                            name.ends_with("-password"),
                            "{unit}: {name} must be optional only if it is a password"
                        );
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    #[ignore = "needs systemd"]
    fn units_pass_systemd_analyze() {
        let directory = tempfile::tempdir().unwrap();
        let mut verify = Command::new("systemd-analyze");
        verify.args(["verify", "--man=no"]);
        for (unit, text) in units() {
            let path = directory.path().join(unit);
            // The binary is not installed on the test machine.
            std::fs::write(&path, text.replace("/usr/bin/trued", "/bin/true")).unwrap();
            verify.arg(path);
        }
        let Ok(output) = verify.output() else {
            trued_testkit::skip("systemd-analyze is not installed");
            return;
        };
        // The output also covers the host's own units.
        let stderr = String::from_utf8_lossy(&output.stderr);
        let problems: Vec<&str> = stderr.lines().filter(|line| line.contains("trued-")).collect();
        assert!(problems.is_empty(), "{problems:#?}");
    }
}
