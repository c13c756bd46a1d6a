//! Tests every command as a script would use it: documented JSON, exit codes, and no terminal
//! escapes in pipes.

use schema::ApiSchema;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Output};
use trued_testkit::git::output_text;
use trued_testkit::process::{Process, trued, trued_in_terminal};
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

mod schema;

const PAGE: &str = include_str!("../../docs/reference/json.md");

/// Commands that are long-running or have no JSON output.
const SKIPPED_COMMANDS: [&str; 6] = ["up", "serve", "worker", "router", "agent", "generate"];

/// Commands with their arguments and expected exit codes, in execution order. `GOAL` and `REPAIR`
/// stand for files, `SOURCE` for a repository, `ID` for an open finding and `RUNNING` for one with
/// an attempt.
const COMMANDS: &[(&str, &str, i32)] = &[
    ("migrate", "--check --database-url DATABASE", 0),
    ("init", "--credentials /nonexistent/controller.json --database-url DATABASE", 2),
    ("fileserver roll", "--dry-run -- true {name}", 0),
    ("repo import", "SOURCE --name demo --reason moved", 0),
    ("repo create", "other", 0),
    ("repo fork", "demo copy --branch main --dry-run", 0),
    ("repo fork", "demo copy --branch missing --dry-run", 2),
    ("repo fork", "demo other", 1),
    ("repo fork", "demo copy --label team=a --reason experiment", 0),
    ("repo list", "--forks-of demo", 0),
    ("repo show", "copy", 0),
    ("repo list", "", 0),
    ("repo show", "demo", 0),
    ("repo set", "demo --head v --reason x --dry-run", 0),
    ("repo set", "demo --head v --reason x", 0),
    ("repo log", "demo", 0),
    ("repo log", "--user local --since 1h --forced", 0),
    ("repo undo", "demo --yes", 0),
    ("repo undo", "demo 999999 --yes", 2),
    ("repo adopt", "demo --fileserver HOLDER --reason x --yes --dry-run", 0),
    ("repo adopt", "demo --reason x", 2),
    ("repo abandon", "1 --reason x --yes", 2),
    ("repo rename", "demo demo-2 --dry-run", 0),
    ("repo scrub", "demo --dry-run", 0),
    ("repo purge-unreachable", "demo --reason x --dry-run", 0),
    ("repo purge-lfs", "demo not-a-hash --reason x --dry-run", 2),
    ("lfs store", "", 0),
    ("lfs store", "--wait", 0),
    ("lfs store", "off --reason x --dry-run", 0),
    ("lfs store", "off --reason x", 2),
    ("lfs store", "fileservers --reason x", 0),
    ("repo set", "demo --replicas 2 --dry-run", 0),
    // Before the default drops to two replicas, which would make `ok-to-stop` depend on placement.
    ("mirror add", "upstream-copy file:///srv/a.git", 2),
    ("mirror add", "demo http://127.0.0.1:1/a.git", 2),
    ("mirror add", "upstream-copy http://127.0.0.1:1/a.git --object-format sha1", 0),
    ("mirror set", "upstream-copy --pull-interval 1h --ref-pattern refs/heads/*", 0),
    ("mirror set", "upstream-copy --ref-pattern main", 2),
    ("mirror accept", "upstream-copy --reason x", 0),
    ("mirror sync", "upstream-copy", 0),
    ("mirror list", "", 0),
    ("mirror show", "upstream-copy", 0),
    ("mirror remove", "upstream-copy", 0),
    ("policy show", "", 0),
    ("policy set", "replication.default=2 --confirm 0", 0),
    ("repo label", "demo other tier=prod", 0),
    ("repo remove", "other --yes --reason x", 0),
    ("repo undelete", "other --reason x", 0),
    ("backup now", "demo", 1),
    ("backup list", "--from DIRECTORY", 0),
    ("backup restore", "--all --from DIRECTORY", 2),
    ("inventory verify", "", 0),
    ("inventory rebuild", "--dry-run", 0),
    ("component add", "worker w-9 --dry-run", 0),
    ("component list", "", 0),
    ("component rotate", "w-8 --credentials w-8.json --dry-run", 0),
    ("component revoke", "w-8 --reason x --yes", 0),
    ("component revoke", "worker --reason x --yes --dry-run", 1),
    ("audit", "", 0),
    ("events", "--since yesterday", 0),
    ("token create", "ann --role viewer", 0),
    ("token list", "", 0),
    ("token revoke", "ann --reason x", 0),
    ("token create", "rack-4 --kind join --role agent --uses 8 --for 2h", 0),
    ("token create", "long --kind join --role agent --for 400d", 2),
    ("token list", "--kind join", 0),
    ("token revoke", "rack-4 --kind join --reason x", 0),
    ("token create", "ci --kind git --user ann --read a b --write team/* --for 90d", 0),
    ("token list", "--kind git", 0),
    ("token revoke", "ci --kind git --reason x", 0),
    ("ssh-key add", "ann PUBLIC-KEY --read a b --write team/* --for 90d", 0),
    ("ssh-key add", "ann GOAL --read a", 2),
    ("ssh-key list", "", 0),
    ("ssh-key remove", "SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ --reason x", 0),
    ("branch-rule set", "main --repo demo --label tier=prod --branch main --user ci", 0),
    ("branch-rule set", "main --branch refs/heads/main", 2),
    ("branch-rule list", "demo", 0),
    ("branch-rule remove", "main --reason x", 0),
    ("webhook unsubscribe", "ci --reason x", 0),
    ("fileserver label", "fs-1 fs-2 disk=hdd old=1", 0),
    ("fileserver label", "fs-1 old- cold", 0),
    ("fileserver label", "fs-1 a=b=c", 2),
    ("fileserver set", "fs-1 --weight 50", 0),
    ("fileserver set", "fs-1 --weight 1001", 2),
    ("fileserver set", "rack-1 rack-2 --zone eu-1 --dry-run", 0),
    ("fileserver set", "rack-1 --no-zone", 0),
    ("fileserver set", "rack-1 no-such-rack --zone eu-1", 2),
    ("fileserver set", "fs-2 --weight 7 --agent-url nonsense", 2),
    ("fileserver set", "fs-2 fs-3 --weight 7", 2),
    ("fileserver list", "", 0),
    ("fileserver show", "fs-1", 0),
    ("fileserver add", "fs-9 --rack r --agent-url https://127.0.0.1:1 --dry-run", 0),
    ("fileserver set", "fs-1 --agent-url https://127.0.0.1:1 --dry-run", 0),
    ("fileserver set", "fs-1 --agent-url http://127.0.0.1:1 --dry-run", 2),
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
    ("goal new", "small", 0),
    ("plan", "GOAL", 0),
    ("plan", "", 2),
    ("policy revisions", "", 0),
    ("policy export", "DIRECTORY", 0),
    ("apply", "DIRECTORY --dry-run", 0),
    // Without a terminal, a change needs --yes.
    ("apply", "--builtin", 2),
    ("policy rollback", "1 --dry-run", 0),
    ("goal undo", "always --dry-run", 0),
    ("goal edit", "goals/spare.sql", 2),
    ("goal remove", "spare --yes", 0),
    ("goal show --explain", "always", 0),
    ("goal evaluate", "always", 3),
    ("goal evaluate --dry-run", "always", 3),
    ("sql", "", 0),
    ("sql", "-f GOAL", 0),
    ("sql", "GOAL", 2),
    ("goal show --history", "always", 0),
    ("goal check --fixtures", "racks-differ --url http://127.0.0.1:1", 0),
    ("goal check", "--lint-rules GOAL", 2),
    ("goal approve", "always --reason x --dry-run", 2),
    ("exception pause", "always --for 1h --reason x --dry-run", 0),
    ("exception end", "always --dry-run", 0),
    ("policy repairs", "", 0),
    ("policy repairs NAME", "", 0),
    ("goal check", "REPAIR --url http://127.0.0.1:1", 0),
    ("goal check", "GOAL missing.toml", 1),
    ("backlog", "", 0),
    ("backlog show", "ID", 0),
    ("backlog retry", "ID --reason x --yes", 0),
    ("backlog cancel", "ID --reason x --yes", 0),
    ("backlog cancel", "999999 --reason x", 2),
    ("backlog bump", "ID --reason x --yes", 0),
    ("backlog --attempts", "", 0),
    ("goal evaluate", "flood", 3),
    ("goal approve", "flood --reason x", 0),
    ("backlog cancel", "RUNNING --for 1m --reason x", 0),
    ("exception quota", "repository demo 5 --for 1h --reason x", 0),
    ("exception quota", "user ci 5 --for 31d --reason x", 2),
    ("exception list", "", 0),
    ("exception end", "repository:demo", 0),
    ("exception limit", "resync.in_flight 300 --for 1h --reason x --dry-run", 0),
    ("policy set", "--file routing.rules=/dev/null", 0),
    ("policy set", "routing.rules=nonsense", 2),
    ("policy set", "routing.rules= --unset routing.rules", 2),
    ("policy set", "--unset routing.rules --dry-run", 0),
    ("policy show", "routing.rules", 0),
    ("repo route", "demo --user ci", 0),
    ("repo route-override", "demo HOLDER --for 1h --reason x", 0),
    ("exception debug", "delay 5 --delay 1s --user nobody --kind list --for 1h --reason x", 0),
    ("exception debug", "log 5 --for 2h --reason x", 2),
    ("exception list", "", 0),
    ("exception end", "2", 0),
    ("why", "demo", 0),
    ("status", "", 3),
    ("top", "", 0),
    ("top", "--by operation --sort bytes --since 1h --fileserver fs-1 --limit 3", 0),
    ("top", "--since 2d", 2),
    ("exception mute", "REDIS_DOWN --for 1h --reason x --dry-run", 0),
    ("exception mute", "GOAL_UNMET:always --for 1h --reason x --dry-run", 0),
    ("exception end", "REDIS_DOWN --dry-run", 0),
    ("config check", "", 0),
    ("config show", "", 0),
];

