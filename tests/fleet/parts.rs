//! The fleet as processes at their places: what each is started with, how it is killed, and commands as operators give them.

use super::network::Network;
use crate::support::postgres::Server;
use crate::support::process::{Process, program, trued};
use crate::support::proxy::Proxy;
use crate::support::redis::Redis;
use crate::support::up::{Copy, copies, goals_met_since};
use crate::support::{secs, until};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Output;

pub const CONTROLLERS: usize = 2;
pub const WORKERS: usize = 2;
pub const ROUTERS: usize = 2;
pub const AGENTS: usize = 6;
pub const RACKS: usize = 3;
pub const PARTS: usize = CONTROLLERS + WORKERS + ROUTERS + AGENTS;
/// Where PostgreSQL is, and where all else is that the parts share.
pub const DATABASE: usize = PARTS;
pub const SHARED: usize = PARTS + 1;
/// The place of the first agent; the others follow.
pub const FIRST_AGENT: usize = CONTROLLERS + WORKERS + ROUTERS;
const FIRST_ROUTER: usize = CONTROLLERS + WORKERS;
/// Whose link can be slow: a worker's and a router's to PostgreSQL, and everybody's to the last agent.
pub const PROXIED: [usize; 3] = [FIRST_ROUTER - 1, FIRST_AGENT - 1, PARTS - 1];

/// The program of the version before, if there is one: it must know the same tables.
pub fn older() -> Option<OsString> {
    std::env::var_os("TRUED_TEST_OLDER")
}

/// One program at its place.
struct Part {
    name: String,
    arguments: Vec<String>,
    process: Option<Process>,
    /// What earlier processes of it said.
    past: String,
}

/// All parts, and what they share.
pub struct Fleet {
    pub directory: PathBuf,
    pub network: Network,
    pub postgres: Server,
    pub redis: Redis,
    parts: Vec<Part>,
    /// By place.
    pub proxies: BTreeMap<usize, Proxy>,
    /// Where something is wrong just now: nobody there is asked for anything.
    pub troubled: BTreeSet<usize>,
    /// The library that gives a part another clock, where it is installed and wanted.
    clocks: Option<String>,
}

/// Quick goals, short leases, little patience: what takes an hour in a fleet takes half a minute here.
fn settings(directory: &Path, redis: &str, stale_reads: bool) -> String {
    let sql_away = if stale_reads { "60s" } else { "0s" };
    format!(
        "[goals]\ndirectory = \"{0}/goals\"\nschedule = \"*/5 * * * * *\"\npoll = \"2s\"\n\
         [repairs]\ndirectory = \"{0}/repairs\"\n[fleet]\ngrace = \"20s\"\nrack_grace = \"40s\"\n\
         [observe]\nperiod = \"2s\"\n[worker]\nlease = \"9s\"\nshutdown_grace = \"5s\"\n\
         [queue]\nredis = \"{redis}\"\n[push]\nlease = \"6s\"\nline = \"10s\"\nstall = \"3s\"\n\
         [router]\nanonymous_reads = true\nanonymous_writes = true\nsql_away = \"{sql_away}\"\nshutdown_grace = \"5s\"\n\
         [agent]\nsweep = \"3s\"\n",
        directory.display()
    )
}

/// Shipped goals and repairs, to be edited; what failed is tried again soon.
fn write_files(directory: &Path) {
    trued::repair::library::write_shipped(&directory.join("repairs")).expect("repairs are written");
    for file in std::fs::read_dir(directory.join("repairs")).expect("repairs").flatten() {
        let text = std::fs::read_to_string(file.path()).expect("a repair");
        let quick = text.lines().map(|line| match line.split(' ').next() {
            Some("first") => "first = \"2s\"",
            Some("max") => "max = \"15s\"",
            Some("stuck_after") => "stuck_after = 60",
            _ => line,
        });
        std::fs::write(file.path(), quick.collect::<Vec<_>>().join("\n") + "\n").expect("written");
    }
    let goals = directory.join("goals");
    std::fs::create_dir(&goals).expect("a directory");
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/goals")).expect("goals").flatten() {
        if file.path().extension().is_some_and(|ending| ending == "sql") {
            std::fs::copy(file.path(), goals.join(file.file_name())).expect("copied");
        }
    }
}

