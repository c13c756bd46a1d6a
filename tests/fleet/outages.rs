//! Outages that only health or the history can reveal. Each runs alone, so that no other warning
//! hides a missing one.

use super::components::{COMPONENTS, ChaosFleet, FIRST_AGENT, FIRST_ROUTER};
use super::model::Model;
use super::network::Network;
use super::promises::Promise;
use super::transport::{Remote, Role, bearer};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use trued_testkit::git::git;
use trued_testkit::source::heavy;
use trued_testkit::ssh::SshClient;
use trued_testkit::{secs, wait_until};

const NAME: &str = "outages/site";
/// The shortest outage that the history promises to show.
const OUTAGE: Duration = secs(30);
/// The time in which the default heartbeats notice a change.
const DETECTION: Duration = secs(15);
const WARNS_WITHIN: Duration = secs(120);
const HEALS_WITHIN: Duration = secs(300);
/// Seconds after which a client gives up.
const PATIENCE: &str = "12";

/// A repository with its user, who reaches it through the first router.
struct Site {
    source: PathBuf,
    remote: Remote,
}

impl Site {
    fn clones(&self) -> bool {
        let copy = tempfile::tempdir().expect("create directory");
        self.remote.git(copy.path(), PATIENCE, &["clone", "--bare", &self.remote.url]).is_served()
    }

    fn pushes(&self) -> bool {
        git(&self.source, &["commit", "-q", "--allow-empty", "-m", "more"]);
        self.remote.git(&self.source, PATIENCE, &["push", &self.remote.url, "main"]).is_served()
    }

    fn wait_until_served(&self) {
        let is_served = || self.pushes() && self.clones();
        wait_until("the router serves", secs(120), || {
            is_served().then_some(()).ok_or(String::new())
        });
    }
}

pub fn run(fleet: &mut ChaosFleet, model: &Model) {
    let source = heavy(&fleet.directory, "outages", 100_000);
    let import = ["repo", "import", source.to_str().expect("text"), "--name", NAME];
    assert!(model.endpoints.trued(0, Role::Operator, &import).is_served());
    let token = fleet.run_ok(&["token", "create", "outages", "--kind", "git", "--write", NAME]);
    let url = format!("{}/{NAME}.git", fleet.http_url(0));
    let credential = format!("http.extraHeader={}", bearer(token.trim()));
    let site = Site { source, remote: Remote { router: 0, url, credential } };

    model.calm.end();
    lose_hook_and_trust_file(fleet, model, &site);
    if fleet.network.is_isolated() {
        drop_full_packets(fleet, model, &site);
        push_to_clone(fleet, model, &site);
    }
    stop_fileservers(fleet, model);
}

/// Repeats a request that fails until the status names `cause`.
fn expect_warning(fleet: &ChaosFleet, model: &Model, cause: &str, request: impl Fn() -> bool) {
    let deadline = Instant::now() + WARNS_WITHIN;
    while !fleet.json(&["status"]).unwrap_or_default()["health"].to_string().contains(cause) {
        if Instant::now() > deadline {
            return model.judge.report(Promise::HealthIsTrue, format!("status omits {cause:?}"));
        }
        request();
    }
    model.count(&format!("warnings of {cause}"));
}

