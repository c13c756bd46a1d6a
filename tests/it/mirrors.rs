//! Pull mirrors of stock `git http-backend`, and of another repository of the fleet over SSH.

use crate::lfs;
use crate::router::{clone_url, on_engines};
use serde_json::Value;
use trued_runtime::clock;
use trued_testkit::fault_proxy::{FaultProxy, ProxyMode};
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::process::trued;
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::up::{LocalFleet, QUIET_SCHEDULE};
use trued_testkit::{secs, wait_until};

/// Waits until the state of the mirror `site` passes `check`, and returns it.
fn wait_for(up: &LocalFleet, what: &str, check: impl Fn(&Value) -> bool) -> Value {
    let mut mirror = Value::Null;
    wait_until(what, secs(120), || {
        mirror = up.json(&["mirror", "show", "site"]);
        if check(&mirror) { Ok(()) } else { Err(format!("{mirror:#}\n{}", up.logs())) }
    });
    mirror
}

/// Requests a pull and waits for it to succeed.
pub fn pull(up: &LocalFleet) -> Value {
    let since = clock::now().as_millis();
    up.run_ok(&["mirror", "sync", "site"]);
    wait_for(up, "a pull succeeds", |mirror| mirror["pulled_at"].as_i64() >= Some(since))
}

/// Requests a pull and waits for it to fail with an error that contains `text`.
pub fn failed_pull(up: &LocalFleet, text: &str) -> Value {
    up.run_ok(&["mirror", "sync", "site"]);
    wait_for(up, text, |mirror| mirror["error"].as_str().is_some_and(|error| error.contains(text)))
}

#[test]
#[ignore = "runs with --full"]
fn mirror_follows_its_upstream_and_outlasts_its_failures() {
    on_engines("mirrors", |up| {
        let root = up.sources();
        let source = up.sources().join("site");
        git(&root, &["init", "-q", "--object-format=sha256", "-b", "old", "site"]);
        git(&source, &["commit", "-q", "--allow-empty", "-m", "one"]);
        for name in ["refs/heads/a", "refs/heads/forced", "refs/tags/v1"] {
            git(&source, &["update-ref", name, "HEAD"]);
        }
        let backend = HttpBackend::start(&root);
        let proxy = FaultProxy::to(backend.url.trim_start_matches("http://"));
        let upstream = format!("http://{}/site", proxy.address);
        up.run_ok(&["mirror", "add", "site", &upstream]);
        let url = clone_url(up, "site");
        let refs = |url: &str| git_client_ok(&root, &["ls-remote", "--symref", url]);
        pull(up);
        assert_eq!(refs(&url), refs(&upstream));

        let pushed = git_client(&source, &["push", &url, "HEAD:refs/heads/new"]);
        let text = output_text(&pushed);
        assert!(
            !pushed.status.success() && text.contains(&format!("push to {upstream}")),
            "{text}"
        );

        // While the upstream is down, the mirror serves its refs and reports the lag.
        let before = refs(&url);
        proxy.set(ProxyMode::Blocked);
        let failing = failed_pull(up, "upstream");
        assert!(failing["lag_ms"].as_i64() > Some(0), "{failing}");
        git_client_ok(&root, &["clone", "-q", &url, "clone"]);
        assert_eq!(refs(&url), before);
        assert!(up.run_ok(&["repo", "show", "site"]).contains("the last pull failed"));
        up.policy().set_goal("mirrors-keep-up", &["param.overdue=1ms"]);
        wait_until("the goal reports the lag", secs(60), || {
            let text = output_text(&up.run(&["goal", "evaluate", "--dry-run", "mirrors-keep-up"]));
            if text.contains("min behind: ") { Ok(()) } else { Err(text) }
        });

        // It catches up unasked: a new default branch, a forced update and a renamed branch.
        git(&source, &["branch", "-m", "old", "main"]);
        git(&source, &["branch", "-m", "a", "a/b"]);
        git(&source, &["commit", "-q", "--amend", "--allow-empty", "-m", "two"]);
        git(&source, &["branch", "-f", "forced", "main"]);
        proxy.set(ProxyMode::All);
        wait_for(up, "the mirror catches up", |mirror| mirror["error"].is_null());
        let before = refs(&upstream);
        assert_eq!(refs(&url), before);
        assert_eq!(up.json(&["repo", "log", "site"])["pushes"][0]["pusher"], "mirror");

        for name in git(&source, &["for-each-ref", "--format=%(refname)"]).lines() {
            git(&source, &["update-ref", "-d", name]);
        }
        failed_pull(up, "the upstream has no refs");
        assert_eq!(refs(&url), before);

        up.run_ok(&["mirror", "remove", "site"]);
        git_client_ok(&root.join("clone"), &["push", "origin", "HEAD:refs/heads/new"]);
    });
}

