//! Runs real client operations against a router and against stock git, and compares the outcomes
//! and final refs.
//!
//! The table is `differential/operations.txt`. Set `TRUED_TEST_OPERATION` to run only rows that
//! contain some text. The table runs once over HTTP and once over SSH. `conformance` covers
//! requests that git's own client cannot send.
//!
//! A row that does not push runs twice against the router, so every request is compared with a cold
//! and with a warm fetch cache.

use crate::push::wait_for_identical_refs;
use crate::router::clone_url;
use crate::traffic::operation_log;
use std::cell::RefCell;
use std::path::Path;
use std::process::{Command, Stdio};
use trued_model::traffic::{self, CacheResult};
use trued_testkit::http_backend::{self, HttpBackend, isolated};
use trued_testkit::source::references;
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::up::LocalFleet;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/differential");

fn start_fleet() -> LocalFleet {
    let up = LocalFleet::start(&["--fileservers", "3", "--schedule", "0 0 0 1 1 *"]);
    // On a busy machine, a push may finish without its slowest replica. No other goal has work.
    up.policy().schedule(&["replicas-match", "pushes-finish"], 15);
    up
}

#[test]
#[ignore = "runs with --full"]
fn client_operations_match_stock_git_over_http() {
    let up = start_fleet();
    let stock = HttpBackend::start(&up.sources());
    up.run_ok(&["repo", "create", "probe"]);
    let router = clone_url(&up, "probe");
    let router = router.trim_end_matches("/probe.git");
    compare_all(&up, &Transport { stock: &stock.url, router, environment: &[] });
}

#[test]
#[ignore = "runs with --full"]
fn client_operations_match_stock_git_over_ssh() {
    if !require_openssh() {
        return;
    }
    let up = start_fleet();
    let client = SshClient::generate(up.directory.path(), "tester");
    up.run_ok(&["ssh-key", "add", "tester", &client.public_key(), "--write", "**"]);
    up.run_ok(&["repo", "create", "probe"]);
    let shown = up.json(&["repo", "show", "probe"]);
    let router = shown["ssh_url"].as_str().expect("missing ssh_url").trim_end_matches("/probe.git");
    let stock = format!("ssh://stock{}", up.sources().display());
    let wrapper = format!("bash '{FILES}/ssh.sh'");
    let openssh = client.command_line();
    let environment = [
        ("GIT_SSH_COMMAND", wrapper.as_str()),
        ("GIT_SSH_VARIANT", "ssh"),
        ("OPENSSH", openssh.as_str()),
        ("STOCK_CONFIG", http_backend::CONFIG),
    ];
    compare_all(&up, &Transport { stock: &stock, router, environment: &environment });
}

/// Base URLs of the two servers. The stock server serves [`LocalFleet::sources`].
struct Transport<'a> {
    stock: &'a str,
    router: &'a str,
    /// Environment variables of the client.
    environment: &'a [(&'a str, &'a str)],
}

/// One row of the table, whose header documents the fields.
struct Operation<'a> {
    line: usize,
    fixture: &'a str,
    script: &'a str,
    expected: Expected<'a>,
}

