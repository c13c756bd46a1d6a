//! Follows the tutorial, and waits for each repair that it shows. Then starts the policy guide.

use super::{POLICY, TUTORIAL, assert_succeeds, commands, shell};
use trued_testkit::process::Process;
use trued_testkit::recipes::recipe;
use trued_testkit::secs;
use trued_testkit::source::small;
use trued_testkit::up::agent_pid;

/// Replaces the tutorial's placement with the real one, which `trued repo import` has chosen.
fn with_holders(text: &str, holders: &[String]) -> String {
    // Both lists are sorted, so no name is replaced twice.
    let pairs = ["fs-1", "fs-3", "fs-4"].into_iter().zip(holders);
    pairs.fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}

#[test]
#[ignore = "runs with --full"]
fn tutorial_damages_a_fleet_that_heals() {
    let directory = tempfile::tempdir().unwrap();
    let checkout = small(directory.path(), "trued", 2);
    let data = directory.path().join("data");
    let page = TUTORIAL
        .replace("script/run", "exec \"$0\" up --listen 127.0.0.1:0")
        .replace("target/debug/trued", "\"$0\"")
        .replace("/tmp/trued-tutorial", data.to_str().unwrap());
    let all = commands(&page);
    let [start, alias, ..] = &all[..] else { panic!("the tutorial has no commands") };
    let terminal = |line: &str| shell(&checkout, &format!("{alias}\n{line}"));
    let mut fleet = Process::start(&mut shell(&checkout, start));
    fleet.wait_until_up(secs(60));

    let mut holders: Vec<String> = Vec::new();
    for section in page.split("\n## ") {
        if section.contains("Press Ctrl-C") {
            assert!(fleet.logs().contains("re-replicate of trued"), "{}", fleet.logs());
            fleet.signal("INT");
            fleet.wait_for_exit(secs(60));
            fleet = Process::start(&mut shell(&checkout, &commands(section)[0]));
            fleet.wait_until_up(secs(60));
            break;
        }
        let section = with_holders(section, &holders);
        for mut line in commands(&section).into_iter().filter(|line| line != start) {
            if line.starts_with("kill ") {
                let (kill, _example) = line.rsplit_once(' ').unwrap();
                line = format!("{kill} {}", agent_pid(fleet.pid(), &holders[2]));
            }
            assert_succeeds(&mut terminal(&line), || fleet.logs());
            if line.starts_with("trued repo import ") {
                let shown = terminal("trued repo show trued -o json").output().unwrap().stdout;
                let found = trued_testkit::up::replicas(&serde_json::from_slice(&shown).unwrap());
                holders = found.into_iter().map(|replica| replica.fileserver).collect();
                holders.sort();
            }
        }
        for event in section.lines().filter_map(|line| Some(line.split_once("Z  ")?.1)) {
            if event.starts_with("resync ") {
                fleet.wait_for_output(event.split(':').next().unwrap(), secs(120));
            } else if event.starts_with("re-replicate ") {
                fleet.wait_for_output("succeeded: copied ", secs(180));
            }
        }
    }

    let rule = recipe("archive-on-hdd");
    std::fs::write(checkout.join("archive-on-hdd.sql"), rule.text).unwrap();
    let (first_steps, _) = POLICY.split_once("## Keep repositories in the EU").unwrap();
    let labels = commands(POLICY).into_iter().filter(|line| line.contains("fileserver label"));
    for line in commands(first_steps).into_iter().chain(labels) {
        assert_succeeds(&mut terminal(&line), || fleet.logs());
    }
}