#[test]
#[ignore = "runs with --full"]
fn empty_sha256_upstream_is_imported_and_mirrored_through_a_proxy_that_the_fleet_ignores() {
    let mut up = LocalFleet::idle(&["--fileservers", "1", "--schedule", QUIET_SCHEDULE]);
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    git(root, &["init", "-q", "--object-format=sha256", "-b", "main", "site"]);
    // The backend ignores the host of a request, so it is a proxy that reaches only repositories.
    let proxy = HttpBackend::start(root);
    let upstream = "http://127.0.0.1:1/site";
    up.environment.push(("ALL_PROXY", proxy.url.clone()));
    up.launch();
    up.policy().set(&["replication.default=1", "replication.minimum=1"]);
    let commands: [&[&str]; 2] =
        [&["mirror", "add", "site", upstream], &["repo", "import", upstream, "--name", "copy"]];
    for arguments in commands {
        let mut command = trued();
        command.args(["--url", &up.url()]).args(arguments).env("ALL_PROXY", &proxy.url);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", output_text(&output));
    }
    for name in ["site", "copy"] {
        let format = git(&up.replicas(name)[0].path, &["rev-parse", "--show-object-format"]);
        assert_eq!(format.trim(), "sha256");
    }
    git(&root.join("site"), &["commit", "-q", "--allow-empty", "-m", "one"]);
    pull(&up);
    let refs = git_client_ok(root, &["ls-remote", &clone_url(&up, "site")]);
    assert!(refs.contains(git(&root.join("site"), &["rev-parse", "main"]).trim()), "{refs}");
}

#[test]
#[ignore = "runs with --full"]
fn mirror_copies_lfs_objects_over_ssh_with_rotated_credentials() {
    if !lfs::require_git_lfs() || !require_openssh() {
        return;
    }
    let mut up = LocalFleet::idle(&["--fileservers", "1", "--schedule", QUIET_SCHEDULE]);
    // The router's LFS links point to another port on loopback.
    up.environment.push(("TRUED_OUTBOUND__ALLOWED_NETWORKS", "127.0.0.1".into()));
    up.launch();
    up.policy().set(&["replication.default=1", "replication.minimum=1"]);
    up.run_ok(&["repo", "create", "origin", "--label", "external-lfs"]);
    let root = up.sources();
    let origin = clone_url(&up, "origin");
    let source = lfs::init(&root);
    lfs::commit(&source, "first.bin", b"first");
    lfs::git(&source, &["push", &origin, "main"]);
    lfs::commit(&source, "late.bin", b"late");
    lfs::git(&source, &["push", "--no-verify", &origin, "main"]);

    let [old, new] = ["old", "new"].map(|name| SshClient::generate(&root, name));
    up.run_ok(&["ssh-key", "add", "new", &new.public_key(), "--read", "origin"]);
    let upstream = up.json(&["repo", "show", "origin"])["ssh_url"].as_str().unwrap().to_owned();
    let ssh = format!("core.sshCommand={}", new.command_line());
    git_client_ok(&root, &["-c", &ssh, "ls-remote", &upstream]);
    let hosts = format!("{}.hosts", new.key);
    std::fs::write(&hosts, std::fs::read_to_string(&hosts).unwrap().replacen("trued", "*", 1))
        .unwrap();
    let with_key = |command: &[&str], client: &SshClient| {
        let options = ["--source-key-file", &client.key, "--known-hosts-file", &hosts];
        up.run_ok(&[command, &options].concat());
    };
    with_key(&["mirror", "add", "site", &upstream, "--object-format", "sha1"], &old);
    failed_pull(&up, "");
    with_key(&["mirror", "set", "site"], &new);
    let mirror = pull(&up);
    assert_eq!(mirror["lfs_warning"], "1 LFS object missing or corrupt upstream");

    lfs::git(&source, &["lfs", "push", "--all", &origin, "main"]);
    assert!(pull(&up)["lfs_warning"].is_null());
    let url = clone_url(&up, "site");
    lfs::git(&root, &["clone", &url, "clone"]);
    lfs::assert_content(&root.join("clone/first.bin"), b"first");
    lfs::assert_content(&root.join("clone/late.bin"), b"late");

    // Scheduled pulls retry an object too, although no ref changes.
    up.run_ok(&["mirror", "set", "site", "--pull-interval", "1s"]);
    pull(&up);
    let wait_for_warning = |what: &str, expected: bool| {
        wait_for(&up, what, |mirror| {
            up.run(&["goal", "evaluate", "mirrors-fresh"]);
            mirror["lfs_warning"].is_string() == expected
        });
    };
    lfs::commit(&source, "later.bin", b"later");
    lfs::git(&source, &["push", "--no-verify", &origin, "main"]);
    wait_for_warning("the object is missing", true);
    lfs::git(&source, &["lfs", "push", "--all", &origin, "main"]);
    wait_for_warning("the object is retried", false);
    lfs::git(&root, &["clone", &url, "later"]);
    lfs::assert_content(&root.join("later/later.bin"), b"later");

    lfs::commit(&source, "refused.bin", b"refused");
    let refused = output_text(&lfs::try_git(&source, &["lfs", "push", &url, "main"]));
    assert!(refused.contains(&format!("push to {upstream}")), "{refused}");

    let key = std::fs::read_to_string(&new.key).unwrap();
    let secret = key.lines().nth(3).unwrap();
    let shown = [
        &["mirror", "list"][..],
        &["audit"],
        &["backlog", "--attempts"],
        &["repo", "show", "site"],
    ];
    let shown = shown.map(|command| up.json(command).to_string()).concat();
    assert!(!shown.contains(secret) && !up.logs().contains(secret));
}
