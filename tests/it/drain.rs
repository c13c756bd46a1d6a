//! Fileserver lifecycle tests: evacuation during clones, rejected and cancelled drains, lost
//! fileservers and replaced disks.

use crate::commands::assert_documented;
use crate::router::clone_url;
use crate::router::read_order;
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use trued_model::grant::{Action, Credentials, Endpoint, GRANT_HEADER, Grant};
use trued_model::id::RepositoryId;
use trued_runtime::mtls::{Identity, git_pin};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client_ok, isolate};
use trued_testkit::mtls::{self, client_config, read_credentials};
use trued_testkit::plans::{self, LiveReplicas};
use trued_testkit::process::{Process, signal, trued};
use trued_testkit::source::{heavy, small};
use trued_testkit::up::{LocalFleet, ReplicaInfo, agent_pid, assert_healthy};
use trued_testkit::{scaled_timeout, secs, wait_until};

const REPOSITORIES: usize = 6;

fn import_repositories(up: &LocalFleet) {
    for n in 0..REPOSITORIES {
        small(&up.sources(), &format!("r{n}"), 1);
    }
    up.run_ok(&["repo", "import", up.sources().to_str().expect("text")]);
}

/// Reads a repository directly from one fileserver with a signed grant.
struct DirectReader {
    port: u16,
    path: String,
    grant: String,
    caller: Credentials,
    agent: Credentials,
}

fn reader(up: &LocalFleet, name: &str, fileserver: &str) -> DirectReader {
    let [caller, agent] =
        ["worker", fileserver].map(|name| read_credentials(&up.data().join("keys"), name));
    let ports: Value = serde_json::from_str(
        &std::fs::read_to_string(up.data().join("ports.json")).expect("ports"),
    )
    .expect("JSON");
    let port = u16::try_from(ports[fileserver].as_u64().expect("missing port"))
        .expect("port out of range");
    let id = up.json(&["repo", "show", name])["id"].as_i64().expect("missing id");
    let grant = Grant {
        fleet: caller.fleet.clone(),
        component: caller.component.id.clone(),
        holder: None,
        action: Action::Read,
        repository: Some(RepositoryId(id)),
        destination: Endpoint {
            name: fileserver.to_owned(),
            url: format!("https://127.0.0.1:{port}"),
            keys: agent.component.keys(),
        },
        source: None,
        epoch: None,
        is_background: false,
        expires_at: trued_runtime::clock::now() + secs(600),
    };
    let grant = grant.sign(&caller.signing_key().expect("invalid signing key"));
    DirectReader { port, path: format!("/v1/repositories/{id}/git"), grant, caller, agent }
}

impl DirectReader {
    fn clone_to(&self, target: &Path) -> Output {
        let certificate = tempfile::NamedTempFile::new().expect("create file");
        let identity = Identity::of(&self.caller).expect("create identity");
        std::fs::write(&certificate, identity.pem()).expect("written");
        isolate(&mut Command::new("git"))
            .args(["-c", &format!("http.sslCert={}", certificate.path().display())])
            .args(["-c", &format!("http.pinnedPubkey={}", git_pin(&self.agent.component.keys()))])
            .args(["-c", "http.sslVerify=false"])
            .args([
                "-c",
                &format!("http.extraHeader={GRANT_HEADER}: {}", self.grant),
                "clone",
                "-q",
                "--bare",
            ])
            .arg(format!("https://127.0.0.1:{}{}", self.port, self.path))
            .arg(target)
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .stdin(Stdio::null())
            .output()
            .expect("run git")
    }

    /// Starts a slow clone that keeps Git running on the fileserver until dropped. It must keep
    /// reading, or the agent would disconnect it.
    fn start_slow_clone(&self, tip: &str) -> SlowClone {
        let body = format!("0032want {tip}\n00000009done\n");
        let config = client_config(&self.caller, &self.agent);
        let mut stream = mtls::wrap(small_window(self.port), &config);
        write!(
            stream,
            "POST {}/git-upload-pack HTTP/1.1\r\nhost: x\r\n{GRANT_HEADER}: {}\r\n\
             content-type: application/x-git-upload-pack-request\r\ncontent-length: {}\r\n\r\n\
             {body}",
            self.path,
            self.grant,
            body.len()
        )
        .expect("written");
        let mut first = [0; 16];
        stream.read_exact(&mut first).expect("read response");
        assert!(first.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&first));
        let (stop, stopped) = mpsc::channel::<()>();
        let mut buffer = vec![0; 64 << 10];
        let reading = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout)
            {
                if stream.read_exact(&mut buffer).is_err() {
                    break;
                }
            }
        });
        SlowClone { stop: Some(stop), reading: Some(reading) }
    }
}

