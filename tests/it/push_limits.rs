//! Checks that a rejected push names the limit that it exceeded, and that the limits do not apply
//! to existing data.

use crate::push::wait_for_identical_refs;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::source::heavy;

const SETTINGS: &str = "[router]\nanonymous_reads = true\nanonymous_writes = true\n[push]\n\
     max_object_size = \"512KiB\"\nmax_repository_size = \"1536KiB\"\n";

#[test]
fn rejections_name_the_limit_and_change_nothing() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = heavy(directory.path(), "thing", 700 << 10);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let router = fleet.add_router("rt-1", &[]).git;
    let url = format!("http://{router}/thing.git");

    // The new file is sent as a delta against the imported object, which exceeds the limit.
    // Replicas store that base again with the pack, which grows the repository to 1,400 KiB.
    let noise = std::fs::read(source.join("noise")).expect("read file");
    std::fs::write(source.join("noise"), &noise[..100 << 10]).expect("write file");
    git(&source, &["commit", "-q", "-a", "-m", "shorten"]);
    git_client_ok(&source, &["push", "-q", &url, "main"]);
    let refs = wait_for_identical_refs(|| fleet.replicas("thing"), 3);

    for (name, bytes, expected) in [
        // The client is still sending when the replicas reject this pack.
        ("large", 20 << 20, "an object of 20 MiB is larger than push.max_object_size (512 KiB)"),
        ("full", 500 << 10, "push.max_repository_size (1.5 MiB)"),
    ] {
        let work_dir = heavy(directory.path(), name, bytes);
        let output = git_client(&work_dir, &["push", &url, "main:refs/heads/new"]);
        let message = output_text(&output);
        assert!(!output.status.success() && message.contains(expected), "{message}");
        assert!(message.contains("[remote rejected]"), "{message}");
    }
    assert_eq!(wait_for_identical_refs(|| fleet.replicas("thing"), 3), refs);
    git_client_ok(&source, &["push", "-q", &url, "main:refs/heads/new"]);
}

#[test]
#[ignore = "runs with --full"]
fn parallel_pushes_through_two_routers_stay_within_the_size_limit() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    let source = heavy(directory.path(), "thing", 700 << 10);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"]
        .map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).git));
    let clones: Vec<_> =
        (0..8).map(|number| heavy(directory.path(), &format!("w{number}"), 500 << 10)).collect();
    for (number, clone) in clones.iter().enumerate() {
        git(clone, &["commit", "-q", "--amend", "-m", &number.to_string()]);
    }

    let outputs: Vec<_> = std::thread::scope(|scope| {
        let mut pushes = Vec::new();
        for (number, clone) in clones.iter().enumerate() {
            let url = &urls[number % 2];
            let refspec = format!("main:refs/heads/w{number}");
            pushes.push(scope.spawn(move || git_client(clone, &["push", url, &refspec])));
        }
        pushes.into_iter().map(|push| push.join().expect("push")).collect()
    });
    let refused: Vec<_> =
        outputs.iter().filter(|output| !output.status.success()).map(output_text).collect();
    assert_eq!(refused.len(), 7, "{refused:?}");
    assert!(refused.iter().all(|text| text.contains("push.max_repository_size")), "{refused:?}");
}