impl Fleet {
    /// Databases, enrolment, and every part running; none where no servers are installed.
    pub fn start(directory: &Path, clocks: Option<String>, stale_reads: bool) -> Option<Self> {
        let mut redis = Redis::place()?;
        let network = Network::lay(PARTS);
        let postgres = databases(directory, &network, &mut redis)?;
        write_files(directory);
        let file = directory.join("trued.toml");
        std::fs::write(&file, settings(directory, &redis.url(), stale_reads)).expect("written");
        let directory = directory.to_owned();
        let mut fleet = Self {
            directory,
            network,
            postgres,
            redis,
            parts: Vec::new(),
            proxies: BTreeMap::new(),
            troubled: BTreeSet::new(),
            clocks,
        };
        fleet.on_database(&["migrate"]);
        for (role, prefix, count) in
            [("controller", "ctl", CONTROLLERS), ("worker", "wrk", WORKERS), ("router", "rt", ROUTERS)]
        {
            for n in 1..=count {
                let name = format!("{prefix}-{n}");
                let enrolment = fleet.on_database(&["part", "add", role, &name]);
                fleet.add(&name, role, &enrolment);
            }
        }
        (0..CONTROLLERS).for_each(|place| fleet.begin(place));
        until("the controller answers", secs(60), || match fleet.run(&["status"]).status.code() {
            Some(5) => Err(fleet.parts[0].said()),
            _ => Ok(()),
        });
        for n in 1..=AGENTS {
            let (name, rack) = (format!("fs-{n}"), format!("rack-{}", n % RACKS));
            fleet.network.disk(&fleet.disk(n), "384m");
            let place = FIRST_AGENT + n - 1;
            let address = format!("{}:7080", fleet.network.address(place));
            let url = format!("http://{}", fleet.link(place, address));
            let enrolment = fleet.done(&["fileserver", "add", &name, "--rack", &rack, "--url", &url]);
            fleet.add(&name, "agent", &enrolment);
        }
        (CONTROLLERS..PARTS).for_each(|place| fleet.begin(place));
        fleet.all_count();
        Some(fleet)
    }

    fn add(&mut self, name: &str, role: &str, enrolment: &str) {
        let (place, directory) = (self.parts.len(), self.directory.display());
        std::fs::write(self.directory.join(format!("{name}.json")), enrolment).expect("written");
        std::fs::write(self.directory.join(format!("{name}.clock")), "+0").expect("written");
        let verb = if role == "controller" { "serve" } else { role };
        let mut line = format!("--config {directory}/trued.toml {verb} --enrolment {directory}/{name}.json");
        let address = self.network.address(place);
        let rest = match role {
            "controller" => format!(" --listen 127.0.0.1:{}", api(place)),
            "router" => format!(" --listen {address}:7070"),
            "agent" => format!(" --listen {address}:7080 --root {directory}/{name}/root"),
            _ => String::new(),
        };
        line.push_str(&rest);
        if role != "agent" {
            let direct = format!("{}:{}", self.network.hub(), self.postgres.port);
            let through = self.link(place, direct.clone());
            line.extend([" --database-url ", &self.database_url().replace(&direct, &through)]);
        }
        let arguments = line.split(' ').map(ToOwned::to_owned).collect();
        self.parts.push(Part { name: name.to_owned(), arguments, process: None, past: String::new() });
    }

    /// The address of a place's proxy before another address; that one itself where the place has none.
    fn link(&mut self, place: usize, to: String) -> String {
        if !PROXIED.contains(&place) {
            return to;
        }
        let hub = self.network.hub();
        let proxy = self.proxies.entry(place).or_insert_with(|| Proxy::before(to, hub));
        format!("{hub}:{}", proxy.port)
    }