/// Connects with a small receive buffer. With default buffers, a slow reader appears stalled for
/// many seconds.
fn small_window(port: u16) -> TcpStream {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("build runtime");
    let connected = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(64 << 10)?;
        socket.connect(([127, 0, 0, 1], port).into()).await?.into_std()
    });
    let stream = connected.expect("connect to agent");
    stream.set_nonblocking(false).expect("set blocking");
    stream
}

/// A clone that continues until dropped.
struct SlowClone {
    stop: Option<mpsc::Sender<()>>,
    reading: Option<JoinHandle<()>>,
}

impl Drop for SlowClone {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.reading.take().map(JoinHandle::join);
    }
}

/// Starts a command in the background.
fn spawn_command(up: &LocalFleet, arguments: &[&str]) -> Process {
    let mut command = trued();
    command.arg("--data").arg(up.data()).args(arguments);
    Process::start(&mut command)
}

fn replica_count(up: &LocalFleet, fileserver: &str) -> i64 {
    up.json(&["fileserver", "show", fileserver])["replicas"]
        .as_i64()
        .expect("missing replica count")
}

/// Lists the replica directories on a fileserver's disk, ignoring the database.
fn replicas_on_disk(up: &LocalFleet, fileserver: &str) -> Vec<PathBuf> {
    let list_dir = |target: PathBuf| {
        std::fs::read_dir(target).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let root = up.data().join("fileservers").join(fileserver);
    let replicas = list_dir(root.join("repositories")).flat_map(list_dir).flat_map(list_dir);
    replicas.filter(|path| path.extension().is_some_and(|extension| extension == "git")).collect()
}

/// Waits for the given number of further heartbeats from a fileserver.
fn wait_for_heartbeats(up: &LocalFleet, fileserver: &str, times: usize) {
    let last_seen = || {
        up.json(&["fileserver", "show", fileserver])["seen_at"].as_i64().expect("missing seen_at")
    };
    for _ in 0..times {
        let last = last_seen();
        wait_until("another heartbeat arrives", secs(60), || {
            if last_seen() > last { Ok(()) } else { Err(last.to_string()) }
        });
    }
}

fn live_elsewhere(replicas: &[ReplicaInfo], excluded: &[&str]) -> usize {
    replicas
        .iter()
        .filter(|replica| {
            replica.state == "live"
                && replica.in_sync
                && !excluded.contains(&replica.fileserver.as_str())
        })
        .count()
}

// The schedule is yearly, the processes share only the database, and no goal has its usual name.
#[test]
#[ignore = "runs with --full"]
fn renamed_goals_drain_and_rereplicate_through_triggers_alone() {
    let directory = tempfile::tempdir().expect("create directory");
    let settings = "[goals]\nschedule = \"0 0 0 1 1 *\"\n";
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 4, settings);
    let mut files = Vec::new();
    for (number, (file, text)) in trued_goals::builtin::FILES.iter().enumerate() {
        files.push((format!("goals/goal-{number}.sql"), *text));
        let disabled = "SELECT name AS key FROM racks WHERE id < 0;\n";
        files.push((format!("goals/{file}"), disabled));
    }
    let files: Vec<_> = files.iter().map(|(path, text)| (path.as_str(), *text)).collect();
    fleet.policy().install(&files);
    fleet.start_worker();
    let source = small(directory.path(), "thing", 2);
    fleet.policy().set(&["replication.minimum=1"]);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text"), "--replicas", "1"]);

    // The second additional replica needs an evaluation after the first.
    fleet.run_ok(&["repo", "set", "thing", "--replicas", "3"]);
    wait_until("three replicas are live and their finding is closed", secs(60), || {
        let live = live_elsewhere(&fleet.replicas("thing"), &[]);
        let closed = fleet.json(&["backlog"])["findings"].as_array().is_some_and(Vec::is_empty);
        if live == 3 && closed { Ok(()) } else { Err(fleet.run_ok(&["why", "thing"])) }
    });

    let drained = fleet.replicas("thing").remove(0).fileserver;
    fleet.run_ok(&["fileserver", "evacuate", &drained, "--watch", "--timeout", "90s"]);
    let replicas = fleet.replicas("thing");
    assert_eq!(replicas.len(), 3, "{replicas:#?}");
    assert_eq!(live_elsewhere(&replicas, &[&drained]), 3, "{replicas:#?}");
}

