//! Starts and kills the fleet's component processes, and runs operator commands against them.

use super::database::FleetDatabase;
use super::git_wrapper::GitWrappers;
use super::lfs_copies::LfsStore;
use super::network::Network;
use super::{residency, storage_limit};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use trued_model::Timestamp;
use trued_model::revision::DefinitionFiles;
use trued_testkit::policy::PolicyEditor;
use trued_testkit::process::{Process, expect_success, program, run_on_database};
use trued_testkit::proxy::DelayProxy;
use trued_testkit::redis::Redis;
use trued_testkit::up::{ReplicaInfo, goals_met_since, replicas};
use trued_testkit::{secs, wait_until};

pub const CONTROLLERS: usize = 2;
pub const WORKERS: usize = 2;
pub const ROUTERS: usize = 2;
pub const AGENTS: usize = 6;
pub const RACKS: usize = 3;
pub const COMPONENTS: usize = CONTROLLERS + WORKERS + ROUTERS + AGENTS;
/// Pseudo-node index of the database. The next index stands for all other shared services.
pub const DATABASE: usize = COMPONENTS;
pub const SHARED_SERVICES: usize = COMPONENTS + 1;
/// Node index of the first agent; the other agents follow.
pub const FIRST_AGENT: usize = CONTROLLERS + WORKERS + ROUTERS;
pub const FIRST_ROUTER: usize = CONTROLLERS + WORKERS;
/// Nodes with a proxy that can add latency: one worker and one router (to PostgreSQL), and the last
/// agent (inbound).
const PROXIED: [usize; 3] = [FIRST_ROUTER - 1, FIRST_AGENT - 1, COMPONENTS - 1];

/// One component and its current process.
struct FleetComponent {
    name: String,
    arguments: Vec<String>,
    process: Option<Process>,
    /// Output of this component's earlier processes.
    past_output: String,
}

/// All components and their shared services.
pub struct ChaosFleet {
    pub directory: PathBuf,
    pub network: Network,
    pub database: FleetDatabase,
    pub redis: Redis,
    pub git: GitWrappers,
    pub lfs_store: LfsStore,
    components: Vec<FleetComponent>,
    /// Keyed by node index.
    pub proxies: BTreeMap<usize, DelayProxy>,
    /// Nodes with an active fault. Commands avoid them.
    pub faulty_nodes: BTreeSet<usize>,
    /// Path to libfaketime, if it is installed and needed.
    faketime: Option<String>,
}

/// The timing of a fleet.
#[derive(Clone, Copy)]
pub enum Schedules {
    Quick { cached_routes: bool },
    Default,
}

/// Returns the configuration. Quick schedules, leases and timeouts make an hour's recovery take
/// about 30 seconds. The test's own load must not count as a slow database.
fn settings(directory: &Path, redis: &str, schedules: Schedules, lfs_store: LfsStore) -> String {
    let directory = directory.display();
    let lfs = match lfs_store {
        LfsStore::Fileservers => String::new(),
        LfsStore::External => format!("[lfs]\nurl = \"{directory}/lfs\"\n"),
    };
    let shared = format!(
        "[backpressure]\nmax_latency = \"1s\"\n{lfs}[backup]\nurl = \"{directory}/backups\"\n"
    );
    let Schedules::Quick { cached_routes } = schedules else {
        return format!("[redis]\nurl = \"{redis}\"\n{shared}");
    };
    let max_stale = if cached_routes { "60s" } else { "0s" };
    format!(
        "[goals]\nschedule = \"*/5 * * * * *\"\n\
         poll_interval = \"2s\"\n[fleet]\n\
         grace = \"20s\"\nrack_grace = \"40s\"\n[heartbeat]\ninterval = \"2s\"\n[worker]\n\
         lease = \"9s\"\nshutdown_grace = \"5s\"\n[redis]\nurl = \"{redis}\"\n\
         routing_map = true\n[push]\n\
         lease = \"6s\"\nqueue_timeout = \"10s\"\nstall_timeout = \"3s\"\n[router]\n\
         hedge_listings = true\n\
         shutdown_grace = \"5s\"\n[route_cache]\n\
         max_stale = \"{max_stale}\"\n[agent]\nscan_interval = \"3s\"\n{shared}"
    )
}

