//! Tests inventory verification, rebuilding the database from disks, scrubbing and interrupted
//! imports.

use crate::records::wait_for_record;
use crate::removal::evaluate_until_met;
use crate::router::http_get;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trued_db::Database;
use trued_db::storage::repositories;
use trued_db::testing::postgres_server;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::FileserverId;
use trued_testkit::description::wait_for_description;
use trued_testkit::engine::{TestDatabase, psql};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_command};
use trued_testkit::source::{heavy, references, small};
use trued_testkit::up::{LocalFleet, assert_healthy, check_healthy, replica_path};
use trued_testkit::{secs, wait_until};

/// Reads every file under a directory, except the agent's scratch files and operation log.
pub fn read_tree(directory: &Path, into: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(directory).expect("read directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            if !["self-test", "ballast", "log"].iter().any(|name| path.ends_with(name)) {
                read_tree(&path, into);
            }
        } else {
            let content = std::fs::read(&path).expect("read file");
            into.insert(path, content);
        }
    }
}

fn snapshot_disks(fleet: &TestFleet, agents: usize) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for n in 1..=agents {
        read_tree(&fleet.directory.join(format!("fs-{n}")), &mut all);
    }
    all
}

/// Runs `trued inventory` against a database with the controller's credentials.
fn inventory(fleet: &TestFleet, url: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let credentials = fleet.directory.join("ctl-1.json");
    let output = trued_testkit::process::trued()
        .arg("inventory")
        .args(arguments)
        .args(["--database-url", url, "--credentials"])
        .arg(credentials)
        .output()
        .expect("run trued");
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
}

fn rows(fleet: &TestFleet, names: &[String]) -> Vec<String> {
    let rows = names.iter().map(|name| {
        let shown = fleet.json(&["repo", "show", name]);
        let mut on: Vec<String> =
            fleet.replicas(name).iter().map(|replica| replica.fileserver.clone()).collect();
        on.sort();
        format!(
            "{} {} {} {} {on:?}",
            shown["id"], shown["name"], shown["checksum"], shown["version"]
        )
    });
    rows.collect()
}