/// A goal that is unmet while `demo` exists, with a repair that cannot fix it.
const UNMET_GOAL: &str = "\
-- summary: No repository is named demo.
-- repair:  nothing
-- severity: high
SELECT name AS key, 'because' AS reason
  FROM repositories
 WHERE name = 'demo';
";
const PUBLIC_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKYSOHp2i2Ey3KqgJJRCu7yNkhJWryk/kn0Hhj5og/xa";
/// The failing repair.
const FAILING_REPAIR: &str = "summary = \"Does nothing.\"\nsubject = \"key\"\n\
     program = \"fail\"\n\
     retry.first = \"1m\"\n";
const PROGRAMS: &str = r#"
[programs.fail]
command = ["/bin/false"]
harmless = true

[programs.slow]
command = ["/bin/sleep", "100"]
harmless = true
"#;

/// Builds a command with colour allowed, so that faulty terminal detection shows up.
fn command_with_colour(up: &LocalFleet, args: &[&str]) -> Command {
    let mut command = trued();
    command.env_remove("NO_COLOR").arg("--data").arg(up.data()).args(args);
    command
}

/// Runs a command with piped output and asserts that it prints no colours or cursor movements.
fn piped(up: &LocalFleet, args: &[&str]) -> Output {
    let output = command_with_colour(up, args).output().expect("run trued");
    let mut written = output.stdout.iter().chain(&output.stderr);
    let has_escapes = written.any(|byte| matches!(byte, 0x1b | b'\r'));
    assert!(
        !has_escapes,
        "`trued {args:?}` wrote terminal escapes to a pipe: {}",
        output_text(&output)
    );
    output
}

