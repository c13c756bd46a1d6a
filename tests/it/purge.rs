//! Checks that `trued repo purge-unreachable` removes a force-pushed secret from every copy, and
//! that unreachable objects expire without it.

mod slow_link;

use slow_link::SlowLink;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use trued_testkit::engine::{TestDatabase, execute};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds, output_text};
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::source::{heavy, small};
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// Commits a file with this content and returns the commit's ID.
fn commit(source: &Path, content: &str) -> String {
    fs::write(source.join("file"), content).unwrap();
    git(source, &["commit", "-qam", content]);
    git(source, &["rev-parse", "HEAD"])
}

/// Whether a new client can fetch the commit by ID.
fn can_fetch(url: &str, oid: &str) -> bool {
    let client = tempfile::tempdir().unwrap();
    git(client.path(), &["init", "-q"]);
    git_client(client.path(), &["fetch", url, oid]).status.success()
}

/// Returns the repositories under `directory` that store the object.
fn copies_with(directory: &Path, oid: &str) -> Vec<PathBuf> {
    if directory.join("objects").is_dir() {
        let found = git_succeeds(directory, &["cat-file", "-e", oid]);
        return found.then(|| directory.to_owned()).into_iter().collect();
    }
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.flat_map(|entry| copies_with(&entry.path(), oid)).collect()
}

/// Runs the command for `site`, checks its exit code and returns all of its output.
fn run(fleet: &TestFleet, verb: &str, flags: &str, code: i32) -> String {
    let arguments: Vec<_> = ["repo", verb, "site"].into_iter().chain(flags.split(' ')).collect();
    let output = fleet.run(&arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}\n{}", fleet.logs());
    text
}

#[test]
fn purged_commit_is_gone_from_every_copy_and_cannot_be_restored_by_undo() {
    let directory = tempfile::tempdir().unwrap();
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 4, SETTINGS);
    fleet.policy().schedule(&["unreachable-purged", "replicas-match"], 5);
    let url = format!("http://{}/site.git", fleet.add_router("rt-1", &[]).git);
    let source = small(directory.path(), "site", 1);
    let secret = commit(&source, "secret");
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
    let replicas = fleet.replicas("site");
    let root = |n: usize| directory.path().join(format!("fs-{n}"));
    let on_disk = || (1..=4).flat_map(|n| copies_with(&root(n), &secret)).collect::<Vec<_>>();

    // The fourth fileserver gets an orphaned and a quarantined copy.
    let first = replicas[0].fileserver_number();
    let offline = replicas[2].fileserver_number();
    let spare = (1..=4).find(|n| replicas.iter().all(|row| row.fileserver_number() != *n)).unwrap();
    let id = fleet.json(&["repo", "show", "site"])["id"].to_string();
    let orphan = root(spare).join(replicas[0].path.strip_prefix(root(first)).unwrap());
    for copy in [orphan, root(spare).join(format!("quarantine/{id}-1.git"))] {
        git(&source, &["clone", "-q", "--bare", ".", copy.to_str().unwrap()]);
    }
    fleet.restart_agent(spare);

    // This replica misses the force-push, so its refs still reach the secret when it returns.
    fleet.agents[offline - 1].kill();
    git(&source, &["reset", "-q", "--hard", "HEAD~"]);
    git_client_ok(&source, &["push", "-f", &url, "main"]);
    assert!(can_fetch(&url, &secret), "this also fills the fetch cache");
    assert_eq!(on_disk().len(), 5);

    let preview = run(&fleet, "purge-unreachable", "--reason leak --dry-run", 0);
    assert!(preview.contains("3 replicas") && preview.contains("LFS"), "{preview}");
    assert!(run(&fleet, "purge-unreachable", "--reason leak", 2).contains("--yes"));
    assert!(!fleet.run_ok(&["audit"]).contains("repo.purge-unreachable"));
    run(&fleet, "purge-unreachable", "--reason leak --yes", 0);
    assert!(fleet.run_ok(&["audit"]).contains("repo.purge-unreachable"));

    // No worker runs yet, so the objects still exist. Undo must not make them reachable again.
    let refusal = run(&fleet, "undo", "--yes", 1);
    assert!(refusal.contains("purged"), "{refusal}");
    let later = commit(&source, "later");
    git_client_ok(&source, &["push", &url, "main:side"]);
    git_client_ok(&source, &["push", &url, ":side"]);

    fleet.start_worker();
    wait_until("the online replicas are pruned", secs(120), || {
        let left = replicas[..2].iter().flat_map(|replica| copies_with(&replica.path, &secret));
        if left.count() == 0 { Ok(()) } else { Err(fleet.run_unchecked(&["why", "site"])) }
    });
    let status = run(&fleet, "purge-unreachable", "--status", 3);
    assert!(status.contains(&format!("fs-{offline}: ")), "{status}");

    fleet.restart_agent(offline);
    fleet.wait_until_online();
    let status = run(&fleet, "purge-unreachable", "--status --wait --timeout 240s", 0);
    assert!(status.contains("every known copy") && status.contains("backup chain"), "{status}");
    assert_eq!(on_disk(), Vec::<PathBuf>::new());
    assert!(!can_fetch(&url, &secret));

    run(&fleet, "undo", "--yes", 0);
    assert!(git_client_ok(&source, &["ls-remote", &url, "side"]).contains(&later));
    for replica in fleet.replicas("site") {
        assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
    }
}

