//! Supervises agents as child processes.
//!
//! Each child exits when its stdin pipe closes, so it never outlives the parent. Each has its own
//! process group, so Ctrl-C reaches only the parent, which then stops the children in order.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_config::ConfigLayers;
use trued_model::ByteSize;
use trued_model::backoff::Backoff;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::EVENT;

use super::LocalFleetOptions;
use super::fleet::LocalFileserver;

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Uptime after which the restart delay is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_mins(1);

/// Time a child has to exit before it is killed. Longer than the agent's own shutdown timeout.
const EXIT_TIMEOUT: Duration = Duration::from_millis(8_500);

/// The configuration sections that an agent reads.
const AGENT_SECTIONS: [&str; 5] =
    ["agent.", "fetch_cache.", "admission.", "operation_log.", "telemetry."];

struct RunningAgent {
    child: Child,
    /// Held separately, because waiting for the child would close it.
    stdin: Option<ChildStdin>,
}

impl RunningAgent {
    /// Stops the agent by closing its stdin, and kills it if it does not exit in time.
    async fn terminate(mut self, name: &str) {
        drop(self.stdin);
        if tokio::time::timeout(EXIT_TIMEOUT, self.child.wait()).await.is_err() {
            tracing::warn!("the agent of {name} did not exit in time; killing it");
            if let Err(error) = self.child.kill().await {
                tracing::warn!(%error, "cannot kill the agent of {name}");
            }
        }
    }
}

