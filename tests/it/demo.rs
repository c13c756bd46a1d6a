//! `script/demo`, the first command that the README suggests after a build.

use crate::support::process::program;
use crate::support::source::small;
use std::process::Command;

#[test]
fn demo_heals_a_replica_and_cleans_up() {
    let directory = tempfile::tempdir().expect("create directory");
    let (source, scratch) = (small(directory.path(), "source", 2), directory.path().join("tmp"));
    std::fs::create_dir(&scratch).expect("create directory");
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/script/demo"))
        .arg(source)
        .env("PROGRAM", program())
        .env("TMPDIR", &scratch)
        .output()
        .expect("run script/demo");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.contains("the replica was missing"), "{printed}");
    assert_eq!(std::fs::read_dir(&scratch).expect("list directory").count(), 0);
}
