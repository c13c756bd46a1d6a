//! Checks that `trued repo purge-unreachable` removes a force-pushed secret from every copy.

use std::fs;
use std::path::{Path, PathBuf};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds};
use trued_testkit::source::small;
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