/// Returns the built-in repairs with short retry delays.
fn quick_repairs() -> DefinitionFiles {
    let mut files = trued_revisions::builtin_files();
    files.retain(|path, _| path.starts_with("repairs/"));
    for file in files.values_mut() {
        let replaced = ["first ", "max ", "stuck_after "];
        let kept = file.lines().filter(|line| !replaced.iter().any(|key| line.starts_with(key)));
        let mut text = kept.collect::<Vec<_>>().join("\n") + "\n";
        if !text.contains("[retry]") {
            text.push_str("[retry]\n");
        }
        let quick = "[retry]\nfirst = \"2s\"\nmax = \"15s\"\nstuck_after = 60";
        *file = text.replace("[retry]", quick);
    }
    files
}

impl ChaosFleet {
    /// Starts the databases, then registers and starts every component. Returns `None` if
    /// PostgreSQL or Redis is not installed.
    pub fn start(
        directory: &Path,
        faketime: Option<String>,
        schedules: Schedules,
        lfs_store: LfsStore,
    ) -> Option<Self> {
        let mut redis = Redis::prepare()?;
        let network = Network::create(COMPONENTS);
        network.hub().clone_into(&mut redis.address);
        redis.start();
        let database = FleetDatabase::start(directory, &network)?;
        let file = directory.join("trued.toml");
        let settings = settings(directory, &redis.url(), schedules, lfs_store);
        std::fs::write(&file, settings).expect("written");
        for store in ["lfs", "backups"] {
            std::fs::create_dir(directory.join(store)).expect("create directory");
        }
        let mut fleet = Self {
            directory: directory.to_owned(),
            git: GitWrappers { directory: directory.join("git") },
            network,
            database,
            redis,
            lfs_store,
            components: Vec::new(),
            proxies: BTreeMap::new(),
            faulty_nodes: BTreeSet::new(),
            faketime,
        };
        fleet.on_database(&["migrate"]);
        trued_testkit::write_recovery_key(directory);
        if matches!(schedules, Schedules::Quick { .. }) {
            fleet.policy().store(|_| quick_repairs());
        }
        fleet.policy().install(&[
            (residency::PATH, residency::RULE),
            (storage_limit::PATH, storage_limit::GOAL),
        ]);
        for (role, prefix, count) in [
            ("controller", "ctl", CONTROLLERS),
            ("worker", "wrk", WORKERS),
            ("router", "rt", ROUTERS),
        ] {
            for n in 1..=count {
                let name = format!("{prefix}-{n}");
                let credentials = fleet.on_database(&["component", "add", role, &name]);
                fleet.add(&name, role, &credentials);
            }
        }
        (0..CONTROLLERS).for_each(|node| fleet.start_component(node));
        wait_until("the controller responds", secs(60), || {
            match fleet.run(&["status"]).status.code() {
                Some(5) => Err(fleet.components[0].logs()),
                _ => Ok(()),
            }
        });
        for n in 1..=AGENTS {
            let name = format!("fs-{n}");
            let rack = format!("rack-{}", n % RACKS);
            fleet.network.mount_disk(&fleet.disk(n), "384m");
            fleet.git.install(n);
            let node = FIRST_AGENT + n - 1;
            let address = format!("{}:7080", fleet.network.address(node));
            let url = format!("https://{}", fleet.proxied_address(node, address));
            let credentials =
                fleet.run_ok(&["fileserver", "add", &name, "--rack", &rack, "--agent-url", &url]);
            fleet.add(&name, "agent", &credentials);
        }
        (CONTROLLERS..COMPONENTS).for_each(|node| fleet.start_component(node));
        fleet.wait_until_countable();
        Some(fleet)
    }