#[derive(Debug, Clone, Copy)]
enum Expected<'a> {
    Success,
    Failure(&'a str),
    Same,
    Limit(&'a str),
}

/// The result of a script. `stdout` ends with the client's refs.
#[derive(Debug)]
struct Outcome {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

fn parse(table: &str) -> Vec<Operation<'_>> {
    let mut fixture = "";
    let mut operations = Vec::new();
    for (row, line) in
        table.lines().zip(1..).filter(|(row, _)| !row.is_empty() && !row.starts_with('#'))
    {
        if let Some(section) = row.strip_prefix('[') {
            fixture = section.trim_end_matches(']');
            continue;
        }
        let (script, expected) = row.split_once(" => ").unwrap_or((row, ""));
        let expected = match expected.split_once(": ").unwrap_or((expected, "")) {
            ("", _) => Expected::Success,
            ("fails", message) => Expected::Failure(message),
            ("same", _) => Expected::Same,
            ("limit", message) => Expected::Limit(message),
            (other, _) => panic!("operations.txt:{line}: unknown expectation {other}"),
        };
        operations.push(Operation { line, fixture, script, expected });
    }
    operations
}

fn compare_all(up: &LocalFleet, transport: &Transport<'_>) {
    let table = std::fs::read_to_string(format!("{FILES}/operations.txt")).unwrap();
    let filter = std::env::var("TRUED_TEST_OPERATION").unwrap_or_default();
    let mut operations = parse(&table);
    operations.retain(|operation| operation.script.contains(&filter));
    assert!(!operations.is_empty(), "no operation contains {filter:?}");
    let fixtures = tempfile::tempdir().unwrap();
    let created = run("create_fixtures", fixtures.path(), "unused", &[]);
    assert_eq!(created.code, Some(0), "{created:?}");
    let failures: Vec<_> = operations
        .iter()
        .filter_map(|operation| {
            let difference = compare(up, transport, fixtures.path(), operation).err()?;
            Some(format!("operations.txt:{}: {}\n{difference}", operation.line, operation.script))
        })
        .collect();
    assert!(
        failures.is_empty(),
        "{} of {} failed:\n{}",
        failures.len(),
        operations.len(),
        failures.join("\n\n")
    );
    if filter.is_empty() {
        let mut log = operation_log(&up.data().join("fileservers"));
        log.retain(|record| record.operation != traffic::Operation::List);
        let hits = log.iter().filter(|record| record.cache == CacheResult::Hit).count();
        assert!(hits >= 20, "only {hits} packs came from the cache");
    }
}

fn compare(
    up: &LocalFleet,
    transport: &Transport<'_>,
    fixtures: &Path,
    operation: &Operation<'_>,
) -> Result<(), String> {
    let writes = operation.script.contains("push");
    let name =
        if writes { format!("row-{}", operation.line) } else { operation.fixture.to_owned() };
    let repository = up.sources().join(format!("{name}.git"));
    if !repository.exists() {
        let copied = Command::new("cp")
            .arg("-R")
            .arg(fixtures.join(operation.fixture))
            .arg(&repository)
            .status();
        assert!(copied.unwrap().success());
        up.run_ok(&["repo", "import", repository.to_str().unwrap()]);
    }
    let is_limit = matches!(operation.expected, Expected::Limit(_));
    let initial_refs = is_limit.then(|| references(&repository));
    let run_at = |base: &str| {
        run(operation.script, fixtures, &format!("{base}/{name}.git"), transport.environment)
    };
    let stock = run_at(transport.stock);
    let fails_with = |outcome: &Outcome, message: &str| {
        outcome.code != Some(0) && outcome.stderr.contains(message)
    };
    for cache in ["cold", "warm"].into_iter().take(if writes { 1 } else { 2 }) {
        let router = run_at(transport.router);
        let same = stock.code == router.code && stock.stdout == router.stdout;
        let as_expected = match operation.expected {
            Expected::Success => same && stock.code == Some(0),
            Expected::Failure(message) => {
                same && fails_with(&stock, message) && fails_with(&router, message)
            }
            Expected::Same => same,
            Expected::Limit(message) => stock.code == Some(0) && fails_with(&router, message),
        };
        if !as_expected {
            return Err(format!(
                "expected {:?}\nstock: {stock:?}\nrouter ({cache} cache): {router:?}",
                operation.expected
            ));
        }
    }
    if writes {
        let expected = initial_refs.unwrap_or_else(|| references(&repository));
        let replicas = RefCell::new(Vec::new());
        let list_replicas = || {
            replicas.replace(up.replicas(&name));
            replicas.borrow().clone()
        };
        let actual = wait_for_identical_refs(list_replicas, 3);
        let replicas = replicas.into_inner();
        if actual != expected {
            return Err(format!("expected refs:\n{expected}\nreplica refs:\n{actual}"));
        }
        if let Some(replica) = replicas.iter().find(|replica| replica.path.join("shallow").exists())
        {
            return Err(format!("the replica on {} became shallow", replica.fileserver));
        }
    }
    Ok(())
}

/// Runs a script in an empty directory, stopping at the first failed command.
fn run(script: &str, fixtures: &Path, url: &str, environment: &[(&str, &str)]) -> Outcome {
    let directory = tempfile::tempdir().unwrap();
    let output = isolated("timeout")
        .args(["120", "bash", "-c", &format!(". '{FILES}/prelude.sh'; {script}")])
        .current_dir(&directory)
        .env("FIXTURES", fixtures)
        .env("URL", url)
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output()
        .expect("run bash");
    // Git omits the user when it prints a URL.
    let printed = url.replace("git@", "");
    let text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes).replace(url, "$URL").replace(&printed, "$URL")
    };
    Outcome {
        code: output.status.code(),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}