// An impossible drain is rejected immediately, with the numbers, and changes nothing.
#[test]
fn impossible_drain_is_rejected_immediately() {
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    import_repositories(&up);
    for extra in [&["--dry-run"][..], &["--watch"], &[]] {
        let started = Instant::now();
        let output =
            up.run(&[&["fileserver", "evacuate", "fs-1", "--reason", "old"], extra].concat());
        let took = started.elapsed();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(4), "{printed}");
        assert!(
            printed.contains("needs 3 other fileservers, has 2") && took < scaled_timeout(secs(2)),
            "{took:?}: {printed}"
        );
    }
    assert_eq!(up.json(&["fileserver", "show", "fs-1"])["intent"], "serve");
    let retire = up.run(&["fileserver", "retire", "fs-1"]);
    assert_eq!(retire.status.code(), Some(4), "retire must fail while replicas remain");
    let lost = up.run(&["fileserver", "lost", "fs-1"]);
    assert_eq!(lost.status.code(), Some(2), "lost must require confirmation");
    let lost = up.run(&["fileserver", "lost", "fs-1", "--yes"]);
    assert_eq!(lost.status.code(), Some(4), "lost must fail while the fileserver responds");
}

// Two concurrent drains during clones. Leaving replicas serve as sources, and a
// drain ends only when no process remains.
#[test]
#[ignore = "runs with --full"]
fn concurrent_drains_wait_for_running_clones() {
    // With a cache, git would finish without waiting for the slow clone.
    let config = tempfile::NamedTempFile::new().expect("create file");
    std::fs::write(config.path(), "[fetch_cache]\nmax_size = 0\n").expect("written");
    let config_path = config.path().to_str().expect("text");
    let up = LocalFleet::quiet(&["--fileservers", "5", "--config", config_path]);
    import_repositories(&up);
    // The slow clone reads 128 KiB per second, so this outlasts the timeout of the drain.
    let source = heavy(&up.sources(), "heavy", 32 << 20);
    trued_testkit::git::git(&source, &["config", "pack.compression", "0"]);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    // This repository's only replica is also evacuated, so it must be the source.
    let lone = small(&up.sources(), "lone", 3);
    up.policy().set(&["replication.minimum=1"]);
    up.run_ok(&["repo", "import", "--replicas", "1", lone.to_str().expect("text")]);
    let first = up.replicas("heavy")[0].fileserver.clone();
    let mut others =
        up.replicas("lone").into_iter().chain(up.replicas("r0")).map(|replica| replica.fileserver);
    let second = others.find(|name| *name != first).expect("another");
    assert!(
        !replicas_on_disk(&up, &first).is_empty() && !replicas_on_disk(&up, &second).is_empty()
    );
    let tip = trued_testkit::git::git(&source, &["rev-parse", "HEAD"]);
    let slow_clone = reader(&up, "heavy", &first).start_slow_clone(&tip);

    let mut watch = spawn_command(
        &up,
        &["fileserver", "evacuate", &first, &second, "--watch", "--timeout", "180s"],
    );
    let clones = up.directory.path().join("clones");
    let mut successful_clones = 0;
    wait_until("both fileservers are empty", secs(150), || {
        // Clone from a current replica. It may be removed between the lookup and the clone.
        if let Some(replica) =
            up.replicas("r1").into_iter().find(|replica| replica.state != "creating")
        {
            let target = clones.join(successful_clones.to_string());
            successful_clones += usize::from(
                reader(&up, "r1", &replica.fileserver).clone_to(&target).status.success(),
            );
        }
        let factors = (0..REPOSITORIES).map(|n| (format!("r{n}"), 3));
        for (name, factor) in factors.chain([("heavy".to_owned(), 3), ("lone".to_owned(), 1)]) {
            let healthy = up
                .replicas(&name)
                .iter()
                .filter(|replica| replica.in_sync && replica.state != "creating")
                .count();
            assert!(healthy >= factor, "{name} has only {healthy} healthy replicas");
        }
        let left = replica_count(&up, &first) + replica_count(&up, &second);
        if left == 0 { Ok(()) } else { Err(format!("{left} left\n{}", watch.logs())) }
    });
    assert!(successful_clones > 0, "no clone succeeded during the drain");
    watch.wait_for_output(&format!("{first}  evacuating (1 process)"), secs(30));
    let status = String::from_utf8_lossy(&up.run(&["status"]).stdout).into_owned();
    assert!(status.contains("evacuating"), "{status}");
    wait_for_heartbeats(&up, &first, 2);
    assert!(!watch.has_exited(), "the drain ended while git was still running: {}", watch.logs());
    drop(slow_clone);
    assert_eq!(watch.wait_for_exit(secs(60)), Some(0), "{}", watch.logs());
    let finished = format!("{first}  empty, no running processes");
    wait_until("the command's last output is collected", secs(30), || {
        let logs = watch.logs();
        if logs.contains(&finished) { Ok(()) } else { Err(logs) }
    });
    for name in (0..REPOSITORIES).map(|n| format!("r{n}")) {
        assert_eq!(live_elsewhere(&up.replicas(&name), &[&first, &second]), 3);
    }
    assert_healthy(&up.replicas("lone"), &lone, 1);
    for name in [&first, &second] {
        assert_eq!(
            replicas_on_disk(&up, name),
            Vec::<PathBuf>::new(),
            "{name} should have no replicas on disk"
        );
    }
    up.run_ok(&["fileserver", "retire", &first, "--reason", "sold"]);
    assert_eq!(up.json(&["fileserver", "show", &first])["intent"], "retire");
}