    fn add(&mut self, name: &str, role: &str, credentials: &str) {
        let node = self.components.len();
        let directory = self.directory.display();
        std::fs::write(self.directory.join(format!("{name}.json")), credentials).expect("written");
        std::fs::write(self.directory.join(format!("{name}.clock")), "+0").expect("written");
        let verb = if role == "controller" { "serve" } else { role };
        let mut line =
            format!("--config {directory}/trued.toml {verb} --credentials {directory}/{name}.json");
        let address = self.network.address(node);
        let rest = match role {
            "controller" => format!(" --listen 127.0.0.1:{}", api_port(node)),
            "router" => format!(" --listen {address}:7070"),
            "agent" => format!(" --listen {address}:7080 --root {directory}/{name}/root"),
            _ => String::new(),
        };
        line.push_str(&rest);
        if role != "agent" {
            let mut url = self.database_url();
            if let FleetDatabase::Postgres(server) = &self.database {
                let direct = format!("{}:{}", self.network.hub(), server.port);
                url = url.replace(&direct, &self.proxied_address(node, direct.clone()));
            }
            line.extend([" --database-url ", url.as_str()]);
        }
        let arguments = line.split(' ').map(ToOwned::to_owned).collect();
        self.components.push(FleetComponent {
            name: name.to_owned(),
            arguments,
            process: None,
            past_output: String::new(),
        });
    }

    /// Returns the address of the node's proxy to `to`, or `to` itself if the node has no proxy.
    fn proxied_address(&mut self, node: usize, to: String) -> String {
        if !PROXIED.contains(&node) {
            return to;
        }
        let hub = self.network.hub();
        let proxy = self.proxies.entry(node).or_insert_with(|| DelayProxy::start(to, hub));
        format!("{hub}:{}", proxy.port)
    }

    pub fn database_url(&self) -> String {
        self.database.url(&self.network)
    }

    pub fn http_url(&self, router: usize) -> String {
        format!("http://{}:7070", self.network.address(FIRST_ROUTER + router))
    }

    pub fn ssh_url(&self, router: usize) -> String {
        format!("ssh://git@{}", self.ssh_address(FIRST_ROUTER + router))
    }

    fn ssh_address(&self, node: usize) -> String {
        format!("{}:7022", self.network.address(node))
    }

    pub fn name(&self, node: usize) -> &str {
        &self.components[node].name
    }

    /// Returns the disk of fileserver `fs-N`, which contains the agent's root directory.
    pub fn disk(&self, n: usize) -> PathBuf {
        self.directory.join(format!("fs-{n}"))
    }

    /// Starts or restarts a component.
    pub fn start_component(&mut self, node: usize) {
        self.start_component_with(node, &[]);
    }

    /// Starts an agent with the key and address of `node` on another node, and with another root.
    pub fn start_clone(&self, node: usize, on: usize, root: &Path) -> Process {
        let arguments = &self.components[node].arguments;
        let (_, before_root) = arguments.split_last().expect("the root is last");
        Process::start(self.network.command_on(on, &program()).args(before_root).arg(root))
    }

    /// Like [`Self::start_component`], with settings that name files.
    pub fn start_component_with(&mut self, node: usize, settings: &[(&str, &Path)]) {
        let component = &self.components[node];
        let mut command = self.network.command_on(node, &program());
        command
            .args(&component.arguments)
            .env("NO_COLOR", "1")
            .envs([trued_testkit::process::TRUST_LOOPBACK])
            .envs(settings.iter().copied())
            .env_remove("TRUED_URL")
            .current_dir(&self.directory);
        if (FIRST_ROUTER..FIRST_AGENT).contains(&node) {
            command.env("TRUED_SSH__LISTEN", self.ssh_address(node));
        }
        if node >= FIRST_AGENT {
            command.env("PATH", self.git.path(node - FIRST_AGENT + 1));
        }
        if let Some(library) = &self.faketime {
            let clock = self.directory.join(format!("{}.clock", component.name));
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", clock);
            command.env("FAKETIME_CACHE_DURATION", "1");
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("DONT_FAKE_MONOTONIC", "1");
        }
        self.components[node].process = Some(Process::start(&mut command));
    }

