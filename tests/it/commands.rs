//! Every command as a program uses it: JSON of the documented shape, exit codes, nothing for a terminal in a pipe.

use crate::support::process::{Process, on_a_terminal, trued};
use crate::support::source::small;
use crate::support::up::Up;
use crate::support::{secs, until};
use serde_json::Value;
use shapes::Shapes;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Output};

mod shapes;

const PAGE: &str = include_str!("../../docs/reference/json.md");

/// Those that run for long, or print what is no answer.
const OTHERS: [&str; 7] = ["up", "serve", "worker", "router", "agent", "completions", "man"];

/// Each command with its arguments and exit code, in an order in which they can follow each other. `GOAL` and
/// `REPAIR` are files, `SOURCE` is a repository, `ID` a finding that is open, `ATTEMPT` one that is under way.
const ASKED: &[(&str, &str, i32)] = &[
    ("migrate", "--check --database-url DATABASE", 0),
    ("repo import", "SOURCE --name demo --reason moved", 0),
    ("repo create", "other", 0),
    ("repo list", "", 0),
    ("repo show", "demo", 0),
    ("repo set-head", "demo v --reason x --dry-run", 0),
    ("repo adopt", "demo --from HOLDER --reason x --yes --dry-run", 0),
    ("repo rename", "demo demo-2 --dry-run", 0),
    ("repo scrub", "demo --dry-run", 0),
    ("repo set-replicas", "demo 2 --dry-run", 0),
    ("repo remove", "other --yes --reason x", 0),
    ("repo undelete", "other --reason x", 0),
    ("inventory verify", "", 0),
    ("inventory import", "--dry-run", 0),
    ("part add", "worker w-9 --dry-run", 0),
    ("part list", "", 0),
    ("part withdraw", "w-8 --reason x --yes", 0),
    ("part withdraw", "worker --reason x --yes --dry-run", 1),
    ("audit", "", 0),
    ("token create", "ann --role viewer", 0),
    ("token list", "", 0),
    ("token revoke", "ann --reason x", 0),
    ("fileserver list", "", 0),
    ("fileserver show", "fs-1", 0),
    ("fileserver add", "fs-9 --rack r --url http://127.0.0.1:1 --dry-run", 0),
    ("fileserver set", "fs-1 --url http://127.0.0.1:1 --dry-run", 0),
    ("fileserver serve", "fs-1", 0),
    ("fileserver quiesce", "fs-1 --dry-run", 0),
    ("fileserver evacuate", "fs-1 --dry-run", 0),
    ("fileserver retire", "HOLDER", 4),
    ("fileserver lost", "fs-1 --yes", 4),
    ("fileserver accept-empty", "fs-1 --yes", 1),
    ("fileserver ok-to-stop", "fs-1 --for 1s", 0),
    ("goal list", "", 0),
    ("goal show", "always", 0),
    ("goal check", "GOAL", 0),
    ("goal new", "small --where bytes<1000000000", 0),
    ("goal diff", "GOAL", 0),
    ("goal explain", "always", 0),
    ("goal evaluate", "always", 3),
    ("goal run", "always", 3),
    ("goal history", "always", 0),
    ("goal test", "racks-differ", 0),
    ("goal approve", "always --reason x --dry-run", 2),
    ("goal pause", "always --for 1h --reason x --dry-run", 0),
    ("goal resume", "always --dry-run", 0),
    ("goal set", "always --schedule 0_0_*_*_*_* --reason x --dry-run", 0),
    ("repair list", "", 0),
    ("repair show", "resync", 0),
    ("repair check", "REPAIR", 0),
    ("backlog", "", 0),
    ("backlog show", "ID", 0),
    ("backlog retry", "ID --reason x --yes", 0),
    ("backlog cancel", "ID --reason x --yes", 0),
    ("backlog bump", "ID --reason x --yes", 0),
    ("attempts", "", 0),
    ("goal evaluate", "flood", 3),
    ("goal approve", "flood --reason x", 0),
    ("attempts cancel", "ATTEMPT --reason x", 0),
    ("attempts cancel", "999999 --reason x", 2),
    ("limits", "", 0),
    ("limits show", "", 0),
    ("limits set", "resync.in_flight 300 --reason x --dry-run", 0),
    ("limits unset", "resync.in_flight --reason x --dry-run", 0),
    ("why", "demo", 0),
    ("status", "", 3),
    ("health mute", "REDIS_AWAY --for 1h --reason x --dry-run", 0),
    ("health mute", "GOAL_UNMET:always --for 1h --reason x --dry-run", 0),
    ("health unmute", "REDIS_AWAY --dry-run", 0),
    ("config check", "", 0),
    ("config show", "", 0),
];