// Each blocked repository is reported and does not block the others. The
// timeout is honoured and the drain can be cancelled.
#[test]
#[ignore = "runs with --full"]
fn blocked_drain_reports_cause_and_can_be_cancelled() {
    let mut up = LocalFleet::quiet(&["--fileservers", "4", "--no-respawn", "--grace", "1h"]);
    import_repositories(&up);
    let mut holders: Vec<String> =
        up.replicas("r0").into_iter().map(|replica| replica.fileserver).collect();
    // Unlike r0, this repository has other possible destinations.
    up.run_ok(&["repo", "create", "pair", "--replicas", "2"]);
    let has_replicas = |up: &LocalFleet, excluded: &[&str]| {
        let replicas = up.replicas("pair");
        if live_elsewhere(&replicas, excluded) == 2 { Ok(()) } else { Err(format!("{replicas:?}")) }
    };
    wait_until("the repository has its replicas", secs(60), || has_replicas(&up, &[]));
    let pair = up.replicas("pair");
    holders.sort_by_key(|name| pair.iter().all(|replica| replica.fileserver != *name));
    let target = (1..=4)
        .map(|n| format!("fs-{n}"))
        .find(|name| !holders.contains(name))
        .expect("every fileserver has r0");
    let stopped = agent_pid(up.process().pid(), &target);
    // Pass the feasibility check while r0's only possible destination is stopped but still
    // considered online.
    wait_until("the drain starts before the outage is detected", secs(90), || {
        signal(stopped, "STOP");
        let start_output = up.run(&["fileserver", "evacuate", &holders[0], "--reason", "a test"]);
        if start_output.status.success() {
            return Ok(());
        }
        signal(stopped, "CONT");
        std::thread::sleep(secs(2));
        Err(String::from_utf8_lossy(&start_output.stderr).into_owned())
    });
    let started = Instant::now();
    let output = up.run(&["fileserver", "evacuate", &holders[0], "--watch", "--timeout", "40s"]);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    let rejected_again = output.status.code() == Some(4);
    assert!(!rejected_again, "a running drain must not be rechecked: {printed}");
    assert_eq!(output.status.code(), Some(6), "{printed}");
    assert!(started.elapsed() < scaled_timeout(secs(60)));
    assert!(
        printed.contains("blocked by repository r0: no fileserver is eligible for the replica"),
        "{printed}"
    );
    wait_until("the unblocked repository is moved", secs(120), || {
        has_replicas(&up, &[&holders[0]])
    });
    up.run_ok(&["fileserver", "serve", &holders[0], "--reason", "changed my mind"]);
    signal(stopped, "CONT");
    up.wait_until_goals_met(secs(120));
    assert!(live_elsewhere(&up.replicas("r0"), &[]) >= 3);
    assert_eq!(up.json(&["fileserver", "show", &holders[0]])["intent"], "serve");
}

