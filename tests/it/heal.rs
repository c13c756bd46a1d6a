//! Checks that corrupt replicas are detected and repaired automatically, and that imports are
//! exact.

use trued_testkit::corruption::{CORRUPTIONS, truncate_pack};
use trued_testkit::git::git;
use trued_testkit::source::{heavy, many_references, references, small};
use trued_testkit::up::{LocalFleet, assert_healthy, check_healthy};
use trued_testkit::{secs, wait_until};

#[test]
#[ignore = "runs with --full"]
fn every_kind_of_corruption_is_repaired() {
    let up = LocalFleet::quiet(&[]);
    for (name, _) in CORRUPTIONS {
        small(&up.sources(), name, 8);
    }
    up.run_ok(&["repo", "import", up.sources().to_str().expect("text")]);
    up.wait_until_goals_met(secs(60));
    for (name, corrupt) in CORRUPTIONS {
        let replicas = up.replicas(name);
        assert_healthy(&replicas, &up.sources().join(name), 3);
        assert!(corrupt(&replicas[1].path), "{name}");
    }
    // The database is accurate only after the corruption is detected, so check the disks.
    for (name, _) in CORRUPTIONS {
        wait_until(&format!("every replica of {name} is healthy again"), secs(120), || {
            check_healthy(&up.replicas(name), &up.sources().join(name))
        });
    }
    up.wait_until_goals_met(secs(60));
    for (name, _) in CORRUPTIONS {
        assert_healthy(&up.replicas(name), &up.sources().join(name), 3);
        // The goals can be met before the worker has recorded the attempt's outcome.
        wait_until(&format!("the history of {name} shows the repair"), secs(30), || {
            let history = up.run_ok(&["why", name]);
            if history.contains("succeeded") { Ok(()) } else { Err(history) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn repository_with_many_refs_is_imported_and_replicated() {
    let up = LocalFleet::quiet(&["--fileservers", "5"]);
    let source = many_references(&up.sources(), "many.git", 12_000);
    git(&source, &["symbolic-ref", "refs/heads/alias", "refs/heads/topic/2/b2"]);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    assert_healthy(&up.replicas("many"), &source, 3);
    up.run_ok(&["repo", "set", "many", "--replicas", "4"]);
    up.wait_until_goals_met(secs(90));
    assert_healthy(&up.replicas("many"), &source, 4);
    assert_eq!(up.json(&["repo", "show", "many"])["voter_count"], 4);
}

#[test]
#[ignore = "runs with --full"]
fn imports_are_exact_or_rejected() {
    let up = LocalFleet::quiet(&[]);
    // The first two cases start from an empty fleet.
    shallow_and_corrupt_sources_are_rejected(&up);
    directory_import_follows_paths_and_reports_skipped_ones(&up);
    unusual_repositories_are_imported_exactly(&up);
}

fn unusual_repositories_are_imported_exactly(up: &LocalFleet) {
    let sources = up.sources().join("unusual");
    let detached = small(&sources, "detached", 5);
    git(&detached, &["checkout", "-q", "--detach", "HEAD~2"]);
    let sha256 = sources.join("sha256");
    std::fs::create_dir(&sha256).expect("create directory");
    git(&sha256, &["init", "-q", "--object-format=sha256", "-b", "main"]);
    git(&sha256, &["commit", "-q", "--allow-empty", "-m", "one"]);
    let empty = sources.join("empty");
    std::fs::create_dir(&empty).expect("create directory");
    git(&empty, &["init", "-q", "--bare", "-b", "trunk"]);
    heavy(&sources, "heavy", 20 << 20);
    up.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    for name in ["detached", "sha256", "heavy"] {
        assert_healthy(&up.replicas(name), &sources.join(name), 3);
    }
    for replica in up.replicas("empty") {
        assert_eq!(git(&replica.path, &["symbolic-ref", "HEAD"]), "refs/heads/trunk");
        assert_eq!(references(&replica.path), references(&empty));
    }
    let again = up.run(&["repo", "import", sources.to_str().expect("text")]);
    assert!(
        again.status.success(),
        "a repeated import should skip existing repositories: {}",
        String::from_utf8_lossy(&again.stderr)
    );
}

fn shallow_and_corrupt_sources_are_rejected(up: &LocalFleet) {
    let origin = small(&up.sources(), "origin", 6);
    let shallow = up.directory.path().join("shallow");
    let url = format!("file://{}", origin.display());
    git(
        up.directory.path(),
        &["clone", "-q", "--depth", "2", &url, shallow.to_str().expect("text")],
    );
    let broken = small(up.directory.path(), "broken", 6);
    assert!(truncate_pack(&broken.join(".git")));
    for (source, expected) in [(&shallow, "shallow"), (&broken, "broken")] {
        let output = up.run(&["repo", "import", source.to_str().expect("text")]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert_eq!(up.json(&["repo", "list"])["repositories"].as_array().map(Vec::len), Some(0));
}

fn directory_import_follows_paths_and_reports_skipped_ones(up: &LocalFleet) {
    let sources = up.sources().join("nested");
    for (inner, name) in [("a", "same.git"), ("a", "same"), ("a", "site.git"), ("b", "site.git")] {
        small(&sources.join(inner), name, 2);
    }
    small(up.directory.path(), "linked", 2);
    std::os::unix::fs::symlink(up.directory.path().join("linked"), sources.join("link"))
        .expect("linked");
    let output = up.run(&["repo", "import", sources.to_str().expect("text")]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    for skipped in ["a/same.git", "a/same", "link"] {
        let path = sources.join(skipped);
        assert!(stderr.contains(&format!("rejected {}: ", path.display())), "{stderr}");
    }
    let listed = up.json(&["repo", "list"]);
    let names: Vec<_> = listed["repositories"]
        .as_array()
        .expect("expected an array")
        .iter()
        .map(|repository| &repository["name"])
        .collect();
    assert_eq!(names, ["a/site", "b/site"]);
}
