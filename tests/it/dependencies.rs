//! A component starts without its database, its stores or Redis, and recovers without a restart.

use crate::probes::wait_for_response;
use crate::router::http_get;
use serde_json::Value;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_db::testing::postgres_server;
use trued_testkit::engine::{TestDatabase, execute, psql};
use trued_testkit::fault_proxy::{FaultProxy, ProxyMode};
use trued_testkit::fleet::RouterAddresses;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::git_client_ok;
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, TRUST_LOOPBACK, program, trued};
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

const DEPENDENCY_CODES: [&str; 3] = ["LFS_STORE_DOWN", "BACKUP_STORE_DOWN", "REDIS_DOWN"];

/// Waits until exactly these dependency codes are raised, with messages that start as given.
fn wait_for_codes(status: impl Fn() -> Value, expected: &[(&str, &str)]) {
    wait_until(&format!("the raised codes are {expected:?}"), secs(60), || {
        let health = status()["health"].clone();
        let is_expected = |code: &str| {
            let raised = health["details"].as_array().unwrap().iter().find(|it| it["code"] == code);
            match (raised, expected.iter().find(|(name, _)| *name == code)) {
                (Some(raised), Some((_, start))) => {
                    raised["message"].as_str().unwrap().starts_with(start)
                }
                (raised, expected) => raised.is_none() && expected.is_none(),
            }
        };
        if DEPENDENCY_CODES.into_iter().all(is_expected) { Ok(()) } else { Err(health.to_string()) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn missing_stores_degrade_only_their_features_until_they_return() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let [lfs, backup, moved] = ["lfs", "backup", "moved"].map(|name| root.join(name));
    let settings = format!(
        "lfs.url = '{}'\nbackup.url = '{}'\nrouter.anonymous_reads = true\n\
         heartbeat.interval = '1s'\nheartbeat.timeout = '30s'\n",
        lfs.display(),
        backup.display()
    );
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
    fleet.policy().set_goal("backups-current", &["schedule=*/2 * * * * *", "param.delay=1ms"]);
    fleet.start_worker();
    let RouterAddresses { git: address, metrics: probes, .. } = fleet.add_router("rt-1", &[]);
    let status = || fleet.json(&["status"]);
    let lfs_down = ("LFS_STORE_DOWN", "ctl-1, rt-1");
    wait_for_codes(status, &[lfs_down, ("BACKUP_STORE_DOWN", "wrk-1 cannot use")]);
    let source = small(&root.join("sources"), "site", 1);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
    git_client_ok(root, &["clone", &format!("http://{address}/site.git"), "clone"]);
    assert!(http_get(&probes, "/readyz").contains("200 OK"));
    wait_until("the backup waits for its store", secs(90), || {
        let why = fleet.json(&["why", "site"]).to_string();
        if why.contains("the backup store is unavailable") { Ok(()) } else { Err(why) }
    });
    assert!(!lfs.exists() && !backup.exists());

    fs::create_dir(&lfs).unwrap();
    fs::create_dir(&backup).unwrap();
    wait_for_codes(status, &[]);
    wait_until("the backup is written", secs(120), || {
        let backup = fleet.json(&["repo", "show", "site"])["backup"].clone();
        if backup["chains"] == 1 { Ok(()) } else { Err(backup.to_string()) }
    });

    fs::rename(&lfs, moved).unwrap();
    wait_for_codes(status, &[lfs_down]);
}

#[test]
#[ignore = "runs with --full"]
fn dependencies_that_only_a_worker_lacks_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 0, "");
    let variables = [
        ("TRUED_REDIS__URL", "redis://127.0.0.1:1"),
        ("TRUED_LFS__URL", "s3://bucket/lfs"),
        ("AWS_ENDPOINT", "http://127.0.0.1:1"),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_SKIP_SIGNATURE", "true"),
    ];
    fleet.environment.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    fleet.start_worker();
    let expected = [("LFS_STORE_DOWN", "wrk-1 cannot use"), ("REDIS_DOWN", "wrk-1 cannot use")];
    wait_for_codes(|| fleet.json(&["status"]), &expected);
}

#[test]
#[ignore = "runs with --full"]
fn a_local_fleet_does_not_recreate_its_lfs_store() {
    let mut up = LocalFleet::quiet(&["--fileservers", "1"]);
    up.policy().set(&["replication.minimum=1"]);
    up.run_ok(&["repo", "create", "site", "--replicas", "1"]);
    up.process().signal("TERM");
    assert_eq!(up.process().wait_for_exit(secs(60)), Some(0));
    // An earlier release has stored an object in the directory, which is no longer mounted.
    let store = up.data().canonicalize().unwrap().join("objects");
    let choose = format!("UPDATE fleet_settings SET lfs_store = '{}'", store.display());
    execute(&up.database_url(), choose);
    let insert = format!(
        "INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at)
         SELECT id, '{}', 1, 'intact', 0 FROM repositories",
        "a".repeat(64)
    );
    execute(&up.database_url(), insert);
    up.launch();
    wait_for_codes(|| up.json(&["status"]), &[("LFS_STORE_DOWN", "")]);
    assert!(!store.exists());
    assert_eq!(up.json(&["lfs", "store"])["objects_left"], 1);
}

/// The command and the probe port of a component.
fn component(directory: &Path, database: &str, through: &str, role: &str) -> (Command, u16) {
    let added = trued().args(["component", "add", role, role, "--database-url", database]).output();
    let credentials = directory.join(role);
    fs::write(&credentials, added.unwrap().stdout).unwrap();
    let verb = if role == "controller" { "serve" } else { role };
    let probes = free_port();
    let mut command = trued();
    command.args([verb, "--database-url", through, "--credentials"]).arg(credentials);
    command.env("TRUED_TELEMETRY__METRICS_LISTEN", format!("127.0.0.1:{probes}"));
    (command, probes)
}

#[test]
#[ignore = "runs with --full"]
fn components_wait_for_their_database() {
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let database = TestDatabase::postgres(&server, "waiting");
    let url = &database.url;
    assert!(trued().args(["migrate", "--database-url", url]).output().unwrap().status.success());
    let address = url.rsplit_once('@').unwrap().1.split_once('/').unwrap().0;
    let proxy = FaultProxy::to(address);
    proxy.set(ProxyMode::Blocked);
    let proxied = url.replace(address, &proxy.address);
    let [api, git, ssh] = std::array::from_fn(|_| free_port());
    let systemd = UnixDatagram::bind(root.join("notify")).unwrap();
    systemd.set_read_timeout(Some(secs(60))).unwrap();
    let mut components = ["controller", "worker", "router"].map(|role| {
        let (mut command, probes) = component(root, url, &proxied, role);
        command.env("TRUED_HTTP__LISTEN", format!("127.0.0.1:{api}")).envs([TRUST_LOOPBACK]);
        command.env("TRUED_ROUTER__LISTEN", format!("127.0.0.1:{git}"));
        command.env("TRUED_SSH__LISTEN", format!("127.0.0.1:{ssh}"));
        command.env("TRUED_ROUTER__ANONYMOUS_READS", "true").env("TRUED_LFS__URL", root);
        if role == "worker" {
            command.env("NOTIFY_SOCKET", root.join("notify"));
        }
        (Process::start(&mut command), command, probes)
    });
    for (process, _, probes) in &components {
        wait_for_response(*probes, "/readyz", &["503", "waiting for the database: "]);
        wait_for_response(*probes, "/livez", &["200 OK"]);
        wait_for_response(*probes, "/metrics", &["trued_database_up 0"]);
        process.signal("HUP");
    }
    wait_for_response(api, "/livez", &["200 OK"]);
    wait_for_response(api, "/readyz", &["503", "waiting for the database: "]);
    wait_for_response(api, "/api/v1/tokens", &["503"]);
    wait_for_response(git, "/a.git/info/refs?service=git-upload-pack", &["503", "try again"]);
    let mut banner = [0; 4];
    let connect_ssh = || std::net::TcpStream::connect(("127.0.0.1", ssh)).unwrap();
    assert_eq!(connect_ssh().read(&mut banner).unwrap(), 0);
    let mut message = [0; 4096];
    for _ in 0..2 {
        let length = systemd.recv(&mut message).unwrap();
        let message = String::from_utf8_lossy(&message[..length]);
        assert!(
            message.contains("EXTEND_TIMEOUT_USEC=") && !message.contains("READY"),
            "{message}"
        );
    }
    // A full socket would block the worker.
    drop(systemd);

    for (process, command, probes) in &mut components {
        process.signal("TERM");
        assert_eq!(process.wait_for_exit(secs(30)), Some(0), "{}", process.logs());
        *process = Process::start(command);
        wait_for_response(*probes, "/readyz", &["503", "waiting for the database: "]);
    }
    proxy.set(ProxyMode::All);
    for (process, _, probes) in &mut components {
        process.wait_until_ready(secs(180));
        wait_for_response(*probes, "/readyz", &["200 OK"]);
    }
    wait_for_response(api, "/api/v1/tokens", &["200 OK"]);
    wait_for_response(git, "/a.git/info/refs?service=git-upload-pack", &["404"]);
    connect_ssh().read_exact(&mut banner).unwrap();
    assert_eq!(&banner, b"SSH-");

    // A database that returns with another schema ends the wait, and receives no key.
    let [_, _, (mut router, mut command, probes)] = components;
    router.kill();
    proxy.set(ProxyMode::Blocked);
    psql(url, "DELETE FROM secrets; DELETE FROM _sqlx_migrations");
    router = Process::start(&mut command);
    wait_for_response(probes, "/readyz", &["503", "waiting for the database: "]);
    proxy.set(ProxyMode::All);
    assert_eq!(router.wait_for_exit(secs(60)), Some(2), "{}", router.logs());
    let count = "SELECT count(*) FROM secrets WHERE name IN ('ssh-host-key', 'lfs-token')";
    assert_eq!(psql(url, count).trim(), "0");

    // The server responds, so waiting would not help.
    let mut mistyped = trued();
    let name = url.rsplit_once('/').unwrap().1;
    mistyped.args(["worker", "--database-url", &url.replace(name, "nonesuch"), "--credentials"]);
    let mut worker = Process::start(mistyped.arg(root.join("worker")));
    assert_eq!(worker.wait_for_exit(secs(60)), Some(5), "{}", worker.logs());
}

/// Returns everything below `directory` that its group or other users may access.
fn exposed(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0) {
            found.push(entry.path());
        }
        found.extend(exposed(&entry.path()));
    }
    found
}

#[test]
fn nothing_is_readable_by_other_users_under_a_permissive_umask() {
    let directory = tempfile::tempdir().unwrap();
    let [data, backup, scratch] = ["data", "backup", "scratch"].map(|name| {
        let path = directory.path().join(name);
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    });
    let mut command = Command::new("sh");
    command.args(["-c", "umask 022; exec \"$@\"", "sh"]).arg(program());
    command
        .args(["up", "--listen", "127.0.0.1:0", "--schedule", "*/5 * * * * *", "--data"])
        .arg(&data);
    command
        .env("TRUED_BACKUP__URL", &backup)
        .env("TRUED_WORKER__SCRATCH_DIRECTORY", scratch.join("a"));
    let mut up = Process::start(&mut command);
    up.wait_until_up(secs(120));
    let run = |arguments: &[&str]| {
        let output = trued().arg("--data").arg(&data).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let source = small(directory.path(), "site", 1);
    run(&["repo", "import", source.to_str().unwrap()]);
    wait_until("a trial restore has started", secs(180), || {
        if scratch.join("a").exists() { Ok(()) } else { Err(up.logs()) }
    });
    for root in [data, backup, scratch] {
        assert_eq!(exposed(&root), Vec::<PathBuf>::new());
    }
}