/// Reads every repository repeatedly until no read fails over to another replica.
fn wait_until_reads_need_no_failover(up: &LocalFleet) {
    let failovers = || {
        let metrics = up.metrics();
        let count =
            metrics.lines().find(|line| line.starts_with("trued_router_read_failovers_total"));
        count.expect("missing metric").to_owned()
    };
    let urls: Vec<String> = (0..REPOSITORIES).map(|n| clone_url(up, &format!("r{n}"))).collect();
    wait_until("no read is routed to the empty disk", secs(30), || {
        let before = failovers();
        for url in urls.iter().cycle().take(4 * REPOSITORIES) {
            git_client_ok(up.directory.path(), &["ls-remote", "-q", url]);
        }
        if failovers() == before { Ok(()) } else { Err(failovers()) }
    });
}

// After a disk replacement, reads go elsewhere. Replicas are rebuilt only after an operator
// confirms it.
#[test]
fn empty_disk_is_rebuilt_only_after_confirmation() {
    let mut up = LocalFleet::quiet(&["--fileservers", "4"]);
    import_repositories(&up);
    let victim = read_order(&up.json(&["repo", "show", "r0"])).remove(0).fileserver;
    let before = replica_count(&up, &victim);
    let others = (1..=4).map(|n| format!("fs-{n}")).filter(|name| *name != victim);
    let elsewhere: Vec<PathBuf> = others.flat_map(|name| replicas_on_disk(&up, &name)).collect();
    let up_pid = up.process().pid();
    signal(up_pid, "TERM");
    up.process().wait_for_exit(secs(30));
    let root = up.data().join("fileservers").join(&victim);
    std::fs::rename(&root, up.directory.path().join("old-disk")).expect("move the old disk");
    std::fs::create_dir(&root).expect("create the empty disk");
    up.launch();
    wait_until("the empty disk is detected", secs(60), || {
        let status = up.json(&["status"]);
        let codes = status["health"]["codes"].as_array().expect("codes");
        if codes.iter().any(|code| code == "FILESERVER_EMPTY") {
            Ok(())
        } else {
            Err(format!("{codes:?}"))
        }
    });
    // Give every goal the chance to start a premature repair.
    up.run(&["goal", "evaluate"]);
    wait_until_reads_need_no_failover(&up);
    assert_eq!(replica_count(&up, &victim), before, "replica rows must be kept");
    assert!(
        replicas_on_disk(&up, &victim).is_empty(),
        "nothing may be rebuilt before confirmation"
    );
    let unconfirmed = up.run(&["fileserver", "accept-empty", &victim]);
    assert_eq!(unconfirmed.status.code(), Some(2), "accept-empty must require confirmation");
    let accepted =
        up.json(&["fileserver", "accept-empty", &victim, "--yes", "--reason", "a new disk"]);
    assert_documented("fileserver accept-empty", &accepted);
    wait_until("every replica is on the new disk", secs(120), || {
        let missing: Vec<_> = (0..REPOSITORIES)
            .map(|n| format!("r{n}"))
            .filter(|name| {
                up.replicas(name).iter().any(|replica| {
                    replica.fileserver == victim && (!replica.in_sync || !replica.path.exists())
                })
            })
            .collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
    });
    assert!(elsewhere.iter().all(|replica| replica.exists()), "no other replica may be removed");
    up.wait_until_goals_met(secs(120));
}

#[test]
#[ignore = "runs with --full"]
fn evacuation_and_loss_go_as_planned_and_the_lost_fileserver_can_be_retired() {
    let mut up = LocalFleet::quiet(&["--fileservers", "5", "--no-respawn", "--grace", "1h"]);
    import_repositories(&up);
    let live = |up: &LocalFleet| LiveReplicas::read(|arguments| up.json(arguments));
    let drained = up.replicas("r0")[0].fileserver.clone();
    let before = live(&up);
    let plan = up.json(&["plan", "--evacuate", &drained]);
    up.run_ok(&["fileserver", "evacuate", &drained, "--watch", "--timeout", "150s"]);
    plans::assert_predicted(&plan, &before, &live(&up));
    assert_eq!(plans::subjects(&plan, "deleted"), 0, "{plan:#}");

    let victim = up.replicas("r0")[0].fileserver.clone();
    let before = live(&up).without(&victim);
    let plan = up.json(&["plan", "--lose", &victim]);
    signal(agent_pid(up.process().pid(), &victim), "KILL");
    wait_until("the fileserver is offline", secs(30), || {
        let health = up.json(&["fileserver", "show", &victim])["health"].clone();
        if health == "offline" { Ok(()) } else { Err(health.to_string()) }
    });
    assert_documented(
        "fileserver lost",
        &up.json(&["fileserver", "lost", &victim, "--yes", "--dry-run"]),
    );
    let output = up.run(&[
        "fileserver",
        "lost",
        &victim,
        "--yes",
        "--reason",
        "fire",
        "--watch",
        "--timeout",
        "150s",
    ]);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(replica_count(&up, &victim), 0);
    for n in 0..REPOSITORIES {
        assert_eq!(live_elsewhere(&up.replicas(&format!("r{n}")), &[&victim]), 3);
    }
    plans::assert_predicted(&plan, &before, &live(&up));
    assert_eq!(plans::subjects(&plan, "deleted"), 0, "{plan:#}");
    assert_documented("fileserver retire", &up.json(&["fileserver", "retire", &victim]));
}

