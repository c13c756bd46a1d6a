//! Moves Git LFS objects from an external store to the fileservers.

use crate::lfs::{assert_content, commit, git, init, require_git_lfs};
use std::fs;
use std::path::Path;
use trued_model::lfs::LfsOid;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::output_text;
use trued_testkit::up::ReplicaInfo;
use trued_testkit::{secs, wait_until_with_diagnostics};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n\
     [router]\nauto_create = true\nanonymous_reads = true\nanonymous_writes = true\n\
     per_try_timeout = \"30s\"\ndeadline = \"60s\"\n";

/// Counts the LFS objects below a directory.
pub fn count_objects(directory: &Path) -> usize {
    let count = |entry: fs::DirEntry| {
        let is_object = entry.file_name().to_string_lossy().parse::<LfsOid>().is_ok();
        if is_object { 1 } else { count_objects(&entry.path()) }
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(count).sum()
}

/// Counts the LFS objects that a replica has.
pub fn count_copies(replica: &ReplicaInfo) -> usize {
    let path = replica.path.with_extension("").display().to_string();
    count_objects(Path::new(&path.replace("/repositories/", "/lfs/")))
}

#[test]
#[ignore = "runs with --full"]
fn an_interrupted_move_resumes_and_deletes_nothing_early() {
    if !require_git_lfs() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let store = root.join("store");
    fs::create_dir(&store).unwrap();
    let settings = format!("{SETTINGS}[lfs]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
    fleet.start_worker();
    let address = fleet.add_router("rt-1", &[]).git;
    let url = |name: &str| format!("http://{address}/{name}.git");
    let assert_clones = |name: &str, into: &str| {
        git(root, &["clone", &url(name), into]);
        assert_content(&root.join(into).join("a.bin"), b"first");
        assert_content(&root.join(into).join("b.bin"), b"second");
    };
    let source = init(root);
    commit(&source, "a.bin", b"first");
    commit(&source, "b.bin", b"second");
    for name in ["kept", "gone"] {
        git(&source, &["push", &url(name), "main"]);
    }
    let replicas = [fleet.replicas("kept"), fleet.replicas("gone")].concat();
    fleet.run_ok(&["repo", "remove", "gone", "--yes", "--reason", "a test"]);
    assert_eq!(count_objects(&store), 4);

    // Without its third replica, no object can complete its move.
    fleet.agents[2].kill();
    let start = ["lfs", "store", "fileservers", "--reason", "a test"];
    let unconfirmed = output_text(&fleet.run(&start));
    assert!(
        unconfirmed.contains("4 LFS objects") && unconfirmed.contains("--yes"),
        "{unconfirmed}"
    );
    fleet.run_ok(&[&start[..], &["--yes"]].concat());
    let is_halfway = || {
        let copies: usize = replicas.iter().map(count_copies).sum();
        let live = fleet.json(&["backlog", "--attempts"]);
        let is_idle = !live["attempts"].to_string().contains("reconcile-lfs");
        if copies == 8 && is_idle { Ok(()) } else { Err(format!("{copies} copies, {live}")) }
    };
    wait_until_with_diagnostics("two replicas have copies", secs(60), is_halfway, || fleet.logs());
    assert_eq!(count_objects(&store), 4);
    assert_eq!(fleet.json(&["lfs", "store"])["objects_left"], 4);
    assert_clones("kept", "during");

    fleet.kill_worker(0);
    fleet.kill_controller(0);
    fleet.restart_agent(3);
    let ended = fleet.run_ok(&["lfs", "store", "--wait", "--timeout", "2m"]);
    assert!(ended.contains("lfs.url can be unset"), "{ended}");
    assert_eq!(fleet.json(&start)["changed"], false);
    assert_eq!(count_objects(&store), 0);
    assert!(replicas.iter().all(|replica| count_copies(replica) == 2), "{replicas:?}");

    fs::remove_dir_all(&store).unwrap();
    let config = root.join("trued.toml");
    let check = |expected: &str| {
        let mut command = trued_testkit::process::trued();
        command.env("TRUED_DATABASE__URL", &fleet.database_url).arg("--config").arg(&config);
        let output = command.args(["config", "check", "router", "--connect"]).output().unwrap();
        assert!(output_text(&output).contains(expected), "{}", output_text(&output));
    };
    check("has left the store at lfs.url");
    fs::write(&config, format!("{SETTINGS}[lfs]\nurl = \"{}\"\n", root.display())).unwrap();
    check("stores LFS objects on its fileservers");

    fleet.run_ok(&["repo", "undelete", "gone", "--reason", "a test"]);
    fs::write(&config, SETTINGS).unwrap();
    fleet.restart_router(1);
    fleet.routers[0].wait_until_ready(secs(60));
    assert_clones("gone", "after");
}