    fn database_url(&self) -> String {
        self.postgres.url().replace("127.0.0.1", self.network.hub())
    }

    /// Where clients reach a repository through a router.
    pub fn clone_url(&self, router: usize, name: &str) -> String {
        format!("http://{}:7070/{name}.git", self.network.address(FIRST_ROUTER + router))
    }

    pub fn name(&self, place: usize) -> &str {
        &self.parts[place].name
    }

    /// The disk of fileserver `fs-N`; its agent's root is a directory on it.
    pub fn disk(&self, n: usize) -> PathBuf {
        self.directory.join(format!("fs-{n}"))
    }

    /// Starts a part (again).
    pub fn begin(&mut self, place: usize) {
        self.begin_as(place, &program());
    }

    /// Starts a part as the version before.
    pub fn begin_older(&mut self, place: usize) {
        self.begin_as(place, &older().expect("a program"));
    }

    fn begin_as(&mut self, place: usize, program: &OsStr) {
        let part = &self.parts[place];
        let mut command = self.network.at(place, program);
        command
            .args(&part.arguments)
            .env("NO_COLOR", "1")
            .env_remove("TRUED_URL")
            .current_dir(&self.directory);
        if let Some(library) = &self.clocks {
            let clock = self.directory.join(format!("{}.clock", part.name));
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", clock);
            command.env("FAKETIME_CACHE_DURATION", "1");
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("DONT_FAKE_MONOTONIC", "1");
        }
        self.parts[place].process = Some(Process::start(&mut command));
    }

    /// `kill -9`, and nothing else.
    pub fn kill(&mut self, place: usize) {
        let part = &mut self.parts[place];
        if let Some(mut process) = part.process.take() {
            process.kill();
            part.past.push_str(&process.said());
        }
    }

    /// Asks a part to end, with whatever it has under way; its process is the caller's from then on.
    pub fn ask_to_end(&mut self, place: usize) -> Process {
        let process = self.parts[place].process.take().expect("it runs");
        process.signal("TERM");
        process
    }

    /// Starts a part again if the one before it has ended; whether it has.
    pub fn begin_after(&mut self, place: usize, before: &mut Process) -> bool {
        if !before.is_gone() {
            return false;
        }
        self.parts[place].past.push_str(&before.said());
        self.begin(place);
        true
    }

    /// The process of a part that runs.
    pub fn process(&mut self, place: usize) -> &mut Process {
        self.parts[place].process.as_mut().expect("it runs")
    }

    /// Parts that ended by themselves, with their last words. One that found no database at its start is started again, as
    /// a service manager does.
    pub fn fallen(&mut self) -> Vec<String> {
        let mut fallen = Vec::new();
        for place in 0..PARTS {
            let part = &mut self.parts[place];
            let started = part.has_started();
            let Some(process) = &mut part.process else { continue };
            if !process.is_gone() {
                continue;
            }
            if !started && process.ends(secs(1)) == Some(5) {
                self.kill(place);
                self.begin(place);
            } else {
                fallen.push(format!("{} ended by itself: {}", part.name, last_words(&part.said())));
            }
        }
        fallen
    }

    /// Waits until every part has started; says which ended instead.
    pub fn all_started(&mut self) -> Vec<String> {
        let mut fallen = Vec::new();
        until("every part has started", secs(120), || {
            fallen = self.fallen();
            let idle = self.parts.iter().find(|part| fallen.is_empty() && !part.has_started());
            idle.map_or(Ok(()), |part| Err(part.said()))
        });
        fallen
    }

    /// Parts whose keys anybody wrote into a log.
    pub fn told_secrets(&self) -> Vec<&str> {
        let said: String = self.parts.iter().map(Part::said).collect();
        let told = |part: &&Part| {
            let file =
                std::fs::read(self.directory.join(format!("{}.json", part.name))).expect("an enrolment");
            let enrolment: Value = serde_json::from_slice(&file).expect("JSON");
            let key = enrolment["secret_key"].as_str().expect("a key");
            said.contains(key)
                || enrolment["checksum_key"]["secret"].as_str().is_some_and(|key| said.contains(key))
        };
        self.parts.iter().filter(told).map(|part| part.name.as_str()).collect()
    }