#[test]
#[ignore = "runs with --full"]
fn database_is_rebuilt_without_changing_disks() {
    const AGENTS: usize = 6;
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let settings = "[goals]\nschedule = \"*/30 * * * * *\"\n";
    let mut fleet = TestFleet::start(directory.path(), &engine.url, AGENTS, settings);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    let names: Vec<String> = (0..6).map(|n| format!("r{n}")).collect();
    for name in &names {
        small(&sources, name, 2);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    fleet.wait_until_goals_met(secs(90));
    let (code, printed) = inventory(&fleet, &engine.url, &["verify"]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("18 replicas compared on 6 fileservers, 0 differ"), "{printed}");
    let before = rows(&fleet, &names);
    for name in &names {
        wait_for_record(&fleet.replicas(name), name);
    }

    fleet.workers[0].kill();
    fleet.controller.as_mut().expect("running").kill();
    let snapshot = snapshot_disks(&fleet, AGENTS);
    let rebuilt_url = format!("sqlite:{}", directory.path().join("rebuilt.sqlite").display());
    let key = directory.path().join("fs-1.json");
    let mut args = vec!["rebuild".to_owned(), "--key-from".to_owned(), key.display().to_string()];
    for n in 1..=AGENTS {
        args.push("--fileserver".to_owned());
        args.push(format!("fs-{n}=rack-{n}@https://{}", fleet.address(n)));
    }
    let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
    args.push("--dry-run");
    let (code, printed) = inventory(&fleet, &rebuilt_url, &args);
    assert!(code == Some(0) && printed.contains("6 would be restored"), "{printed}");
    args.pop();
    let (code, printed) = inventory(&fleet, &rebuilt_url, &args);
    assert!(
        code == Some(0)
            && printed.contains("6 restored")
            && printed.contains("18 restored, 18 of them in sync"),
        "{printed}"
    );
    let (code, printed) = inventory(&fleet, &rebuilt_url, &args);
    assert!(code == Some(0) && printed.contains("0 restored, 6 already known"), "{printed}");
    assert!(snapshot == snapshot_disks(&fleet, AGENTS), "the rebuild must not change any disk");

    fleet.database_url = rebuilt_url.clone();
    fleet.start_controller();
    fleet.start_worker();
    wait_until("goals are evaluated on the rebuilt database", secs(60), || {
        let status = fleet.json(&["status"]);
        if status["goals"].as_array().is_some_and(|goals| !goals.is_empty()) {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
    fleet.wait_until_goals_met(secs(90));
    assert_eq!(
        rows(&fleet, &names),
        before,
        "every repository, checksum and placement should be restored"
    );
    for name in &names {
        assert_healthy(&fleet.replicas(name), &sources.join(name), 3);
    }
    // IDs must not be reused, and repairs must use epochs above those that agents have stored.
    let more = small(&sources, "more", 1);
    fleet.run_ok(&["repo", "import", more.to_str().expect("text")]);
    let id = |name: &str| fleet.json(&["repo", "show", name])["id"].as_i64();
    assert!(names.iter().all(|name| id("more") > id(name)));
    std::fs::remove_dir_all(&fleet.replicas("r3")[0].path).expect("removed");
    wait_until("the replica is repaired", secs(90), || {
        check_healthy(&fleet.replicas("r3"), &sources.join("r3"))
    });
    // Stop the worker so that it cannot repair the replica before verification.
    fleet.workers[1].kill();
    let replica = fleet.replicas("r4").remove(0);
    git(&replica.path, &["update-ref", "-d", "refs/tags/v1"]);
    let (code, printed) =
        inventory(&fleet, &rebuilt_url, &["verify", "--fileserver", &replica.fileserver]);
    assert!(code == Some(3) && printed.contains("checksum"), "{printed}");
}

#[test]
#[ignore = "runs with --full"]
fn rebuilt_database_has_the_goals_role() {
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().expect("create directory");
    let lost = TestDatabase::sqlite(directory.path());
    let fleet = TestFleet::start(directory.path(), &lost.url, 1, "");
    let rebuilt = TestDatabase::postgres(&server, "rebuilt_role");
    let key = directory.path().join("fs-1.json").display().to_string();
    let fileserver = format!("fs-1=rack-1@https://{}", fleet.address(1));
    // A dry run already creates the schema.
    let args = ["rebuild", "--dry-run", "--key-from", &key, "--fileserver", &fileserver];
    let (code, printed) = inventory(&fleet, &rebuilt.url, &args);
    assert_eq!(code, Some(0), "{printed}");
    let readable = r"
        SELECT has_table_privilege(role, 'racks', 'SELECT'),
               has_table_privilege(role, 'fleet', 'SELECT')
          FROM goals_role
         WHERE password IS NOT NULL";
    assert_eq!(psql(&rebuilt.url, readable).trim(), "t|f");
}

#[test]
#[ignore = "runs with --full"]
fn removed_repositories_stay_removed_when_the_database_is_rebuilt() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, "");
    for name in ["dup", "gone", "undeleted"] {
        fleet.run_ok(&["repo", "create", name]);
        fleet.run_ok(&["repo", "remove", name, "--yes", "--reason", "test"]);
    }
    fleet.run_ok(&["repo", "create", "late"]);
    let replica = fleet
        .replicas("late")
        .into_iter()
        .find(|candidate| candidate.fileserver == "fs-1")
        .expect("no replica on fs-1");
    fleet.agents[0].kill();
    fleet.run_ok(&["repo", "remove", "late", "--yes", "--reason", "test"]);
    fleet.restart_agent(1);
    wait_for_record(&[replica], r#""removed_at_version":1"#);
    fleet.run_ok(&["repo", "create", "dup"]);
    wait_for_record(&fleet.replicas("dup"), "dup");
    fleet.run_ok(&["repo", "undelete", "undeleted"]);
    let listings = |fleet: &TestFleet| {
        [&["repo", "list"][..], &["repo", "list", "--removed"]].map(|command| {
            let list = fleet.json(command);
            let rows = list["repositories"].as_array().expect("expected an array");
            rows.iter().map(|row| format!("{} {}", row["id"], row["name"])).collect::<Vec<_>>()
        })
    };
    let before = listings(&fleet);
    fleet.run_ok(&["fileserver", "label", "fs-3", "region=europe"]);
    wait_for_description(&directory.path().join("fs-1"), "europe");
    fleet.controller.as_mut().expect("running").kill();

    fleet.database_url = format!("sqlite:{}", directory.path().join("rebuilt.sqlite").display());
    let key = format!("--key-from={}", directory.path().join("fs-1.json").display());
    let [a, b, c] =
        [1, 2, 3].map(|n| format!("--fileserver=fs-{n}=rack-{n}@https://{}", fleet.address(n)));
    let partial = ["rebuild", "--dry-run", &key, &a, &b];
    let (code, output) = inventory(&fleet, &fleet.database_url, &partial);
    assert!(code == Some(3) && output.contains("NOT SCANNED  fs-3"), "{output}");
    // The registered agents supply the key of fs-3.
    let (code, output) = inventory(&fleet, &fleet.database_url, &["rebuild", &c]);
    assert!(code == Some(0) && output.contains("stays removed"), "{output}");
    fleet.start_controller();
    assert_eq!(listings(&fleet), before);
}

/// Unpacks all objects and truncates a blob of the newest commit to zero bytes.
fn truncate_object(replica: &Path) {
    let object = unpack_objects(replica);
    std::fs::remove_file(&object).expect("remove loose object");
    std::fs::write(object, "").expect("written");
}

/// Converts all packs to loose objects and returns the path of a blob in the newest commit.
pub fn unpack_objects(replica: &Path) -> PathBuf {
    let tree = git(replica, &["ls-tree", "main"]);
    let blob = tree.split_whitespace().nth(2).expect("missing blob").to_owned();
    let packs = replica.join("objects/pack");
    let aside = replica.with_extension("aside");
    std::fs::rename(&packs, &aside).expect("renamed");
    std::fs::create_dir(&packs).expect("create directory");
    for pack in std::fs::read_dir(&aside).expect("packs").flatten().map(|entry| entry.path()) {
        if pack.extension().is_some_and(|extension| extension == "pack") {
            let file = std::fs::File::open(pack).expect("open pack");
            let status = git_command(replica).args(["unpack-objects", "-q"]).stdin(file).status();
            assert!(status.is_ok_and(|status| status.success()));
        }
    }
    std::fs::remove_dir_all(aside).expect("removed");
    replica.join(format!("objects/{}/{}", &blob[..2], &blob[2..]))
}

#[test]
#[ignore = "runs with --full"]
fn corrupt_sole_replica_is_reported_and_kept() {
    let up = LocalFleet::quiet(&[]);
    up.policy().schedule(&["replicas-scrubbed", "replicas-match"], 5);
    let source = small(&up.sources(), "alone", 6);
    up.policy().set(&["replication.minimum=1"]);
    up.run_ok(&["repo", "import", "--replicas", "1", source.to_str().expect("text")]);
    up.wait_until_goals_met(secs(60));
    let replica = up.replicas("alone").remove(0);
    truncate_object(&replica.path);
    up.policy().set_goal("replicas-scrubbed", &["param.age=1s"]);
    wait_until("the corruption is reported as unrecoverable", secs(120), || {
        let history = up.run_ok(&["why", "alone"]);
        if history.contains("unrecoverable here") { Ok(()) } else { Err(history) }
    });
    assert_eq!(references(&replica.path), references(&source), "the only replica must be kept");
}

#[test]
fn stale_locks_are_removed_and_replica_is_resynced() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    // With a yearly schedule, only early evaluations can heal the replica.
    let settings = "[goals]\nschedule = \"0 0 0 1 1 *\"\n";
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, settings);
    fleet.start_worker();
    let source = small(directory.path(), "locked", 6);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    evaluate_until_met(&fleet);
    let replica = fleet.replicas("locked").remove(1);
    git(&replica.path, &["update-ref", "-d", "refs/tags/v3"]);
    let locks =
        ["refs/tags/v3.lock", "packed-refs.lock", "config.lock", "objects/info/commit-graph.lock"];
    for lock in locks {
        let path = replica.path.join(lock);
        std::fs::create_dir_all(path.parent().expect("missing parent directory"))
            .expect("create directory");
        std::fs::write(path, "").expect("written");
    }
    wait_until("the replica is repaired", secs(120), || {
        check_healthy(&fleet.replicas("locked"), &source)
    });
    assert!(locks.iter().all(|lock| !replica.path.join(lock).exists()));
    wait_until("the removed locks appear in metrics", secs(60), || {
        let metrics = http_get(fleet.url.trim_start_matches("http://"), "/metrics");
        let counted = metrics.lines().any(|line| {
            line.starts_with("trued_fileserver_locks_removed{") && !line.ends_with(" 0")
        });
        if counted { Ok(()) } else { Err(metrics) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn import_retries_on_other_disks_after_running_out_of_space() {
    let directory = tempfile::tempdir().expect("create directory");
    // The source uses alternates, so its size is unknown until it is sent.
    heavy(directory.path(), "lender", 8 << 20);
    git(directory.path(), &["clone", "-q", "--bare", "--shared", "lender", "large.git"]);
    let source = directory.path().join("large.git");
    git(&source, &["config", "pack.compression", "0"]);
    let test = |engine: &TestDatabase, directory: &Path| {
        std::fs::create_dir(directory).expect("create directory");
        let mut fleet = TestFleet::start(directory, &engine.url, 0, "");
        for n in 1..=3 {
            fleet.add_agent_in(n, n, "4MiB".to_owned());
        }
        fleet.wait_until_countable();
        let args = ["repo", "import", source.to_str().expect("text")];
        let rejected = fleet.run(&args);
        let stderr = String::from_utf8_lossy(&rejected.stderr);
        assert_eq!(rejected.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("0 of 3 replicas were created"), "{stderr}");
        for n in 4..=6 {
            fleet.add_agent_in(n, n, "100GiB".to_owned());
        }
        fleet.wait_until_countable();
        fleet.run_ok(&args);
        assert_healthy(&fleet.replicas("large"), &source, 3);
    };
    test(&TestDatabase::sqlite(directory.path()), &directory.path().join("sqlite"));
    if let Some(server) = postgres_server() {
        test(&TestDatabase::postgres(&server, "full_disks"), &directory.path().join("postgres"));
    }
}

#[test]
#[ignore = "runs with --full"]
fn partial_import_restarts_when_source_changes() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let fleet = TestFleet::start(directory.path(), &engine.url, 3, "");
    let source = small(directory.path(), "changing", 3);
    let args = ["repo", "import", source.to_str().expect("text")];
    // The command resumes this plan, which makes the repository's ID known beforehand.
    let id = tokio::runtime::Runtime::new().expect("build runtime").block_on(async {
        let db = Database::open(&engine.url).await.expect("open database");
        let on = [1, 2, 3].map(FileserverId);
        let plan = repositories::plan_import(
            &db,
            "changing",
            ObjectFormat::Sha1,
            3,
            ByteSize::new(1),
            &on,
        )
        .await;
        db.close().await;
        plan.expect("plan the import").id.0
    });
    // Block publishing by putting a file at the repository's path.
    let blocker = |n: usize| directory.path().join(format!("fs-{n}")).join(replica_path(id));
    for n in [2, 3] {
        std::fs::create_dir_all(blocker(n).parent().expect("missing parent directory"))
            .expect("made");
        std::fs::write(blocker(n), "").expect("written");
    }
    let rejected = fleet.run(&args);
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        !rejected.status.success() && stderr.contains("1 of 3 replicas were created"),
        "{stderr}"
    );
    std::fs::remove_file(blocker(2)).expect("removed");
    git(&source, &["commit", "-q", "--allow-empty", "-m", "later"]);
    fleet.run_ok(&args);
    assert_healthy(&fleet.replicas("changing"), &source, 3);
}
