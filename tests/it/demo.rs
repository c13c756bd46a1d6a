//! `script/demo`, which runs the README's transcript.

use std::path::Path;
use std::process::Command;
use trued_testkit::git::git;
use trued_testkit::process::program;
use trued_testkit::source::small;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/script");

/// Runs the demo with its temporary files below `directory`.
fn assert_heals_and_cleans_up(demo: &mut Command, directory: &Path) {
    let scratch = directory.join("tmp");
    std::fs::create_dir(&scratch).expect("create directory");
    let output =
        demo.env("PROGRAM", program()).env("TMPDIR", &scratch).output().expect("run script/demo");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.contains("the replica was missing"), "{printed}");
    assert!(printed.contains("\nStill here\n"), "the replica lacks the push: {printed}");
    assert_eq!(std::fs::read_dir(&scratch).expect("list directory").count(), 0);
}

#[test]
fn demo_heals_a_replica_and_cleans_up() {
    run_in_checkout(&[], &[]);
}

#[test]
#[ignore = "runs with --full"]
fn demo_runs_in_a_shallow_clone() {
    run_in_checkout(&["--depth=1"], &[]);
}

#[test]
#[ignore = "runs with --full"]
fn demo_runs_on_a_given_repository() {
    run_in_checkout(&["--depth=1"], &["source"]);
}

/// Runs the demo with `arguments` in a small checkout, which is cloned with `options`.
fn run_in_checkout(options: &[&str], arguments: &[&str]) {
    let directory = tempfile::tempdir().expect("create directory");
    let url = format!("file://{}", small(directory.path(), "source", 2).display());
    git(directory.path(), &[&["clone", "-q"], options, &[&url, "checkout"]].concat());
    let [scripts, sources] = ["checkout/script", "checkout/src"].map(|name| {
        let path = directory.path().join(name);
        std::fs::create_dir(&path).expect("create directory");
        path
    });
    std::fs::write(sources.join("main.rs"), "fn main() {}\n").expect("write file");
    for name in ["demo", "lib", "../README.md"] {
        std::os::unix::fs::symlink(Path::new(SCRIPTS).join(name), scripts.join(name))
            .expect("create link");
    }
    let mut demo = Command::new(scripts.join("demo"));
    assert_heals_and_cleans_up(demo.args(arguments).current_dir(&directory), directory.path());
}