    /// Writes what everybody said into a directory.
    pub fn write_logs(&self, into: &Path) {
        std::fs::create_dir_all(into).expect("a directory");
        for part in &self.parts {
            std::fs::write(into.join(format!("{}.log", part.name)), part.said()).expect("written");
        }
    }

    fn on_database(&self, arguments: &[&str]) -> String {
        let output =
            trued().args(arguments).args(["--database-url", &self.database_url()]).output().expect("runs");
        assert!(output.status.success(), "trued {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Whether commands can be answered: some controller and the database are well.
    pub fn answers(&self) -> bool {
        !self.troubled.contains(&DATABASE) && (0..CONTROLLERS).any(|place| !self.troubled.contains(&place))
    }

    /// Runs a command against a controller that is well, and against the other one if it does not answer.
    pub fn run(&self, arguments: &[&str]) -> Output {
        let ask = |place: usize| {
            let mut command = self.network.at(place, OsStr::new("timeout"));
            command.arg("20").arg(program()).args(arguments);
            // Not `--url`: fileservers have one too.
            command.env("NO_COLOR", "1").env("TRUED_URL", format!("http://127.0.0.1:{}", api(place)));
            command.output().expect("the program runs")
        };
        let first = usize::from(self.troubled.contains(&0));
        let answer = ask(first);
        // Nobody listens there, or it took too long.
        if matches!(answer.status.code(), Some(5 | 124)) { ask(1 - first) } else { answer }
    }

    /// Runs a command that must succeed.
    pub fn done(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "trued {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    fn json(&self, arguments: &[&str]) -> Option<Value> {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        serde_json::from_slice(&output.stdout).ok()
    }

    /// The copies of a repository; none while nobody answers.
    pub fn copies(&self, name: &str) -> Vec<Copy> {
        let shown = self.json(&["repo", "show", name]).filter(|shown| shown["replicas"].is_array());
        shown.map(|shown| copies(&shown)).unwrap_or_default()
    }

    /// Waits until all fileservers are online and count.
    pub fn all_count(&self) {
        until("all fileservers are online and count", secs(120), || {
            let listed = self.json(&["fileserver", "list"]).unwrap_or_default();
            let all = listed["fileservers"].as_array().cloned().unwrap_or_default();
            let good = |one: &&Value| one["health"] == "online" && one["counts"] == true;
            if all.iter().filter(good).count() == AGENTS { Ok(()) } else { Err(format!("{listed:#}")) }
        });
    }

    /// Whether every goal is met by an evaluation that began after a moment.
    pub fn met_since(&self, moment: i64) -> Result<(), String> {
        let status = self.json(&["status"]).ok_or("nobody answers")?;
        if !status["goals"].is_array() {
            return Err(status.to_string());
        }
        goals_met_since(&status, moment)
    }
}

impl Part {
    fn said(&self) -> String {
        format!("{}{}", self.past, self.process.as_ref().map(Process::said).unwrap_or_default())
    }

    fn has_started(&self) -> bool {
        self.process.as_ref().is_some_and(|one| one.said().lines().any(|line| line.starts_with("ready")))
    }
}

fn api(place: usize) -> usize {
    7100 + place
}

fn last_words(said: &str) -> String {
    let lines: Vec<&str> = said.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn databases(directory: &Path, network: &Network, redis: &mut Redis) -> Option<Server> {
    network.hub().clone_into(&mut redis.address);
    redis.start();
    let listen = format!("listen_addresses=127.0.0.1,{}", network.hub());
    let listen = if network.is_apart() { listen } else { "listen_addresses=127.0.0.1".to_owned() };
    let server = Server::start(directory, &[&listen])?;
    server.write("pg_hba.conf", "host all all 127.0.0.1/32 trust\nhost all all 10.0.0.0/24 trust\n");
    server.ask("postgres", "SELECT pg_reload_conf()");
    Some(server)
}