fn restart_router(fleet: &mut ChaosFleet, site: &Site, settings: &[(&'static str, &Path)]) {
    fleet.kill(FIRST_ROUTER);
    fleet.start_component_with(FIRST_ROUTER, settings);
    site.wait_until_served();
}

fn lose_hook_and_trust_file(fleet: &mut ChaosFleet, model: &Model, site: &Site) {
    let [hook, program] = ["hook", "check-push"].map(|name| fleet.directory.join(name));
    for (path, command) in [(&hook, program.to_str().expect("text")), (&program, "true")] {
        std::fs::write(path, format!("#!/bin/sh\n{command}\n")).expect("write a script");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    restart_router(fleet, site, &[("TRUED_PUSH__PRE_RECEIVE_HOOK", &hook)]);
    std::fs::remove_file(program).expect("remove the program");
    expect_warning(fleet, model, "pre-receive hook: exited with 127", || site.pushes());

    if !model.endpoints.ssh_commands.is_empty() {
        let [user, authority] =
            ["carol", "ca"].map(|name| SshClient::generate(&fleet.directory, name));
        user.certify(&authority, &["-n", "carol"]);
        let trusted = fleet.directory.join("user-cas");
        let key = std::fs::read_to_string(authority.public_key()).expect("read the key");
        std::fs::write(&trusted, format!("read={NAME} {key}")).expect("write the trust file");
        restart_router(fleet, site, &[("TRUED_SSH__USER_CA_FILE", &trusted)]);

        let url = format!("{}/{NAME}.git", fleet.ssh_url(0));
        let credential = format!("core.sshCommand={}", user.command_line());
        let ssh = Remote { router: 0, url, credential };
        let logs_in = || ssh.git(&site.source, PATIENCE, &["ls-remote", &ssh.url]).is_served();
        assert!(logs_in());
        std::fs::remove_file(trusted).expect("remove the trust file");
        expect_warning(fleet, model, "cannot read ssh.user_ca_file", logs_in);
    }
    restart_router(fleet, site, &[]);
}

/// Listings and heartbeats are small, and still arrive.
fn drop_full_packets(fleet: &mut ChaosFleet, model: &Model, site: &Site) {
    // The last fileserver is behind a proxy on the hub.
    let senders: Vec<_> = (FIRST_AGENT..COMPONENTS).map(Some).chain([None]).collect();
    Network::drop_full_packets(&senders, FIRST_ROUTER, true);
    expect_warning(fleet, model, "no replica sent anything", || site.clones());
    Network::drop_full_packets(&senders, FIRST_ROUTER, false);
    restart_router(fleet, site, &[]);
}

/// A clone of a fileserver's machine answers the first router for two pushes, and is switched off.
fn push_to_clone(fleet: &mut ChaosFleet, model: &Model, site: &Site) {
    let replicas = fleet.replicas(NAME);
    // The others' addresses are their own.
    let replica = replicas.iter().min_by_key(|replica| replica.fileserver_number()).expect("one");
    let number = replica.fileserver_number();
    let node = FIRST_AGENT + number - 1;
    let root = fleet.directory.join("cloned-root");
    let copied = Command::new("cp").arg("-a").arg(&model.roots[number - 1]).arg(&root).status();
    assert!(copied.expect("run cp").success());

    let address = fleet.network.address(node);
    Network::claim_address(FIRST_ROUTER, &address, true);
    let mut clone = fleet.start_clone(node, FIRST_ROUTER, &root);
    clone.wait_until_ready(secs(60));
    fleet.kill(FIRST_ROUTER);
    fleet.start_component(FIRST_ROUTER);
    site.wait_until_served();
    assert!(site.pushes());
    clone.kill();
    Network::claim_address(FIRST_ROUTER, &address, false);

    let tip = git(&site.source, &["rev-parse", "main"]);
    let is_healed = || git(&replica.path, &["rev-parse", "main"]) == tip;
    let is_credited =
        |one: &trued_testkit::up::ReplicaInfo| one.path == replica.path && one.in_sync;
    if !is_healed() && fleet.replicas(NAME).iter().any(is_credited) {
        model.count("pushes credited to the wrong disk");
    }
    let deadline = Instant::now() + HEALS_WITHIN;
    while !is_healed() {
        if Instant::now() > deadline {
            let message = format!("fs-{number} lacks the pushes that its clone took");
            return model.judge.report(Promise::Converges, message);
        }
        std::thread::sleep(secs(2));
    }
}

/// One fileserver dies and another hangs, one after the other.
fn stop_fileservers(fleet: &mut ChaosFleet, model: &Model) {
    for (node, is_killed) in [(FIRST_AGENT, true), (FIRST_AGENT + 1, false)] {
        if is_killed {
            fleet.kill(node);
        } else {
            fleet.process(node).signal("STOP");
        }
        let started = Instant::now();
        std::thread::sleep(OUTAGE);
        if is_killed {
            fleet.start_component(node);
        } else {
            fleet.process(node).signal("CONT");
        }
        fleet.wait_until_countable();

        let name = fleet.name(node);
        let listed = fleet.json(&["events", "--kind", "fileserver", "--subject", name]);
        let event = &listed.unwrap_or_default()["events"][0];
        let shown = Duration::from_millis(event["duration_ms"].as_u64().unwrap_or(0));
        let is_right = (OUTAGE.saturating_sub(DETECTION)..started.elapsed()).contains(&shown);
        if !is_right || event["ended_at"].is_null() {
            let message = format!("{name} was down for {:?}, not {event}", started.elapsed());
            model.judge.report(Promise::HistoryIsTrue, message);
        }
        println!("{name} was stopped for {OUTAGE:?}, and the history says {shown:?}");
    }
}
