//! Runs the tutorial and the guides to goals, backups and recovery from top to bottom, so that a
//! command which is added to a page is run too.
//!
//! `demo` runs the README, and `policies` the policy guide.

mod goals;
mod recovery;
mod tutorial;

use std::path::Path;
use std::process::Command;
use trued_testkit::git::{isolate, output_text};
use trued_testkit::markdown::{self, Block};
use trued_testkit::process::program;

const README: &str = include_str!("../../README.md");
const TUTORIAL: &str = include_str!("../../docs/tutorial.md");
const POLICY: &str = include_str!("../../docs/how-to/set-a-policy.md");
const GOAL: &str = include_str!("../../docs/how-to/write-a-goal.md");
const RECOVERY: &str = include_str!("../../docs/how-to/recover-from-a-disaster.md");

/// `rm` tries twice, because an agent can add a file to a replica while it is being deleted.
const PRELUDE: &str = r#"shopt -s expand_aliases
trued() { "$0" "$@"; }
rm() { command rm "$@" || command rm "$@"; }"#;

/// Returns the commands in the code blocks of `text`, in order and without comments.
pub fn commands(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for Block { language, code, .. } in markdown::blocks(&text.replace("\\\n", " ")) {
        let prompt = match language {
            "sh" => "",
            "console" => "$ ",
            "diff" | "sql" | "text" | "toml" => continue,
            _ => panic!("cannot tell whether this block has commands: {code}"),
        };
        let lines = code.trim().lines().filter_map(|line| line.trim().strip_prefix(prompt));
        found.extend(lines.map(|line| line.split(" # ").next().unwrap().trim().to_owned()));
    }
    found
}

/// Builds a shell that runs `script`, in which `trued` and `$0` are the binary under test.
fn shell(directory: &Path, script: &str) -> Command {
    let mut command = Command::new("bash");
    isolate(&mut command).args(["-euc", &format!("{PRELUDE}\n{script}")]).arg(program());
    command.current_dir(directory).env_remove("TRUED_URL").env_remove("TRUED_TOKEN");
    command
}

#[track_caller]
fn assert_succeeds(command: &mut Command, logs: impl FnOnce() -> String) {
    let output = command.output().expect("run bash");
    assert!(output.status.success(), "{command:?}\n{}\n{}", output_text(&output), logs());
}

#[test]
fn prose_names_only_commands_that_a_block_runs() {
    for page in [README, TUTORIAL, POLICY, GOAL, RECOVERY] {
        let run = commands(page);
        let prose = markdown::prose(page).replace('\n', " ");
        for span in prose.split('`').skip(1).step_by(2).filter(|span| span.starts_with("trued ")) {
            assert!(run.iter().any(|line| line.contains(span)), "no test runs `{span}`");
        }
    }
}

#[test]
fn readme_has_only_the_build_scripts_besides_the_demo() {
    let mut others = commands(README);
    others.retain(|line| !README.contains(&format!("\n$ {line}")));
    let install = r#"cargo install --locked --git "file://$PWD" trued"#;
    let package = "script/package && apt install ./target/debian/trued_*.deb";
    assert_eq!(others, ["script/run", "script/test", install, package, "trued up"]);
}
