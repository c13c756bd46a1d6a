//! The storage limit of `docs/how-to/limit-storage.md`, with real clients. No goal runs on a
//! schedule here, so every reaction comes from an event.

use crate::lfs;
use crate::router::{clone_url, on_engines};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Output;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::http::http_client;
use trued_testkit::recipes::recipe;
use trued_testkit::source::{heavy, tiny};
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::up::{LocalFleet, QUIET_SCHEDULE};
use trued_testkit::{secs, wait_until};

const PATH: &str = "goals/owners-fit.sql";
const REFUSED: &str = "storage limit reached: ";
const REASON: &str = "An owner stores at most 1";

fn limit(size: &str) -> String {
    recipe("owners-fit").text.replace("10GiB", size)
}

/// Runs a command whose arguments contain no spaces.
fn run(up: &LocalFleet, command: &str) -> Output {
    up.run(&command.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn run_ok(up: &LocalFleet, command: &str) -> String {
    up.run_ok(&command.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_refused(output: &Output) {
    let text = output_text(output);
    assert!(!output.status.success() && text.contains(REFUSED) && text.contains(REASON), "{text}");
}

#[track_caller]
fn wait_until_refusing(up: &LocalFleet, expected: bool) {
    wait_until("the limit reacts", secs(90), || {
        let text = output_text(&run(up, "repo create acme/probe --dry-run"));
        let wanted = if expected { REFUSED } else { "would be created" };
        if text.contains(wanted) { Ok(()) } else { Err(text) }
    });
}

/// Pushes two small commits to `acme/site`, and a branch `big` of 2 MiB. Returns the small clone.
fn fill(up: &LocalFleet) -> PathBuf {
    run_ok(up, "repo create acme/site");
    let url = clone_url(up, "acme/site");
    let source = heavy(&up.sources(), "small", 100);
    git(&source, &["commit", "-q", "--allow-empty", "-m", "second"]);
    git_client_ok(&source, &["push", &url, "main"]);
    git(&source, &["commit", "-q", "--allow-empty", "-m", "not pushed"]);
    git_client_ok(&heavy(&up.sources(), "big", 2 << 20), &["push", &url, "main:big"]);
    source
}

#[test]
#[ignore = "runs with --full"]
fn raising_the_limit_or_freeing_space_lifts_the_refusal() {
    on_engines("storage_limits", |up| {
        up.policy().install(&[(PATH, &limit("1MiB"))]);
        let source = fill(up);
        let url = clone_url(up, "acme/site");
        wait_until_refusing(up, true);
        assert_refused(&git_client(&source, &["push", &url, "main"]));

        up.policy().install(&[(PATH, &limit("1GiB"))]);
        git_client_ok(&source, &["push", &url, "main"]);
        up.policy().install(&[(PATH, &limit("1MiB"))]);
        wait_until_refusing(up, true);

        run_ok(up, "repo remove acme/site --yes --reason test");
        run(up, "goal evaluate owners-fit");
        assert_refused(&run(up, "repo create acme/again"));
        run_ok(up, "repo undelete acme/site");
        wait_until_refusing(up, true);

        // The objects of a deleted branch stay for an undo.
        git_client_ok(&source, &["push", &url, ":big"]);
        git(&source, &["commit", "-q", "--allow-empty", "-m", "more"]);
        assert_refused(&git_client(&source, &["push", &url, "main"]));
        run_ok(up, "repo purge-unreachable acme/site --yes --wait --reason test");
        wait_until_refusing(up, false);
        git_client_ok(&source, &["push", &url, "main"]);

        git_client_ok(&up.sources().join("big"), &["push", &url, "main:big"]);
        run_ok(up, "repo remove acme/site --yes --reason test");
        wait_until_refusing(up, true);
        let set = "policy set goals.removals-finish.param.retention=1s --yes --reason test";
        wait_until("the shorter retention is confirmed", secs(60), || {
            let plan = output_text(&run(up, set));
            let count = plan
                .split("--confirm ")
                .nth(1)
                .and_then(|rest| rest.split([';', ' ', '\n']).next());
            let output = run(up, &format!("{set} --confirm {}", count.ok_or(&plan)?));
            if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
        });
        wait_until_refusing(up, false);
    });
}

#[test]
#[ignore = "runs with --full"]
fn one_owner_cannot_fill_the_disks() {
    let mut up = LocalFleet::idle(&[
        "--fileservers",
        "3",
        "--capacity",
        "20MiB",
        "--schedule",
        QUIET_SCHEDULE,
    ]);
    up.environment.push(("TRUED_ROUTER__AUTO_CREATE", "true".into()));
    up.launch();
    run_ok(&up, "repo create small/site");
    run(&up, "goal evaluate owners-leave-room");
    let url = clone_url(&up, "small/site");
    let push = |name: &str, bytes: usize| {
        let source = heavy(&up.sources(), name, bytes);
        let output = git_client(&source, &["push", &url.replace("small/site", name), "main"]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    };

    // It would fit, but leave no room.
    let refusal = push("large/all", 18 << 20).unwrap_err();
    assert!(refusal.contains(REFUSED), "{refusal}");

    push("large/first", 13 << 20).unwrap();
    let refusal = (0..5).find_map(|n| push(&format!("large/r{n}"), 1_300 << 10).err()).unwrap();
    assert!(refusal.contains(REFUSED), "{refusal}");
    let small = heavy(&up.sources(), "small", 10_000);
    for _ in 0..5 {
        git(&small, &["commit", "-q", "--allow-empty", "-m", "more"]);
        git_client_ok(&small, &["push", &url, "main"]);
    }
    push("small/new", 10_000).unwrap();

    wait_until("the goal refuses the large owner's other writes", secs(60), || {
        run(&up, "goal evaluate owners-leave-room");
        let text = output_text(&run(&up, "repo create large/more --dry-run"));
        if text.contains(REFUSED) { Ok(()) } else { Err(text + &run_ok(&up, "fileserver list")) }
    });
    git(&small, &["commit", "-q", "--allow-empty", "-m", "more"]);
    git_client_ok(&small, &["push", &url, "main"]);

    run_ok(&up, "exception pause owners-leave-room --for 1h --reason test");
    push("large/paused", 600 << 10).unwrap();
}

#[test]
fn every_route_refuses_growth_and_nothing_else() {
    let mut up = LocalFleet::idle(&["--fileservers", "3", "--schedule", QUIET_SCHEDULE]);
    let backups = tempfile::tempdir().unwrap();
    up.environment.push(("TRUED_BACKUP__URL", backups.path().display().to_string()));
    up.environment.push(("TRUED_ROUTER__AUTO_CREATE", "true".into()));
    up.launch();
    let source = fill(&up);
    let url = clone_url(&up, "acme/site");
    let other = url.replace("acme/", "other/");
    git_client_ok(&source, &["push", &other, "main"]);
    git_client_ok(&up.sources().join("big"), &["push", &url.replace("/site", "/big"), "main"]);
    run_ok(&up, "repo fork acme/big other/fork");
    run_ok(&up, "repo create acme/empty");
    run_ok(&up, &format!("mirror add acme/mirror {other}"));
    run_ok(&up, "backup now other/site");
    apply_with_confirmation(&up);

    assert_refused(&git_client(&source, &["push", &url, "main"]));
    assert_refused(&git_client(&source, &["push", &url.replace("/site", "/new"), "main"]));
    if require_openssh() {
        let client = SshClient::generate(&up.sources(), "ann");
        run_ok(&up, &format!("ssh-key add ann {} --write acme/site", client.public_key()));
        let ssh = format!("core.sshCommand={}", client.command_line());
        let shown = up.json(&["repo", "show", "acme/site"]);
        let ssh_url = shown["ssh_url"].as_str().unwrap();
        assert_refused(&git_client(&source, &["-c", &ssh, "push", ssh_url, "main"]));
    }
    if lfs::require_git_lfs() {
        let assets = lfs::init(&up.sources());
        lfs::commit(&assets, "a.bin", b"a");
        assert_refused(&lfs::try_git(&assets, &["lfs", "push", &url, "main"]));
    }
    check_content_api(url.trim_end_matches("/acme/site.git"));
    check_commands(&up, &other);

    // A deletion passes beside a refused update, whose objects are not stored.
    assert_refused(&git_client(&source, &["push", &url, "main", ":big"]));
    assert_eq!(git_client_ok(&source, &["ls-remote", &url, "big"]), "");
    let unpushed = git(&source, &["rev-parse", "main"]);
    for replica in up.replicas("acme/site") {
        assert!(!git_client(&replica.path, &["cat-file", "-e", unpushed.trim()]).status.success());
    }
    let deletion = &up.json(&["repo", "log", "acme/site"])["pushes"][0]["id"];
    run_ok(&up, &format!("repo undo acme/site {deletion} --yes --reason test"));
    git_client_ok(&source, &["push", &url, "+main~2:main"]);
    git_client_ok(&up.sources(), &["clone", "-q", "-b", "big", &url, "clone"]);
    git_client_ok(&source, &["push", &other, "main:new"]);
    run_ok(&up, "repo rename acme/empty acme/renamed");
    wait_until("a backup is restored", secs(90), || {
        let output = run(&up, "backup restore other/site --name acme/restored");
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });

    for subject in ["acme/site", "owner:acme"] {
        let text = output_text(&up.run(&["why", subject]));
        assert!(text.contains("refuses growth") && text.contains(REASON), "{text}");
    }
    let status = up.json(&["status"]);
    assert_eq!(status["health"]["level"], "HEALTH_OK", "{status}");
    assert_eq!(status["refused_owners"], json!(["acme"]));

    run_ok(&up, "exception pause owners-fit --for 1h --reason test");
    git_client_ok(&source, &["push", &url, "main"]);
    run_ok(&up, "mirror sync acme/mirror");
}

fn apply_with_confirmation(up: &LocalFleet) {
    let file = up.sources().join("owners-fit.sql");
    std::fs::write(&file, limit("1MiB").replace(" + shared_bytes", "")).unwrap();
    let apply = format!("apply {} --yes --wait --reason test", file.display());
    let output = run(up, &apply);
    let text = output_text(&output);
    assert!(!output.status.success(), "{text}");
    // Without `shared_bytes`, the fork's base does not count, so `other` is within the limit.
    for expected in ["1 row now, refuses growth", "owner:acme", "--confirm 1"] {
        assert!(text.contains(expected), "{text}");
    }
    run_ok(up, &format!("{apply} --confirm 1"));
}

#[tokio::main(flavor = "current_thread")]
async fn check_content_api(router: &str) {
    let client = http_client();
    let post = |path: &str| client.post(format!("{router}/api/v3/{path}"));
    let requests: [(_, Value); 5] = [
        (
            post("repos/acme/site/commits"),
            json!({ "message": "restore", "files": [{ "path": "", "source": "HEAD:" }] }),
        ),
        (
            post("repos/acme/site/commits"),
            json!({ "message": "add", "patch": "--- /dev/null\n+++ b/new\n@@ -0,0 +1 @@\n+a\n" }),
        ),
        (
            client.put(format!("{router}/api/v3/repos/acme/site/contents/new")),
            json!({ "message": "add", "content": "YQ==" }),
        ),
        (post("orgs/acme/repos"), json!({ "name": "new" })),
        (post("repos/other/site/forks"), json!({ "organization": "acme", "name": "new" })),
    ];
    for (request, body) in requests {
        let request = request.header("content-type", "application/json").body(body.to_string());
        let response = request.send().await.unwrap();
        let status = response.status();
        let text = response.text().await.unwrap();
        assert!(status == 403 && text.contains(REASON), "{body}: {status} {text}");
    }
}

fn check_commands(up: &LocalFleet, upstream: &str) {
    let local = tiny(&up.sources(), "local").display().to_string();
    for command in [
        "repo create acme/new",
        "repo fork other/site acme/new",
        "repo fork other/site acme/new --dry-run",
        "repo rename other/site acme/new",
        &format!("repo import {local} --name acme/new"),
        &format!("repo import {local} --name acme/empty"),
        &format!("mirror add acme/new {upstream}"),
        &format!("mirror add acme/empty {upstream}"),
        "mirror sync acme/mirror",
    ] {
        assert_refused(&run(up, command));
    }
    let text = output_text(&run(up, "mirror show acme/mirror"));
    assert!(text.contains(REFUSED), "{text}");
}