    /// Kills a component with `SIGKILL`.
    pub fn kill(&mut self, node: usize) {
        let component = &mut self.components[node];
        if let Some(mut process) = component.process.take() {
            process.kill();
            component.past_output.push_str(&process.logs());
        }
    }

    /// Sends `SIGTERM` to a component and hands its process to the caller.
    pub fn terminate(&mut self, node: usize) -> Process {
        let process = self.components[node].process.take().expect("component is not running");
        process.signal("TERM");
        process
    }

    /// Restarts a component if its previous process has exited. Returns whether it did.
    pub fn restart_if_exited(&mut self, node: usize, before: &mut Process) -> bool {
        if !before.has_exited() {
            return false;
        }
        self.components[node].past_output.push_str(&before.logs());
        self.start_component(node);
        true
    }

    /// Returns a running component's process.
    pub fn process(&mut self, node: usize) -> &mut Process {
        self.components[node].process.as_mut().expect("component is not running")
    }

    /// Reports components that exited unexpectedly, with their last output. A component that could
    /// not reach the database at startup is restarted, as a service manager would do.
    pub fn crashed(&mut self) -> Vec<String> {
        let mut crashed = Vec::new();
        for node in 0..COMPONENTS {
            let component = &mut self.components[node];
            let started = component.has_started();
            let Some(process) = &mut component.process else { continue };
            if !process.has_exited() {
                continue;
            }
            if !started && process.wait_for_exit(secs(1)) == Some(5) {
                self.kill(node);
                self.start_component(node);
            } else {
                crashed.push(format!(
                    "{} exited unexpectedly: {}",
                    component.name,
                    log_tail(&component.logs())
                ));
            }
        }
        crashed
    }

    /// Waits until every component has started, or returns those that exited instead.
    pub fn wait_until_started(&mut self) -> Vec<String> {
        let mut crashed = Vec::new();
        wait_until("every component has started", secs(120), || {
            crashed = self.crashed();
            let idle = self
                .components
                .iter()
                .find(|component| crashed.is_empty() && !component.has_started());
            idle.map_or(Ok(()), |component| Err(component.logs()))
        });
        crashed
    }

    /// Returns the components whose secret keys appear in any log.
    pub fn leaked_secrets(&self) -> Vec<&str> {
        let logs: String = self.components.iter().map(FleetComponent::logs).collect();
        let is_leaked = |component: &&FleetComponent| {
            let file = std::fs::read(self.directory.join(format!("{}.json", component.name)))
                .expect("read credentials file");
            let credentials: Value = serde_json::from_slice(&file).expect("JSON");
            let key = credentials["secret_key"].as_str().expect("missing secret_key");
            logs.contains(key)
                || credentials["checksum_key"]["secret"]
                    .as_str()
                    .is_some_and(|key| logs.contains(key))
        };
        self.components.iter().filter(is_leaked).map(|component| component.name.as_str()).collect()
    }

    /// Writes each component's log to a directory.
    pub fn write_logs(&self, into: &Path) {
        std::fs::create_dir_all(into).expect("create directory");
        for component in &self.components {
            std::fs::write(into.join(format!("{}.log", component.name)), component.logs())
                .expect("written");
        }
    }

    pub fn policy(&self) -> PolicyEditor {
        PolicyEditor::new(self.database_url())
    }

    fn on_database(&self, arguments: &[&str]) -> String {
        run_on_database(&self.database_url(), arguments)
    }