/// A goal that returns something as long as `demo` is there, and names a repair that cannot help.
const ALWAYS: &str = "-- goal: always\n-- summary: Nothing is ever so.\n-- subject: key\n-- repair: nothing\n\
                      -- population: repositories\n\
                      SELECT name AS key, 'because' AS reason FROM repositories WHERE name = 'demo'\n";
/// That repair: its limits are those of another.
const NOTHING: &str = "summary = \"Does nothing.\"\nsubject = \"key\"\nexec = [\"/bin/false\"]\n\n[throttle]";

fn said(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// A command that may write for a terminal, if it takes a pipe for one.
fn colourful(up: &Up, words: &[&str]) -> Command {
    let mut command = trued();
    command.env_remove("NO_COLOR").arg("--data").arg(up.data()).args(words);
    command
}

/// Runs it with both outputs in pipes: neither has a colour in it, or moves the cursor.
fn piped(up: &Up, words: &[&str]) -> Output {
    let output = colourful(up, words).output().expect("it runs");
    let mut written = output.stdout.iter().chain(&output.stderr);
    let draws = written.any(|byte| matches!(byte, 0x1b | b'\r'));
    assert!(!draws, "`trued {words:?}` writes for a terminal into a pipe: {}", said(&output));
    output
}

/// The fields that the page gives a command.
fn documented(path: &str) -> Option<BTreeSet<String>> {
    let line = PAGE.lines().find(|line| line.starts_with(&format!("| `{path}` |")))?;
    let fields = line.split('|').nth(2)?;
    Some(fields.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

/// Those of an answer; the configuration's keys are one.
fn fields(answer: &Value) -> BTreeSet<String> {
    let name = |key: &String| if key.contains('.') { "SECTION.KEY".to_owned() } else { key.clone() };
    answer.as_object().map(|all| all.keys().map(name).collect()).unwrap_or_default()
}

/// Holds an answer against the page, where a command succeeds only in a fleet that another test has.
pub fn assert_documented(path: &str, answer: &Value) {
    let (fields, known) = (fields(answer), documented(path).unwrap_or_default());
    assert!(!fields.is_empty() && fields.is_subset(&known), "docs/reference/json.md, `{path}`: {fields:?}");
}

fn slow_attempt(up: &Up) -> String {
    let mut id = None;
    until("the slow repair is begun", secs(60), || {
        let live = up.json(&["attempts"]);
        let slow = live["attempts"].as_array().expect("attempts").iter().find(|one| one["repair"] == "slow");
        id = slow.map(|one| one["id"].to_string());
        slow.map(drop).ok_or_else(|| live.to_string())
    });
    id.expect("an attempt")
}

#[test]
fn every_command_answers_programs_as_its_page_says_and_ends_with_its_code() {
    let mut up = Up::start(&[]);
    let source = small(&up.sources(), "demo", 2);
    let (goals, repairs) = (up.data().join("goals"), up.data().join("repairs"));
    let limits = std::fs::read_to_string(repairs.join("verify.toml")).expect("a shipped repair");
    let (_, limits) = limits.split_once("[throttle]").expect("its limits");
    std::fs::write(repairs.join("nothing.toml"), format!("{NOTHING}{limits}")).expect("written");
    std::fs::write(goals.join("always.sql"), ALWAYS).expect("written");
    // One that is braked, and whose repair takes long.
    let slow = NOTHING.replace("\"/bin/false\"", "\"/bin/sleep\", \"100\"");
    std::fs::write(repairs.join("slow.toml"), format!("{slow}{limits}")).expect("written");
    let flood = ALWAYS
        .replace("always", "flood")
        .replace("nothing\n", "slow\n-- brake: 0\n")
        .replace("name AS", "'f' AS");
    std::fs::write(goals.join("flood.sql"), flood).expect("written");
    up.done(&["part", "add", "worker", "w-8"]);
    // All of them at once.
    up.process().signal("TERM");
    up.process().ends(secs(20));
    up.again();
    let known: BTreeSet<&str> = ASKED.iter().map(|(path, ..)| *path).chain(OTHERS).collect();
    // Measurements talk to a database of their own, and to no API.
    let leaves = trued::cli::args::examples::leaves();
    for path in leaves.iter().filter(|path| !path.starts_with("bench ")) {
        assert!(known.contains(path.as_str()), "`trued {path}` is not tried here");
    }
    let document = up.get("/api/openapi.json");
    let (_, document) = document.split_once("\r\n\r\n").expect("a body");
    let shapes = Shapes(serde_json::from_str(document).expect("JSON"));
    let (mut wrong, mut held) = (Vec::new(), 0);
    for (path, arguments, code) in ASKED {
        let id = || up.json(&["backlog", "--goal", "always"])["findings"][0]["id"].to_string();
        let word = |word: &str| match word {
            "GOAL" => goals.join("always.sql").display().to_string(),
            "REPAIR" => repairs.join("nothing.toml").display().to_string(),
            "SOURCE" => source.display().to_string(),
            "DATABASE" => format!("sqlite:{}", up.data().join("trued.db").display()),
            "ID" => id(),
            "ATTEMPT" => slow_attempt(&up),
            "HOLDER" => up.copies("demo")[0].fileserver.clone(),
            other => other.replace('_', if *path == "goal set" { " " } else { "_" }),
        };
        let mut words: Vec<String> = path.split(' ').map(str::to_owned).collect();
        words.extend(arguments.split_whitespace().map(word));
        words.extend(["-o".to_owned(), "json".to_owned()]);
        let output = piped(&up, &words.iter().map(String::as_str).collect::<Vec<_>>());
        if output.status.code() != Some(*code) {
            wrong.push(format!(
                "trued {}: {:?}, not {code}: {}",
                words.join(" "),
                output.status.code(),
                said(&output)
            ));
            continue;
        }
        if output.stdout.is_empty() && !matches!(code, 0 | 3) {
            continue;
        }
        let Ok(answer) = serde_json::from_slice::<Value>(&output.stdout) else {
            wrong.push(format!("trued {}: no JSON: {}", words.join(" "), said(&output)));
            continue;
        };
        let (fields, known) = (fields(&answer), documented(path).unwrap_or_default());
        if fields.is_empty() || !fields.is_subset(&known) {
            let list = fields.iter().map(|one| format!("`{one}`")).collect::<Vec<_>>().join(", ");
            wrong.push(format!("docs/reference/json.md lacks: | `{path}` | {list} |"));
        }
        // What is in lists is called as in the API.
        let shape = shapes.hold(&known, &answer);
        held += usize::from(shape.is_some());
        wrong.extend(shape.and_then(Result::err).map(|why| format!("trued {path} -o json: {why}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(held > 35, "only {held} answers were held against the API's document");
    only_a_terminal_is_drawn_on(&up);
    the_other_forms_and_codes(&up);
}

/// An output that takes nothing, as a log on a full disk.
fn full() -> File {
    File::options().write(true).open("/dev/full").expect("the kernel has one")
}

#[test]
fn what_cannot_be_said_on_standard_error_ends_nothing_midway() {
    let asked = ["status", "--url", "http://127.0.0.1:1"];
    let status = trued().args(asked).stderr(full()).status().expect("runs");
    assert_eq!(status.code(), Some(5));
}

// A service manager tells by the code whether another start is of use.
#[test]
fn a_database_that_hangs_up_at_any_point_of_its_greeting_is_unreachable() {
    // Nothing; that it cannot start a process; no TLS and then nothing; no TLS and half a message.
    for last_words in [&b""[..], b"Ecould not fork new process for connection\n", b"N", b"NR\0\0"] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("postgres://trued@{}/trued", listener.local_addr().expect("an address"));
        let server = std::thread::spawn(move || {
            let (mut connection, _) = listener.accept().expect("it is asked");
            // With the request unread, hanging up would be a reset: another error.
            connection.read_exact(&mut [0; 8]).expect("whether it speaks TLS");
            connection.write_all(last_words).expect("written");
        });
        let output = trued().args(["migrate", "--check", "--database-url", &url]).output().expect("runs");
        assert_eq!(output.status.code(), Some(5), "after {last_words:?}: {}", said(&output));
        server.join().expect("the server");
    }
}

#[test]
fn an_answer_that_a_full_disk_did_not_take_is_a_failure() {
    let output = trued().args(["config", "show"]).stdout(full()).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{}", said(&output));
    assert!(said(&output).contains("did not take the whole answer: No space left"), "{}", said(&output));
}

fn only_a_terminal_is_drawn_on(up: &Up) {
    let asked: [&[&str]; 7] = [
        &["status"],
        &["backlog"],
        &["goal", "list"],
        &["fileserver", "list"],
        &["why", "demo"],
        &["status", "--help"],
        &["statsu"],
    ];
    for words in asked {
        assert!(!said(&piped(up, words)).is_empty(), "trued {words:?} says nothing");
    }
    let watch = ["status", "--watch", "--every", "200ms"];
    let piped = Process::start(&mut colourful(up, &watch));
    until("two looks are written", secs(30), || {
        let said = piped.said();
        if said.lines().count() > 1 { Ok(()) } else { Err(said) }
    });
    for line in piped.said().lines() {
        let look: Value = serde_json::from_str(line).expect(line);
        assert!(look["goals"].is_array(), "{line}");
    }
    let data = up.data();
    let words = [&["--data", data.to_str().expect("text")][..], &watch].concat();
    Process::start(&mut on_a_terminal(&words)).hears("\u{1b}[H\u{1b}[J", secs(30));
}

fn the_other_forms_and_codes(up: &Up) {
    for form in ["wide", "yaml", "csv"] {
        let text = String::from_utf8(up.run(&["fileserver", "list", "-o", form]).stdout).expect("text");
        assert!(text.contains("fs-1") && text.to_lowercase().contains("disk"), "{form}: {text}");
    }
    up.json(&["repo", "create", "third", "--reason", "a third is wanted"]);
    let audit = up.json(&["audit"]);
    assert!(audit.to_string().contains("a third is wanted"), "{audit}");
    let imported = up.json(&["audit", "--what", "repo.import", "--subject", "demo"]);
    assert!(imported.to_string().contains("moved"), "{imported}");
    // Draining takes longer than this; nobody there; a goal that never checked.
    let code = |words: &[&str]| up.run(words).status.code();
    let holder = up.copies("demo").remove(0).fileserver;
    let drain = ["fileserver", "evacuate", &holder, "--watch", "--timeout", "1ms", "--reason", "x"];
    assert_eq!(code(&drain), Some(6));
    let limit = up.run(&["limits", "set", "resync.in_flight", "100000000", "--reason", "x"]);
    assert_eq!(limit.status.code(), Some(2), "{}", said(&limit));
    assert!(said(&limit).contains("100000000 is not within 1 to 100000; it stays "), "{}", said(&limit));
    assert_eq!(
        trued().args(["status", "--url", "http://127.0.0.1:1"]).output().expect("runs").status.code(),
        Some(5)
    );
    std::fs::write(
        up.data().join("goals/broken.sql"),
        ALWAYS.replace("always", "broken").replace("SELECT", "SELEC"),
    )
    .expect("written");
    until("the broken goal is seen", secs(30), || {
        let output = up.run(&["status"]);
        if output.status.code() == Some(7) { Ok(()) } else { Err(said(&output)) }
    });
}
