//! Clones, fetches and pushes through a router with Dulwich, an independent Git client.
//! `script/test --all` installs it if pip and a network are available.

use crate::concurrent_pushes::env_size;
use crate::push::wait_for_identical_refs;
use crate::router::clone_url;
use std::process::Command;
use trued_testkit::git::git;
use trued_testkit::source::{many_references, small};
use trued_testkit::up::LocalFleet;

const PROGRAM: &str = include_str!("dulwich/client.py");

#[test]
#[ignore = "runs with --full"]
fn dulwich_clones_fetches_and_pushes() {
    let probe = "import inspect; from dulwich import porcelain as p; \
         inspect.signature(p.push).parameters['atomic']";
    let found = Command::new("python3").args(["-c", probe]).output();
    if !found.is_ok_and(|found| found.status.success()) {
        return trued_testkit::skip("dulwich with atomic push support is not installed");
    }
    let up = &LocalFleet::quiet(&["--fileservers", "3"]);
    let sources = up.sources();
    let references = env_size("TRUED_TEST_REFERENCES", 400);
    small(&sources, "thing", 5);
    many_references(&sources, "many", references);
    git(&sources, &["init", "-q", "--object-format=sha256", "sha256"]);
    git(&sources.join("sha256"), &["commit", "-q", "--allow-empty", "-m", "one"]);
    up.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    let clients_dir = up.directory.path().join("clients");
    std::fs::create_dir(&clients_dir).expect("create directory");
    let mut python = Command::new("python3");
    python.args(["-c", PROGRAM]).args(["thing", "sha256", "many"].map(|name| clone_url(up, name)));
    let output =
        python.arg(references.to_string()).current_dir(&clients_dir).output().expect("run python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tip = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let all = wait_for_identical_refs(|| up.replicas("thing"), 3);
    assert!(all.contains(&format!("{tip} refs/heads/dulwich")), "{all}");
    assert!(!all.contains("refs/heads/gone"), "{all}");
    assert!(all.contains(&format!("{tip} refs/tags/dulwich-tag")), "{all}");
    assert_eq!(all.matches("refs/heads/many/").count(), 1_000);
}