/// Starts a fleet of three fileservers with a worker. Returns it with its router's address.
fn start(directory: &Path, settings: &str) -> (TestFleet, String) {
    let engine = TestDatabase::sqlite(directory);
    let mut fleet = TestFleet::start(directory, &engine.url, 3, &format!("{SETTINGS}{settings}"));
    let router = fleet.add_router("rt-1", &[]).git;
    fleet.start_worker();
    (fleet, router)
}

#[test]
#[ignore = "runs with --full"]
fn slow_and_busy_clients_do_not_delay_a_purge() {
    let directory = tempfile::tempdir().unwrap();
    let (fleet, router) = start(directory.path(), "");
    fleet.policy().set_goal("unreachable-purged", &["schedule=0 0 0 1 1 *"]);
    let url = format!("http://{router}/site.git");
    let source = small(directory.path(), "site", 1);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
    // The response must exceed the buffers between the agent and the client.
    let leak = heavy(directory.path(), "leak", 40 << 20);
    let secret = git(&leak, &["rev-parse", "HEAD"]);
    git_client_ok(&leak, &["push", &url, "main:leak"]);
    git_client_ok(&leak, &["push", &url, ":leak"]);
    let upload = heavy(directory.path(), "upload", 8 << 20);
    let download = small(directory.path(), "download", 1);

    let links = [SlowLink::to(&router), SlowLink::to(&router)];
    let slow = links.each_ref().map(|link| format!("http://{}/site.git", link.address));
    let is_purged = AtomicBool::new(false);
    thread::scope(|scope| {
        let push = scope.spawn(|| git_client(&upload, &["push", &slow[0], "main:large"]));
        let fetch = scope.spawn(|| git_client(&download, &["fetch", &slow[1], &secret]));
        let pushes = scope.spawn(|| {
            // The limit ends the thread if an assertion fails.
            for number in (0..1_000).take_while(|_| !is_purged.load(Ordering::Relaxed)) {
                commit(&source, &number.to_string());
                git_client_ok(&source, &["push", &url, "main"]);
            }
        });
        links.iter().for_each(SlowLink::wait_until_slow);

        let purge = ["repo", "purge-unreachable", "site", "--reason", "leak", "--yes"];
        let purged = fleet.run(&[&purge[..], &["--wait", "--timeout", "30s"]].concat());
        is_purged.store(true, Ordering::Relaxed);
        let were_running = !push.is_finished() && !fetch.is_finished();
        links.iter().for_each(SlowLink::speed_up);
        assert!(purged.status.success(), "{}\n{}", output_text(&purged), fleet.logs());
        assert!(were_running && !can_fetch(&url, &secret));

        let slow_push = push.join().unwrap();
        assert!(slow_push.status.success(), "{}", output_text(&slow_push));
        assert!(!fetch.join().unwrap().status.success(), "the secret was sent after the purge");
        pushes.join().unwrap();
    });
    for replica in fleet.replicas("site") {
        assert!(copies_with(&replica.path, &secret).is_empty(), "{replica:?}");
        assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn status_counts_workers_and_backups_and_names_forks() {
    let directory = tempfile::tempdir().unwrap();
    let [store, scratch, upstream] =
        ["store", "scratch", "upstream"].map(|name| directory.path().join(name));
    fs::create_dir(&store).unwrap();
    let settings = format!(
        "[backup]\nurl = \"{}\"\n[worker]\nscratch_directory = \"{}\"\n",
        store.display(),
        scratch.display()
    );
    let (mut fleet, router) = start(directory.path(), &settings);
    fleet.policy().schedule(&["backups-current", "backups-verified", "backups-expire"], 1);
    let url = format!("http://{router}/site.git");
    let source = small(&upstream, "site", 1);
    let secret = commit(&source, "secret");
    let backend = HttpBackend::start(&upstream);
    fleet.run_ok(&["mirror", "add", "site", &format!("{}/site", backend.url)]);
    let pull = || {
        fleet.run_ok(&["mirror", "sync", "site"]);
        let tip = git(&source, &["rev-parse", "main"]);
        wait_until("the mirror is current", secs(60), || {
            let refs = output_text(&git_client(&source, &["ls-remote", &url]));
            if refs.contains(&tip) { Ok(()) } else { Err(refs) }
        });
    };
    pull();
    fleet.run_ok(&["backup", "now", "site"]);
    let wait_for_backup = |name| {
        // A backup may preempt the trial restore, which then rests for a minute.
        wait_until("the secret is backed up", secs(150), || {
            let shown = fleet.json(&["repo", "show", name]);
            // An earlier backup may have the repository before its first pull.
            let is_current = shown["backup"]["version"] == shown["version"];
            let is_verified = shown["backup"]["verified_at"].is_i64();
            if is_current && is_verified { Ok(()) } else { Err(shown.to_string()) }
        });
    };
    wait_for_backup("site");
    let old_packs = crate::backup_goals::files(&store, ".pack");
    assert!(!old_packs.is_empty());
    fleet.run_ok(&["repo", "fork", "site", "copy"]);
    wait_for_backup("copy");
    git(&source, &["reset", "-q", "--hard", "HEAD~"]);
    pull();
    assert_eq!(copies_with(&scratch, &secret).len(), 1);

    fleet.workers.pop().unwrap().kill();
    run(&fleet, "purge-unreachable", "--reason leak --yes", 0);
    let status = run(&fleet, "purge-unreachable", "--status", 3);
    assert!(status.contains("  worker ") && status.contains("\n  copy\n"), "{status}");

    fleet.start_worker();
    wait_until("only the backups are left", secs(60), || {
        let status = run(&fleet, "purge-unreachable", "--status", 3);
        if status.contains("but backups may") { Ok(()) } else { Err(status) }
    });
    assert_eq!(copies_with(&scratch, &secret), Vec::<PathBuf>::new());
    assert!(old_packs.iter().all(|pack| pack.exists()));

    run(&fleet, "purge-unreachable", "--reason leak --yes --backups --wait --timeout 90s", 0);
    assert!(!old_packs.iter().any(|pack| pack.exists()));
    assert!(run(&fleet, "purge-unreachable", "--status", 0).contains("\n  copy\n"));
    let backup = &fleet.json(&["repo", "show", "site"])["backup"];
    assert!(backup["chains"] == 1 && backup["verified_at"].is_i64(), "{backup}");
}

#[test]
#[ignore = "runs with --full"]
fn expired_objects_of_an_idle_repository_are_neither_served_nor_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (fleet, router) = start(directory.path(), "");
    fleet.policy().schedule(&["unreachable-expire", "replicas-scrubbed"], 1);
    let url = format!("http://{router}/site.git");
    fleet.run_ok(&["repo", "import", small(directory.path(), "site", 1).to_str().unwrap()]);
    let branch = heavy(directory.path(), "branch", 256 << 10);
    let tip = git(&branch, &["rev-parse", "HEAD"]);
    git_client_ok(&branch, &["push", &url, "main:side"]);
    git_client_ok(&branch, &["push", &url, ":side"]);
    let size =
        "SELECT CASE WHEN bytes > 250000 THEN 'large' ELSE 'small' END AS size FROM repositories";

    // A controller expires pushes only every few minutes, so a scrub starts the retention here.
    execute(&fleet.database_url, "DELETE FROM pushes".to_owned());
    run(&fleet, "scrub", "--wait", 0);
    assert!(can_fetch(&url, &tip) && fleet.run_ok(&["sql", size]).contains("large"));
    let age = "UPDATE object_expiries SET since = since - 2592000000";
    execute(&fleet.database_url, age.to_owned());
    wait_until("the objects are not counted", secs(60), || {
        let is_smaller = fleet.run_ok(&["sql", size]).contains("small");
        if is_smaller { Ok(()) } else { Err(fleet.run_unchecked(&["why", "site"])) }
    });
    assert!(!can_fetch(&url, &tip));
}
