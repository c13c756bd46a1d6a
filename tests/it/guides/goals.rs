//! Follows the guide to writing a goal, and makes mistakes in recipes, on a local fleet.

use super::{GOAL, commands, shell};
use std::fs;
use trued_testkit::git::output_text;
use trued_testkit::markdown::{self, Block};
use trued_testkit::recipes::recipe;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

const NAME: &str = "repositories-are-small";

fn import(up: &LocalFleet, name: &str) {
    let source = small(&up.sources(), "source", 2);
    up.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", name]);
}

/// Applies a goal from outside the data directory. Returns the exit code and the output.
fn apply(up: &LocalFleet, name: &str, text: &str, flags: &[&str]) -> (Option<i32>, String) {
    let path = up.directory.path().join(format!("{name}.sql"));
    fs::write(&path, text).unwrap();
    let output = up.run(&[&["apply", path.to_str().unwrap(), "--yes"], flags].concat());
    (output.status.code(), output_text(&output))
}

#[test]
#[ignore = "runs with --full"]
fn guide_to_writing_a_goal_leaves_the_file_and_the_fleet_in_agreement() {
    let up = LocalFleet::start(&[]);
    import(&up, "site");
    let home = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(up.data(), home.path().join("trued-data")).unwrap();
    let file = up.data().join(format!("goals/{NAME}.sql"));

    let (steps, examples) = GOAL.split_once("## Other subjects").unwrap();
    assert!(commands(examples).is_empty());
    for Block { prose, language, code } in markdown::blocks(steps) {
        match language {
            "sql" | "toml" => {
                let path = prose.rsplit('`').find(|span| span.starts_with("trued-data/")).unwrap();
                let path = home.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, code).unwrap();
            }
            "diff" => {
                let (old, new) = code.trim().split_once('\n').unwrap();
                let edited = fs::read_to_string(&file).unwrap().replace(&old[1..], &new[1..]);
                // No command may be a second writer of the file.
                let set = up.run(&["policy", "set", &format!("goals.{NAME}.param.size=100B")]);
                assert!(output_text(&set).contains("edit that file"), "{}", output_text(&set));
                assert!(apply(&up, NAME, &edited, &[]).1.contains("edit or delete the file"));
                assert!(!up.run(&["goal", "remove", NAME, "--yes"]).status.success());
                fs::write(&file, edited).unwrap();
            }
            _ => {
                for line in commands(&format!("```{language}\n{code}```\n")) {
                    let output = shell(home.path(), &line).output().unwrap();
                    let expected = if line.contains("goal evaluate") { 3 } else { 0 };
                    let text = output_text(&output);
                    assert_eq!(output.status.code(), Some(expected), "{line}: {text}");
                    assert!(line != "trued goal list" || !text.contains(NAME), "{text}");
                }
            }
        }
    }
    assert!(!up.run_ok(&["goal", "list"]).contains(NAME));
}

#[test]
#[ignore = "runs with --full"]
fn fourth_replica_of_everything_needs_a_number_and_can_be_undone() {
    let up = LocalFleet::start(&[]);
    import(&up, "site");
    let mistake = recipe("large-have-four").replace("bytes >", "bytes <");
    let (code, text) = apply(&up, &mistake.name, &mistake.text, &[]);
    assert!(code == Some(4) && text.contains("--confirm 1"), "{text}");
    assert_eq!(apply(&up, &mistake.name, &mistake.text, &["--confirm", "1", "--wait"]).0, Some(0));
    assert_eq!(up.replicas("site").len(), 4);

    assert!(up.run_ok(&["policy", "rollback", "--yes"]).contains("does not reverse 1 repair"));
    assert!(up.run_ok(&["goal", "undo", &mistake.name]).contains("of site from 4 to 3"));
    assert!(up.run_ok(&["goal", "undo", &mistake.name]).contains("reversed 0 of 0"));
}

#[test]
#[ignore = "runs with --full"]
fn rule_that_leaves_one_zone_needs_a_number_and_shows_in_the_status() {
    let up = LocalFleet::start(&["--zones", "3", "--fileservers", "7"]);
    import(&up, "site");
    up.run_ok(&["fileserver", "label", "fs-1", "fs-4", "fs-7", "disk=hdd"]);
    assert!(!up.run_ok(&["status"]).contains("would destroy"));
    let mistake = recipe("archive-on-hdd").replace("owner =", "owner <>");
    let (code, text) = apply(&up, &mistake.name, &mistake.text, &[]);
    assert!(code == Some(4) && text.contains("an admin and --confirm 1"), "{text}");

    assert_eq!(apply(&up, &mistake.name, &mistake.text, &["--confirm", "1", "--wait"]).0, Some(0));
    wait_until("the status names the zone", secs(60), || {
        let notes = up.json(&["status"])["notes"].to_string();
        let note = "the loss of zone zone-1 would destroy every replica of 1 repository";
        if notes.contains(note) { Ok(()) } else { Err(notes) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn goals_see_the_fleets_utilization_limit() {
    let mut up = LocalFleet::idle(&[]);
    up.environment.push(("TRUED_FLEET__MAX_UTILIZATION", "70".to_owned()));
    up.launch();
    assert!(up.run_ok(&["sql", "SELECT max_utilization FROM fleet_status"]).contains("0.7"));
}
