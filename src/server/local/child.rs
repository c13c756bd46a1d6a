//! Supervises agents as child processes.
//!
//! Each child exits when its stdin pipe closes, so it never outlives the parent. Each has its own
//! process group, so Ctrl-C reaches only the parent, which then stops the children in order.

use super::LocalFleetOptions;
use super::fleet::LocalFileserver;
use anyhow::Context as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_config::ConfigLayers;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::EVENT;

/// Initial delay before restarting a child. It doubles up to the maximum.
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);

/// Uptime after which the restart delay is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_mins(1);

/// Time a child has to exit before it is killed. Longer than the agent's own shutdown timeout.
const EXIT_TIMEOUT: Duration = Duration::from_millis(8_500);

/// The configuration sections that an agent reads.
const AGENT_SECTIONS: [&str; 5] =
    ["agent.", "fetch_cache.", "admission.", "operation_log.", "telemetry."];

/// A running agent and its stdin pipe. The pipe is held separately because waiting for the child
/// would close it.
type RunningAgent = (Child, Option<ChildStdin>);

/// Supervisor for the agents of `trued up`.
#[derive(Debug, Clone)]
pub struct AgentSupervisor {
    /// Path of the executable, resolved at startup. It cannot be resolved after the binary has been
    /// replaced.
    executable: PathBuf,
    members: Vec<LocalFileserver>,
    respawn: bool,
    capacity: i64,
    unknown_variables: Vec<String>,
    variables: Vec<(String, String)>,
    log_flags: Vec<String>,
    pids: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl AgentSupervisor {
    /// Prepares agents with `capacity` bytes each. `unknown_variables` are removed from their
    /// environment, because the parent has already warned about them.
    ///
    /// # Errors
    /// Fails if the path of the executable is unavailable.
    pub fn new(
        members: Vec<LocalFileserver>,
        options: &LocalFleetOptions,
        capacity: i64,
        unknown_variables: Vec<String>,
    ) -> anyhow::Result<Self> {
        let executable = std::env::current_exe().context("locating the trued executable")?;
        Ok(Self {
            executable,
            members,
            respawn: options.respawn,
            capacity,
            unknown_variables,
            variables: Vec::new(),
            log_flags: options.log_flags.clone(),
            pids: Arc::default(),
        })
    }

    /// Passes the parent's agent and telemetry settings to the children. They do not read the
    /// configuration file, since a half-finished edit would prevent a restart.
    #[must_use]
    pub fn with_config(self, layers: &ConfigLayers) -> Self {
        Self { variables: agent_environment(layers), ..self }
    }

    /// Starts all agents, each with a supervising task.
    ///
    /// # Errors
    /// Fails if an agent process cannot be spawned.
    pub fn start(&self, shutdown: &Shutdown) -> anyhow::Result<()> {
        for member in &self.members {
            let child = self.spawn(member)?;
            let (children, member, stop) = (self.clone(), member.clone(), shutdown.token());
            shutdown.spawn_once(async move { children.supervise(&member, child, &stop).await });
        }
        Ok(())
    }

    /// Returns one line per agent with its name, PID, URL and storage root.
    #[must_use]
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
        let pipe = child.stdin.take();
        Ok((child, pipe))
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
            self.capacity.to_string(),
        ]
    }

    /// Restarts an agent with backoff when it exits, if enabled, and terminates it on `stop`.
    async fn supervise(
        &self,
        member: &LocalFileserver,
        running: RunningAgent,
        stop: &CancellationToken,
    ) {
        let (mut child, mut pipe) = running;
        let mut delay = INITIAL_RESTART_DELAY;
        loop {
            let started = Instant::now();
            let status = tokio::select! {
                status = child.wait() => status,
                () = stop.cancelled() => return terminate(&mut child, pipe, &member.name).await,
            };
            let exit_description = status.map_or_else(|error| error.to_string(), describe_exit);
            self.pids.lock().remove(&member.name);
            if !self.respawn {
                let manual_command = format!("trued {}", self.arguments(member).join(" "));
                tracing::warn!(target: EVENT, "the agent of {} {exit_description}; restart it manually with: \
                     {manual_command}", member.name);
                return;
            }
            if started.elapsed() > BACKOFF_RESET_UPTIME {
                delay = INITIAL_RESTART_DELAY;
            }
            tracing::warn!(target: EVENT, "the agent of {} {exit_description}; restarting in {delay:?}", member.name);
            (child, pipe) = loop {
                tokio::select! {
                    () = tokio::time::sleep(delay) => {}
                    () = stop.cancelled() => return,
                }
                delay = (delay * 2).min(MAX_RESTART_DELAY);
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

/// Stops a child by closing its stdin, and kills it if it does not exit in time.
async fn terminate(child: &mut Child, pipe: Option<ChildStdin>, name: &str) {
    drop(pipe);
    if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
        tracing::warn!("the agent of {name} did not exit in time; killing it");
        let _ = child.kill().await;
    }
}

/// Converts the explicitly set keys of [`AGENT_SECTIONS`] to environment variables.
fn agent_environment(layers: &ConfigLayers) -> Vec<(String, String)> {
    let is_agent_key = |name: &str| AGENT_SECTIONS.iter().any(|prefix| name.starts_with(prefix));
    let variable = |name: &str| format!("TRUED_{}", name.to_uppercase().replace('.', "__"));
    let set = layers.explicit_values().filter(|(name, _)| is_agent_key(name));
    set.map(|(name, value)| (variable(name), value.to_owned())).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "ended".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt as _;

    #[test]
    fn passes_agent_settings_through_environment() {
        let directory = tempfile::tempdir().unwrap();
        let (file, none) = (directory.path().join("trued.toml"), directory.path().join("none"));
        let text = "agent.max_concurrent_uploads = 7\nworker.concurrency = 3\n\
                    fetch_cache.max_size = 0\nadmission.cpus = 2\noperation_log.max_size = 0\n";
        std::fs::write(&file, text).unwrap();
        let parent = ConfigLayers::load(&none, Some(&file), std::iter::empty()).unwrap();
        let environment = agent_environment(&parent);
        assert_eq!(environment.len(), 4, "{environment:?}");
        let child = ConfigLayers::load(&none, None, environment.into_iter()).unwrap();
        assert_eq!(child.text("agent.max_concurrent_uploads"), "7");
        assert_eq!(child.text("fetch_cache.max_size"), "0");
    }

    #[test]
    fn describes_exit_status() {
        assert_eq!(describe_exit(ExitStatus::from_raw(9)), "was killed by signal 9");
        assert_eq!(describe_exit(ExitStatus::from_raw(2 << 8)), "exited with code 2");
    }
}
