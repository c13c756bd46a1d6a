//! Runs every command of `docs/how-to/manage-goals-in-git.md`, in order, against a fleet.

use crate::destructive_goals::LOWER_GOAL;
use std::path::Path;
use std::process::Command;
use trued_testkit::git::{isolate, output_text};
use trued_testkit::goals::{active_revision, write_file};
use trued_testkit::markdown;
use trued_testkit::process::program;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{is_full_run, secs, wait_until};

const PAGE: &str = include_str!("../../docs/how-to/manage-goals-in-git.md");

/// Runs commands that must all succeed, and returns their output.
fn run(up: &LocalFleet, checkout: &Path, commands: &str) -> String {
    let output = isolate(&mut Command::new("bash"))
        .args(["-ec", &format!("trued() {{ \"$0\" \"$@\"; }}\n{commands}")])
        .arg(program())
        .current_dir(checkout)
        .env("TRUED_URL", up.url())
        .env_remove("TRUED_TOKEN")
        .env_remove("TRUED_TEST_POSTGRES_URL")
        .stdin(std::process::Stdio::null())
        .output()
        .expect("run bash");
    let printed = output_text(&output);
    assert!(output.status.success(), "{commands}\n{printed}");
    printed
}

#[test]
#[ignore = "runs with --full"]
fn guide_exports_plans_applies_rolls_back_and_undoes() {
    let [export, plan, apply, confirm, roll_back, undo] = markdown::code(PAGE, "sh")[..] else {
        panic!("the guide's commands have changed");
    };
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    up.run_ok(&["repo", "create", "site"]);
    let checkout = small(up.directory.path(), "fleet", 1);
    let factor = || up.json(&["repo", "show", "site"])["replication_factor"].clone();

    run(&up, &checkout, export);
    let file = checkout.join("goals/disks-balance.sql");
    let exported = std::fs::read_to_string(&file).unwrap();
    let edited =
        exported.replace("WHERE accepts_replicas", "WHERE accepts_replicas AND rack <> ''");
    std::fs::write(&file, edited).unwrap();
    let first = active_revision(&up.url());
    // Without a name, the command repeats what `tests/components` does for every built-in goal.
    let test = if is_full_run() {
        "goal check --fixtures\n"
    } else {
        "goal check --fixtures disks-balance\n"
    };
    assert!(
        run(&up, &checkout, &plan.replace("goal check --fixtures\n", test)).contains("rack <> ''")
    );
    assert_eq!(active_revision(&up.url()), first, "a plan must change nothing");
    run(&up, &checkout, apply);
    assert_eq!(active_revision(&up.url()), first + 1);

    write_file(&checkout, "goals/two-suffice.sql", LOWER_GOAL);
    run(&up, &checkout, &format!("{} || test $? = 4", apply.trim()));
    assert_eq!(active_revision(&up.url()), first + 1, "--yes must not confirm a number");
    run(&up, &checkout, &confirm.replace("--confirm 27", "--confirm 1"));
    wait_until("the factor is lowered", secs(60), || {
        if factor() == 2 { Ok(()) } else { Err(up.logs()) }
    });

    // The guide's revision 8 is the destructive one. Without a terminal, a rollback needs `--yes`.
    let adapt = |commands: &str| {
        commands
            .replace("policy rollback 7", "policy rollback 7 --yes")
            .replace(" 7", &format!(" {}", first + 1))
            .replace(" 8", &format!(" {}", first + 2))
    };
    assert!(run(&up, &checkout, &adapt(roll_back)).contains("two-suffice"));
    assert_eq!(factor(), 2, "a rollback restores files, not data");
    run(&up, &checkout, &undo.replace("tmp-expires", "two-suffice"));
    assert_eq!(factor(), 3);
}