/// Returns a command's documented fields.
fn documented(path: &str) -> Option<BTreeSet<String>> {
    let line = PAGE.lines().find(|line| line.starts_with(&format!("| `{path}` |")))?;
    let fields = line.split('|').nth(2)?;
    Some(fields.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

/// Returns a response's top-level fields. All configuration keys count as `SECTION.KEY`.
fn fields(response: &Value) -> BTreeSet<String> {
    let name =
        |key: &String| if key.contains('.') { "SECTION.KEY".to_owned() } else { key.clone() };
    response.as_object().map(|all| all.keys().map(name).collect()).unwrap_or_default()
}

/// Checks a response against the documentation. For commands that only succeed in another test's
/// fleet.
pub fn assert_documented(path: &str, response: &Value) {
    let fields = fields(response);
    let known = documented(path).unwrap_or_default();
    assert!(
        !fields.is_empty() && fields.is_subset(&known),
        "docs/reference/json.md, `{path}`: {fields:?}"
    );
}

fn slow_finding(up: &LocalFleet) -> String {
    let mut id = None;
    wait_until("the slow repair has started", secs(60), || {
        let live = up.json(&["backlog", "--attempts"]);
        let slow = live["attempts"]
            .as_array()
            .expect("attempts")
            .iter()
            .find(|item| item["repair"] == "slow");
        id = slow.map(|item| item["finding_id"].to_string());
        slow.map(drop).ok_or_else(|| live.to_string())
    });
    id.expect("no attempt found")
}

#[test]
#[ignore = "runs with --full"]
fn every_command_has_documented_json_and_exit_code() {
    let config = tempfile::NamedTempFile::new().expect("create file");
    std::fs::write(&config, PROGRAMS).expect("written");
    let up = LocalFleet::quiet(&["--config", config.path().to_str().expect("text")]);
    let source = small(&up.sources(), "demo", 2);
    let goals = up.data().join("goals");
    let repairs = up.data().join("repairs");
    // Add a goal with a tripped circuit breaker and a slow repair.
    let slow = FAILING_REPAIR.replace("\"fail\"", "\"slow\"");
    let flood =
        UNMET_GOAL.replace("nothing\n", "slow\n-- breaker: 0\n").replace("name AS", "'f' AS");
    let files = [
        ("repairs/nothing.toml", FAILING_REPAIR),
        ("repairs/slow.toml", slow.as_str()),
        ("goals/always.sql", UNMET_GOAL),
        ("goals/flood.sql", flood.as_str()),
    ];
    up.policy().install(&files);
    up.policy().install(&[("goals/spare.sql", "SELECT 1 AS n WHERE FALSE;\n")]);
    // The local commands read the same files from the data directory.
    for (path, text) in files {
        std::fs::write(up.data().join(path), text).expect("written");
    }
    let public_key = up.data().join("ann.pub");
    std::fs::write(&public_key, PUBLIC_KEY).expect("written");
    up.run_ok(&["component", "add", "worker", "w-8"]);
    let known: BTreeSet<&str> =
        COMMANDS.iter().map(|(path, ..)| *path).chain(SKIPPED_COMMANDS).collect();
    let leaves = trued_cli::runnable_commands();
    for path in &leaves {
        assert!(known.contains(path.as_str()), "`trued {path}` is not covered by this test");
    }
    let document = up.get("/api/openapi.json");
    let (_, document) = document.split_once("\r\n\r\n").expect("missing body");
    let api_schema = ApiSchema(serde_json::from_str(document).expect("JSON"));
    let mut failures = Vec::new();
    let mut checked = 0;
    for (path, arguments, code) in COMMANDS {
        let id = || up.json(&["backlog", "--goal", "always"])["findings"][0]["id"].to_string();
        let resolve_arg = |arg: &str| match arg {
            "GOAL" => goals.join("always.sql").display().to_string(),
            "REPAIR" => repairs.join("nothing.toml").display().to_string(),
            "SOURCE" => source.display().to_string(),
            "DATABASE" => up.database_url(),
            "DIRECTORY" => up.sources().display().to_string(),
            "PUBLIC-KEY" => public_key.display().to_string(),
            "NAME" => "resync".to_owned(),
            "ID" => id(),
            "RUNNING" => slow_finding(&up),
            "HOLDER" => up.replicas("demo")[0].fileserver.clone(),
            other => other.to_owned(),
        };
        let mut args: Vec<String> = path.split(' ').map(resolve_arg).collect();
        args.extend(["-o".to_owned(), "json".to_owned()]);
        args.extend(arguments.split_whitespace().map(resolve_arg));
        let output = piped(&up, &args.iter().map(String::as_str).collect::<Vec<_>>());
        if output.status.code() != Some(*code) {
            failures.push(format!(
                "trued {}: exit code {:?}, expected {code}: {}",
                args.join(" "),
                output.status.code(),
                output_text(&output)
            ));
            continue;
        }
        if output.stdout.is_empty() && !matches!(code, 0 | 3) {
            continue;
        }
        let Ok(response) = serde_json::from_slice::<Value>(&output.stdout) else {
            failures.push(format!(
                "trued {}: invalid JSON: {}",
                args.join(" "),
                output_text(&output)
            ));
            continue;
        };
        let fields = fields(&response);
        let known = documented(path).unwrap_or_default();
        if fields.is_empty() || !fields.is_subset(&known) {
            let list = fields.iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ");
            failures.push(format!("docs/reference/json.md lacks: | `{path}` | {list} |"));
        }
        // Nested fields must match the API schema. `goal evaluate` builds its own response, which
        // only shares its top-level field with `goal list`.
        let shape = api_schema.validate(&known, &response).filter(|_| *path != "goal evaluate");
        checked += usize::from(shape.is_some());
        failures
            .extend(shape.and_then(Result::err).map(|why| format!("trued {path} -o json: {why}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(checked > 35, "only {checked} responses were checked against the API schema");
    assert_set_validates_every_value_first(&up);
    assert_needing_an_admin_exits_4(&up);
    assert_escapes_only_on_terminal(&up);
    assert_other_formats_and_exit_codes(&up);
    assert_policy_commands_took_effect(&up);
    let behind = up.run(&["repo", "list", "--behind", "-o", "json"]);
    assert_documented("repo list --behind", &serde_json::from_slice(&behind.stdout).expect("JSON"));
}

#[test]
fn up_passes_its_log_settings_to_agents() {
    let mut up = LocalFleet::idle(&["--fileservers", "1", "--log-format", "json"]);
    up.environment.push(("TRUED_LOG_LEVEL", "info".to_owned()));
    up.launch();
    let logs = up.logs();
    let pid = logs.split_once("fs-1  pid ").and_then(|(_, rest)| rest.split(' ').next());
    let line = std::fs::read_to_string(format!("/proc/{}/cmdline", pid.expect(&logs))).unwrap();
    assert!(line.contains("--log-level=INFO\0--log-format=json"), "{line}");
    assert!(!logs.contains("TRUED_LOG_LEVEL"), "the variable is not unknown: {logs}");
}

/// Checks the results of the `fork`, `label`, `fileserver set` and `policy set` entries in
/// [`COMMANDS`].
fn assert_policy_commands_took_effect(up: &LocalFleet) {
    for (args, expected) in [
        (&["fileserver", "list"][..], " 50 cold,disk=hdd fs-2 "),
        (&["fileserver", "show", "fs-2"], "weight 100 labels disk=hdd,old=1 "),
        (&["repo", "show", "other"], "labels tier=prod target 3 replicas"),
        (&["repo", "show", "copy"], "labels team=a fork of demo (repository "),
        (&["repo", "list", "--forks-of", "demo"], " copy "),
        (&["repo", "remove", "demo", "--reason", "x", "--dry-run"], "not reach 1 fork: copy"),
        (&["audit", "--limit", "500"], "repo.fork"),
        (&["repo", "create", "pair"], "target 2 replicas"),
    ] {
        let text = output_text(&piped(up, args));
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(expected), "trued {args:?}: {text}");
    }
}

fn assert_set_validates_every_value_first(up: &LocalFleet) {
    let set = |head, factor| up.run(&["repo", "set", "demo", "--head", head, "--replicas", factor]);
    let state = || {
        let shown = up.json(&["repo", "show", "demo"]);
        [shown["version"].clone(), shown["replication_factor"].clone()]
    };
    let before = state();
    for (head, factor) in [("v", "1"), ("refs/tags/v", "4")] {
        let output = set(head, factor);
        assert!(!output.status.success(), "{}", output_text(&output));
        assert_eq!(state(), before);
    }
    let text = output_text(&set("v", "3"));
    assert!(text.contains("points at refs/heads/v; that branch does not exist"), "{text}");
    assert!(text.contains("\n3 replicas"), "{text}");
}

fn assert_needing_an_admin_exits_4(up: &LocalFleet) {
    let created = up.json(&["token", "create", "merge-job", "--role", "operator"]);
    let file = up.sources().join("policy.toml");
    std::fs::write(&file, "goals.replicas-suffice.mode = 'observe'").expect("written");
    for args in [
        ["policy", "set", "goals.replicas-suffice.mode=observe"],
        ["apply", file.to_str().expect("text"), "--yes"],
        ["policy", "rollback", "--emergency"],
    ] {
        let mut command = command_with_colour(up, &args);
        command.env("TRUED_TOKEN", created["token"].as_str().expect("token"));
        let output = command.output().expect("runs");
        let text = output_text(&output);
        assert!(output.status.code() == Some(4) && text.contains("role operator"), "{text}");
    }
}

/// Opens an output on which every write fails, like a log on a full disk.
fn dev_full() -> File {
    File::options().write(true).open("/dev/full").expect("open /dev/full")
}

#[test]
fn unwritable_stderr_does_not_change_exit_code() {
    let commands = ["status", "--url", "http://127.0.0.1:1"];
    let status = trued().args(commands).stderr(dev_full()).status().expect("runs");
    assert_eq!(status.code(), Some(5));
}

// A service manager uses the exit code to decide whether to restart.
#[test]
fn database_disconnect_during_handshake_is_unreachable() {
    // Cases: no reply; a fork error; TLS declined, then EOF; TLS declined, then a partial message.
    for reply in [&b""[..], b"Ecould not fork new process for connection\n", b"N", b"NR\0\0"] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
        let url = format!(
            "postgres://trued@{}/trued",
            listener.local_addr().expect("read local address")
        );
        let server = std::thread::spawn(move || {
            let (mut connection, _) = listener.accept().expect("accept connection");
            // Closing with unread data would send a reset, which is a different error.
            connection.read_exact(&mut [0; 8]).expect("read TLS request");
            connection.write_all(reply).expect("written");
        });
        let output =
            trued().args(["migrate", "--check", "--database-url", &url]).output().expect("runs");
        assert_eq!(output.status.code(), Some(5), "after {reply:?}: {}", output_text(&output));
        server.join().expect("server thread panicked");
    }
}

#[test]
fn unwritable_stdout_is_an_error() {
    let output = trued().args(["config", "show"]).stdout(dev_full()).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{}", output_text(&output));
    assert!(
        output_text(&output).contains("cannot write to standard output: No space left"),
        "{}",
        output_text(&output)
    );
}

fn assert_escapes_only_on_terminal(up: &LocalFleet) {
    let commands: [&[&str]; 7] = [
        &["status"],
        &["backlog"],
        &["goal", "list"],
        &["fileserver", "list"],
        &["why", "demo"],
        &["status", "--help"],
        &["statsu"],
    ];
    for args in commands {
        assert!(!output_text(&piped(up, args)).is_empty(), "trued {args:?} printed nothing");
    }
    let watch = ["status", "--watch", "--interval", "200ms"];
    let piped = Process::start(&mut command_with_colour(up, &watch));
    wait_until("two updates are printed", secs(30), || {
        let printed = piped.logs();
        if printed.lines().count() > 1 { Ok(()) } else { Err(printed) }
    });
    for line in piped.logs().lines() {
        let update: Value = serde_json::from_str(line).expect(line);
        assert!(update["goals"].is_array(), "{line}");
    }
    let data = up.data();
    let args = [&["--data", data.to_str().expect("text")][..], &watch].concat();
    Process::start(&mut trued_in_terminal(&args)).wait_for_output("\u{1b}[H\u{1b}[J", secs(30));
}

fn assert_other_formats_and_exit_codes(up: &LocalFleet) {
    for format in ["wide", "csv"] {
        let text =
            String::from_utf8(up.run(&["fileserver", "list", "-o", format]).stdout).expect("text");
        assert!(text.contains("fs-1") && text.to_lowercase().contains("disk"), "{format}: {text}");
    }
    up.json(&["repo", "create", "third", "--reason", "new project"]);
    let audit = up.json(&["audit"]);
    assert!(audit.to_string().contains("new project"), "{audit}");
    let imported = up.json(&["audit", "--action", "repo.import", "--subject", "demo"]);
    assert!(imported.to_string().contains("moved"), "{imported}");
    // Exit codes for a drain timeout, an unreachable API and a goal that never loaded.
    let code = |args: &[&str]| up.run(args).status.code();
    let holder = up.replicas("demo").remove(0).fileserver;
    let drain = ["fileserver", "evacuate", &holder, "--watch", "--timeout", "1ms", "--reason", "x"];
    assert_eq!(code(&drain), Some(6));
    let limit = up.run(&[
        "exception",
        "limit",
        "resync.in_flight",
        "100000000",
        "--for=1h",
        "--reason",
        "x",
    ]);
    assert_eq!(limit.status.code(), Some(2), "{}", output_text(&limit));
    assert!(
        output_text(&limit).contains("100000000 is not within 1 to 100000; keeping "),
        "{}",
        output_text(&limit)
    );
    assert_eq!(
        trued()
            .args(["status", "--url", "http://127.0.0.1:1"])
            .output()
            .expect("runs")
            .status
            .code(),
        Some(5)
    );
    std::fs::write(up.data().join("goals/broken.sql"), UNMET_GOAL.replace("SELECT", "SELEC"))
        .expect("written");
    wait_until("the invalid goal is reported", secs(30), || {
        let output = up.run(&["status"]);
        let text = output_text(&output);
        if text.contains("GOAL_BROKEN") { Ok(()) } else { Err(text) }
    });
    assert_eq!(up.run(&["goal", "evaluate"]).status.code(), Some(7));
}