/// Supervisor for the agents of `trued up`.
#[derive(Debug, Clone)]
pub struct AgentSupervisor {
    /// Path of the executable, resolved at startup. It cannot be resolved after the binary has been
    /// replaced.
    executable: PathBuf,
    members: Vec<LocalFileserver>,
    respawn: bool,
    /// The disk capacity that each agent reports.
    capacity: ByteSize,
    /// Removed from the agents' environment, because the parent has already warned about them.
    unknown_variables: Vec<String>,
    /// The parent's settings. Agents do not read the configuration file, because a half-finished
    /// edit would prevent a restart.
    variables: Vec<(String, String)>,
    log_flags: Vec<String>,
    pids: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl AgentSupervisor {
    pub fn new(
        members: Vec<LocalFileserver>,
        options: &LocalFleetOptions,
        capacity: ByteSize,
        layers: &ConfigLayers,
    ) -> anyhow::Result<Self> {
        let executable = std::env::current_exe().context("locating the trued executable")?;
        Ok(Self {
            executable,
            members,
            respawn: options.respawn,
            capacity,
            unknown_variables: layers
                .unknown_variables()
                .map(|(name, _)| name.to_owned())
                .collect(),
            variables: agent_environment(layers),
            log_flags: options.log_flags.clone(),
            pids: Arc::default(),
        })
    }

    /// Starts all agents, each with a supervising task.
    pub fn start(&self, shutdown: &Shutdown) -> anyhow::Result<()> {
        for member in &self.members {
            let running = self.spawn(member)?;
            let supervisor = self.clone();
            let member = member.clone();
            let stop = shutdown.token();
            shutdown.spawn_once(async move { supervisor.supervise(&member, running, &stop).await });
        }
        Ok(())
    }

    /// Returns one line per agent with its name, PID, URL and storage root.
    pub fn status_lines(&self) -> Vec<String> {
        let pids = self.pids.lock();
        let line = |member: &LocalFileserver| {
            let pid = pids.get(&member.name).map_or("-".to_owned(), ToString::to_string);
            format!(
                "fileserver   {}  pid {pid}  https://127.0.0.1:{}  {}",
                member.name,
                member.port,
                member.root.display()
            )
        };
        self.members.iter().map(line).collect()
    }

    fn spawn(&self, member: &LocalFileserver) -> anyhow::Result<RunningAgent> {
        let mut command = Command::new(&self.executable);
        for name in &self.unknown_variables {
            command.env_remove(name);
        }
        for (name, value) in &self.variables {
            command.env(name, value);
        }
        let mut child = command
            .args(self.arguments(member))
            .arg("--until-stdin-closes")
            .args(&self.log_flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("starting the agent of {}", member.name))?;
        if let Some(pid) = child.id() {
            self.pids.lock().insert(member.name.clone(), pid);
        }
        let stdin = child.stdin.take();
        Ok(RunningAgent { child, stdin })
    }

    fn arguments(&self, member: &LocalFileserver) -> Vec<String> {
        vec![
            "agent".to_owned(),
            "--credentials".to_owned(),
            member.credentials.display().to_string(),
            "--root".to_owned(),
            member.root.display().to_string(),
            "--listen".to_owned(),
            format!("127.0.0.1:{}", member.port),
            "--capacity".to_owned(),
            self.capacity.as_u64().to_string(),
        ]
    }

    /// Restarts an agent with backoff when it exits, if enabled, and terminates it on `stop`.
    async fn supervise(
        &self,
        member: &LocalFileserver,
        mut running: RunningAgent,
        stop: &CancellationToken,
    ) {
        let name = &member.name;
        let mut restarts = 0;
        loop {
            let started = Instant::now();
            let status = tokio::select! {
                status = running.child.wait() => status,
                () = stop.cancelled() => return running.terminate(name).await,
            };
            let exit_description = status.map_or_else(|error| error.to_string(), describe_exit);
            self.pids.lock().remove(name);

            if !self.respawn {
                let manual_command = format!("trued {}", self.arguments(member).join(" "));
                tracing::warn!(
                    target: EVENT,
                    "the agent of {name} {exit_description}; restart it manually with: \
                     {manual_command}"
                );
                return;
            }

            if started.elapsed() > BACKOFF_RESET_UPTIME {
                restarts = 0;
            }
            let mut delay = RESTART_BACKOFF.delay(restarts);
            tracing::warn!(
                target: EVENT,
                "the agent of {name} {exit_description}; restarting in {delay:?}"
            );
            running = loop {
                if stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_none() {
                    return;
                }
                restarts += 1;
                delay = RESTART_BACKOFF.delay(restarts);
                match self.spawn(member) {
                    Ok(running) => break running,
                    Err(error) => {
                        tracing::error!(target: EVENT, "{error:#}; retrying in {delay:?}");
                    }
                }
            };
        }
    }
}

/// Converts the explicitly set keys of [`AGENT_SECTIONS`] to environment variables.
fn agent_environment(layers: &ConfigLayers) -> Vec<(String, String)> {
    let is_agent_key = |name: &str| AGENT_SECTIONS.iter().any(|prefix| name.starts_with(prefix));
    let variable = |name: &str| format!("TRUED_{}", name.to_uppercase().replace('.', "__"));
    let set = layers.explicit_values().filter(|(name, _)| is_agent_key(name));
    set.map(|(name, value)| (variable(name), value.clone().into_text())).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "ended".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_agent_settings_through_environment() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("trued.toml");
        let none = directory.path().join("none");
        let text = "agent.max_concurrent_uploads = 7\nworker.concurrency = 3\n\
                    fetch_cache.max_size = 0\nadmission.cpus = 2\noperation_log.max_size = 0\n";
        std::fs::write(&file, text).unwrap();
        let parent = ConfigLayers::load(&none, Some(&file), std::iter::empty()).unwrap();
        let environment = agent_environment(&parent);
        assert_eq!(environment.len(), 4, "{environment:?}");
        let child = ConfigLayers::load(&none, None, environment.into_iter()).unwrap();
        assert_eq!(child.parsed().agent.max_concurrent_uploads, 7);
        assert_eq!(child.parsed().fetch_cache.max_size.as_u64(), 0);
    }

    #[test]
    fn describes_exit_status() {
        assert_eq!(describe_exit(ExitStatus::from_raw(9)), "was killed by signal 9");
        assert_eq!(describe_exit(ExitStatus::from_raw(2 << 8)), "exited with code 2");
    }
}
