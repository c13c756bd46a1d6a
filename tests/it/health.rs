//! Health says whether clients are served, whatever the cause, and leaves policy out.

use crate::drills::select;
use crate::push_events::read_event;
use crate::router::clone_url;
use serde_json::Value;
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use trued_testkit::git::{git, git_client, output_text};
use trued_testkit::http::create_certificates;
use trued_testkit::port::free_port;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

fn wait_for_health(up: &LocalFleet, level: &str, text: &str) {
    wait_until(&format!("{level} with {text:?}"), secs(60), || {
        let health = up.json(&["status"])["health"].take();
        let is_shown = health["level"] == level && health.to_string().contains(text);
        if is_shown { Ok(()) } else { Err(format!("{health:#}")) }
    });
}

/// Accepts events until one is about health.
fn next_health_event(listener: &TcpListener) -> Value {
    let mut found = Value::Null;
    listener.set_nonblocking(true).unwrap();
    wait_until("a webhook hears of the change", secs(90), || {
        let (mut stream, _) = listener.accept().map_err(|error| error.to_string())?;
        found = read_event(&stream).unwrap_or_default();
        write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            .unwrap();
        if found["event"] == "health" { Ok(()) } else { Err(found.to_string()) }
    });
    found
}

#[test]
fn five_failures_for_five_repositories_reach_status_metrics_and_webhooks() {
    let directory = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let key = directory.path().join("key");
    let config = directory.path().join("trued.toml");
    let settings = format!(
        "[router]\nanonymous_reads = false\nauthorizer = \"http://127.0.0.1:{}/\"\n\
         [webhooks.chat]\nurl = \"http://{}/\"\nsecret_file = \"{}\"\n",
        free_port(),
        listener.local_addr().unwrap(),
        key.display()
    );
    std::fs::write(&key, "s3cret").unwrap();
    std::fs::write(&config, settings).unwrap();
    let up = LocalFleet::quiet(&["--config", config.to_str().unwrap()]);
    assert_eq!(up.json(&["status"])["health"]["level"], "HEALTH_OK");

    up.run_ok(&["repo", "create", "r"]);
    let url = clone_url(&up, "r").replace("http://", "http://ann:secret@");
    for number in 1..=5 {
        let url = url.replace("/r.git", &format!("/r{number}.git"));
        assert!(!git_client(directory.path(), &["ls-remote", &url]).status.success());
    }
    wait_for_health(&up, "HEALTH_WARN", "the authorization service is unavailable");
    let event = next_health_event(&listener);
    assert_eq!(event["level"], "HEALTH_WARN");
    assert_eq!(event["codes"][0], "REQUESTS_FAILING");
    assert!(event["text"].as_str().unwrap().contains("router"), "{event}");
    assert!(up.metrics().contains("trued_health_level{level=\"HEALTH_WARN\"} 1"));
}

#[test]
#[ignore = "runs with --full"]
fn certificate_that_expires_soon_warns_and_an_expired_one_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    create_certificates(dir, "");
    let mut up = LocalFleet::idle(&["--schedule", "0 */2 * * * *"]);
    up.environment.extend([
        ("TRUED_ROUTER__CERTIFICATE", dir.join("server.pem").display().to_string()),
        ("TRUED_ROUTER__CERTIFICATE_KEY", dir.join("server.key").display().to_string()),
    ]);
    up.launch();
    wait_for_health(&up, "HEALTH_WARN", "CERTIFICATE_EXPIRING");

    let renew = |days: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-req", "-in", "server.csr", "-CA", "ca.pem", "-CAkey", "ca.key"]);
        openssl.args(["-extfile", "server.ext", "-days", days, "-out", "server.pem"]);
        assert!(openssl.current_dir(dir).output().unwrap().status.success());
    };
    renew("0");
    wait_for_health(&up, "HEALTH_ERR", "has expired");
    renew("15");
    wait_for_health(&up, "HEALTH_OK", "");
}

#[test]
#[ignore = "runs with --full"]
fn refusals_and_mistakes_of_a_tenant_are_policy() {
    let up = LocalFleet::start(&[]);
    let limit = "-- summary: Owners stay small.\n-- kind: storage-limit\n\
                 SELECT owner FROM owner_usage WHERE bytes > 0;\n";
    let source = small(&up.sources(), "site", 1);
    up.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", "acme/site"]);
    up.policy().install(&[("goals/owners-small.sql", limit)]);
    wait_until("status names the owner", secs(60), || {
        let status = output_text(&up.run(&["status"]));
        if status.contains("writes are refused for acme") { Ok(()) } else { Err(status) }
    });

    let url = clone_url(&up, "acme/site");
    git(&source, &["commit", "-q", "--allow-empty", "-m", "more"]);
    for _ in 0..6 {
        let missing = url.replace("site", "missing");
        for request in [&["push", &url, "main"][..], &["ls-remote", &missing]] {
            assert!(!git_client(&source, request).status.success());
        }
    }
    // The router stores its counts after its report.
    wait_until("the refusals are counted", secs(60), || {
        let query = "SELECT kind FROM request_minutes GROUP BY kind HAVING sum(requests) >= 6";
        let kinds = select(&up, query);
        if kinds.len() == 2 { Ok(()) } else { Err(format!("{kinds:?}")) }
    });
    assert_eq!(up.json(&["status"])["health"]["level"], "HEALTH_OK");
    assert!(
        up.get("/").contains("refuses the writes of <a href=\"/repositories?name=acme\">acme<")
    );
}

#[test]
#[ignore = "runs with --full"]
fn hook_that_cannot_run_its_program_warns_and_one_that_refuses_does_not() {
    let mut up = LocalFleet::idle(&["--schedule", "0 */2 * * * *"]);
    let hook = up.directory.path().join("hook");
    let install = |command: &str| {
        std::fs::write(&hook, format!("#!/bin/sh\n{command}\n")).unwrap();
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
    };
    install("echo frozen; exit 1");
    up.environment.push(("TRUED_PUSH__PRE_RECEIVE_HOOK", hook.display().to_string()));
    up.launch();
    let source = small(&up.sources(), "site", 1);
    let urls = [1, 2, 3, 4, 5].map(|number| {
        up.run_ok(&["repo", "create", &format!("r{number}")]);
        clone_url(&up, &format!("r{number}"))
    });
    let push_all = || {
        for url in &urls {
            assert!(!git_client(&source, &["push", url, "main"]).status.success());
        }
    };

    push_all();
    wait_until("the refusals are counted", secs(60), || {
        let query = "SELECT kind FROM request_minutes WHERE kind = 'push' AND requests > 0";
        if select(&up, query).is_empty() { Err(String::new()) } else { Ok(()) }
    });
    assert_eq!(up.json(&["status"])["health"]["level"], "HEALTH_OK");
    install("/nonexistent/check-push");
    push_all();
    wait_for_health(&up, "HEALTH_WARN", "pre-receive hook: exited with 127");
}
