//! Checks that a pre-receive hook can inspect pushed objects before any ref changes.

use crate::push::{clone_with_commit, wait_for_identical_refs};
use std::os::unix::fs::PermissionsExt as _;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::markdown;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// Extracts the documentation's example hook, which reads the pushed objects and rejects a
/// forbidden file.
fn example_hook() -> String {
    let page = include_str!("../../docs/how-to/control-access.md");
    let example = markdown::code(page, "sh").into_iter().find(|block| block.contains("id_rsa"));
    example.expect("missing example hook").to_owned()
}

#[test]
fn hook_inspects_objects_before_refs_change() {
    let directory = tempfile::tempdir().expect("create directory");
    let hook = directory.path().join("pre-receive");
    std::fs::write(&hook, example_hook()).expect("written");
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755))
        .expect("make executable");
    let settings = format!(
        "[goals]\nschedule = \"*/30 * * * * *\"\n[router]\nanonymous_reads = true\n\
         anonymous_writes = true\n[push]\npre_receive_hook = \"{}\"\npre_receive_objects = true\n\
         pre_receive_timeout = \"30s\"\n",
        hook.display()
    );
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, &settings);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    small(&sources, "thing", 3);
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    let router = fleet.add_router("rt-1", &[]).git;
    let clients = directory.path().join("clients");
    std::fs::create_dir(&clients).expect("create directory");
    let work_dir = clone_with_commit(&clients, &format!("http://{router}/thing.git"), "good");
    git_client_ok(&work_dir, &["push", "-q", "origin", "good"]);
    let tip = git(&work_dir, &["rev-parse", "HEAD"]);

    std::fs::write(work_dir.join("id_rsa"), "not really").expect("written");
    git(&work_dir, &["add", "."]);
    git(&work_dir, &["commit", "-q", "-m", "a key"]);
    // The hook must check every ref, not only the last.
    let rejected = git_client(&work_dir, &["push", "origin", "good", "HEAD~1:refs/heads/later"]);
    let message = output_text(&rejected);
    assert!(
        !rejected.status.success() && message.contains("private keys are not allowed"),
        "{message}"
    );
    let all = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    assert!(all.contains(&format!("{tip} refs/heads/good")), "{all}");
    // The rejected push must leave nothing in staging.
    wait_until("the rejected objects are deleted", secs(30), || {
        let leftovers: Vec<_> =
            fleet.replicas("thing").iter().flat_map(|replica| staged(&replica.path)).collect();
        if leftovers.is_empty() { Ok(()) } else { Err(format!("{leftovers:?}")) }
    });
    // Later pushes succeed, and the hook's reads must not flag any replica as corrupt.
    git(&work_dir, &["reset", "-q", "--hard", "HEAD~1"]);
    std::fs::write(work_dir.join("more"), "fine").expect("written");
    git(&work_dir, &["add", "."]);
    git(&work_dir, &["commit", "-q", "-m", "more"]);
    git_client_ok(&work_dir, &["push", "-q", "origin", "good"]);
    fleet.wait_until_goals_met(secs(60));
}

/// Lists the staging directory of the fileserver that stores this replica.
fn staged(replica: &std::path::Path) -> Vec<std::path::PathBuf> {
    let root =
        replica.ancestors().find(|dir| dir.join("staging").is_dir()).expect("missing agent root");
    let leftovers = std::fs::read_dir(root.join("staging")).expect("staging");
    leftovers.flatten().map(|entry| entry.path()).collect()
}