#[test]
fn removed_repository_survives_evacuation_and_loss_of_its_fileservers() {
    let mut up = LocalFleet::quiet(&["--fileservers", "5", "--no-respawn", "--grace", "1h"]);
    small(&up.sources(), "gone", 3);
    up.run_ok(&["repo", "import", up.sources().to_str().expect("text")]);
    let holders: Vec<_> =
        up.replicas("gone").into_iter().map(|replica| replica.fileserver).collect();
    up.run_ok(&["repo", "remove", "gone", "--reason", "a test", "--yes"]);

    up.run_ok(&["fileserver", "evacuate", &holders[0], "--watch", "--timeout", "150s"]);
    up.run_ok(&["fileserver", "retire", &holders[0]]);
    signal(agent_pid(up.process().pid(), &holders[1]), "KILL");
    wait_until("the fileserver is offline", secs(60), || {
        let health = up.json(&["fileserver", "show", &holders[1]])["health"].clone();
        if health == "offline" { Ok(()) } else { Err(health.to_string()) }
    });
    let lost = ["fileserver", "lost", &holders[1], "--yes", "--reason", "fire"];
    up.run_ok(&[&lost[..], &["--watch", "--timeout", "150s"]].concat());
    assert!(!up.run_ok(&["repo", "list"]).contains("gone"), "the repository stays hidden");

    up.run_ok(&["repo", "undelete", "gone", "--reason", "a test"]);
    let replicas = up.replicas("gone");
    assert_eq!(live_elsewhere(&replicas, &[&holders[0], &holders[1]]), 3);
    assert_healthy(&replicas, &up.sources().join("gone"), 3);
}

#[test]
#[ignore = "runs with --full"]
fn ok_to_stop_protects_quorum_and_quiesce_waits() {
    let up = LocalFleet::quiet(&["--fileservers", "4"]);
    import_repositories(&up);
    let holders: Vec<String> =
        up.replicas("r0").into_iter().map(|replica| replica.fileserver).collect();
    up.run_ok(&["fileserver", "ok-to-stop", &holders[0], "--reason", "a reboot"]);
    let second = up.run(&["fileserver", "ok-to-stop", &holders[1]]);
    let printed = String::from_utf8_lossy(&second.stdout).into_owned();
    assert_eq!(second.status.code(), Some(4), "{printed}");
    assert!(printed.contains("would lose quorum"), "{printed}");
    let started = Instant::now();
    up.run_ok(&["fileserver", "quiesce", &holders[0], "--wait", "--timeout", "60s"]);
    assert!(started.elapsed() < scaled_timeout(secs(45)));
    up.run_ok(&["fileserver", "serve", &holders[0]]);
    let wait = ["fileserver", "ok-to-stop", &holders[1], "--wait"];
    assert_eq!(up.run(&[&wait[..], &["--timeout", "1ms"]].concat()).status.code(), Some(6));
    let mut command = trued_testkit::process::trued();
    let mut waiting =
        trued_testkit::process::Process::start(command.arg("--data").arg(up.data()).args(wait));
    waiting.wait_for_output("would lose quorum", secs(60));
    up.run_ok(&["fileserver", "ok-to-stop", &holders[0], "--release"]);
    assert_eq!(waiting.wait_for_exit(secs(60)), Some(0), "{}", waiting.logs());
    up.run_ok(&["fileserver", "ok-to-stop", &holders[1]]);
}