    /// Whether the database and at least one controller have no active fault.
    pub fn api_available(&self) -> bool {
        !self.faulty_nodes.contains(&DATABASE)
            && (0..CONTROLLERS).any(|node| !self.faulty_nodes.contains(&node))
    }

    /// Runs a command against a healthy controller, falling back to the other if it does not
    /// respond.
    pub fn run(&self, arguments: &[&str]) -> Output {
        let run_on = |node: usize| {
            api_command(&self.network, node, "20", arguments).output().expect("run trued")
        };
        let first = usize::from(self.faulty_nodes.contains(&0));
        let output = run_on(first);
        // The controller is unreachable or the command timed out.
        if matches!(output.status.code(), Some(5 | 124)) { run_on(1 - first) } else { output }
    }

    /// Runs a command that must succeed.
    #[track_caller]
    pub fn run_ok(&self, arguments: &[&str]) -> String {
        expect_success(arguments, self.run(arguments), String::new)
    }

    pub fn json(&self, arguments: &[&str]) -> Option<Value> {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        serde_json::from_slice(&output.stdout).ok()
    }

    /// Returns a repository's replicas, or an empty list if no controller responds.
    pub fn replicas(&self, name: &str) -> Vec<ReplicaInfo> {
        let shown = self.json(&["repo", "show", name]).filter(|shown| shown["replicas"].is_array());
        shown.map(|shown| replicas(&shown)).unwrap_or_default()
    }

    /// Waits for a new heartbeat of each controller, worker and router, which shows that it has
    /// reconnected to the database.
    pub fn wait_until_heard_from(&self) {
        let now = trued_runtime::clock::now().as_millis();
        wait_until("every component has sent a heartbeat", secs(120), || {
            let components = self.json(&["status"]).unwrap_or_default()["components"].take();
            let all = components.as_array().into_iter().flatten();
            let heard = all.filter(|component| component["seen_at"].as_i64() > Some(now));
            if heard.count() == FIRST_AGENT { Ok(()) } else { Err(components.to_string()) }
        });
    }

    /// Waits until all fileservers are online and countable.
    pub fn wait_until_countable(&self) {
        wait_until("all fileservers are online and countable", secs(120), || {
            let listed = self.json(&["fileserver", "list"]).unwrap_or_default();
            let all = listed["fileservers"].as_array().cloned().unwrap_or_default();
            let is_countable = |item: &&Value| {
                item["health"] == "online" && item["counts_for_replication"] == true
            };
            if all.iter().filter(is_countable).count() == AGENTS {
                Ok(())
            } else {
                Err(format!("{listed:#}"))
            }
        });
    }

    /// Checks that every goal was met by an evaluation that started after the given timestamp.
    pub fn met_since(&self, timestamp: Timestamp) -> Result<(), String> {
        let status = self.json(&["status"]).ok_or("no controller responded")?;
        if !status["goals"].is_array() {
            return Err(status.to_string());
        }
        goals_met_since(&status, timestamp)
    }
}

impl FleetComponent {
    fn logs(&self) -> String {
        format!(
            "{}{}",
            self.past_output,
            self.process.as_ref().map(Process::logs).unwrap_or_default()
        )
    }

    fn has_started(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|item| item.logs().lines().any(|line| line.starts_with("ready")))
    }
}

/// Builds a `trued` command that calls one controller, with a timeout in seconds.
pub fn api_command(
    network: &Network,
    controller: usize,
    timeout: &str,
    arguments: &[&str],
) -> Command {
    let mut command = network.command_on(controller, OsStr::new("timeout"));
    command.arg(timeout).arg(program()).args(arguments);
    command
        .env("NO_COLOR", "1")
        .env("TRUED_URL", format!("http://127.0.0.1:{}", api_port(controller)));
    command
}

fn api_port(node: usize) -> usize {
    7100 + node
}

fn log_tail(logs: &str) -> String {
    let lines: Vec<&str> = logs.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}
