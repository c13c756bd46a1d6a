//! A client that is not git's own: dulwich clones, fetches and pushes through a router. `script/test` fetches it where
//! there are pip and a network; skipped where it is not installed.

use crate::push::equal;
use crate::router::clone_url;
use crate::seats::size;
use crate::support::source::{git, many_references, small};
use crate::support::up::Up;
use std::process::Command;

const PROGRAM: &str = include_str!("dulwich/client.py");

#[test]
fn a_client_that_is_not_gits_own_clones_fetches_and_pushes() {
    let able =
        "import inspect; from dulwich import porcelain as p; inspect.signature(p.push).parameters['atomic']";
    let found = Command::new("python3").args(["-c", able]).output();
    if !found.is_ok_and(|found| found.status.success()) {
        return eprintln!("skipped: no dulwich that pushes atomically is installed");
    }
    let up = &Up::start(&["--fileservers", "3"]);
    let (sources, references) = (up.sources(), size("TRUED_TEST_REFERENCES", 400));
    small(&sources, "thing", 5);
    many_references(&sources, "many", references);
    git(&sources, &["init", "-q", "--object-format=sha256", "sha256"]);
    git(&sources.join("sha256"), &["commit", "-q", "--allow-empty", "-m", "one"]);
    up.done(&["repo", "import", sources.to_str().expect("text")]);
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let mut python = Command::new("python3");
    python.args(["-c", PROGRAM]).args(["thing", "sha256", "many"].map(|name| clone_url(up, name)));
    let output = python.arg(references.to_string()).current_dir(&place).output().expect("python runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tip = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let all = equal(|| up.copies("thing"), 3);
    assert!(all.contains(&format!("{tip} refs/heads/dulwich")), "{all}");
    assert!(!all.contains("refs/heads/gone"), "{all}");
    assert!(all.contains(&format!("{tip} refs/tags/dulwich-tag")), "{all}");
    assert_eq!(all.matches("refs/heads/many/").count(), 1_000);
}
