//! Follows every link of a damaged fleet's pages.

use crate::router::clone_url;
use serde_json::Value;
use std::collections::BTreeMap;
use trued_testkit::browser::Browser;
use trued_testkit::process::signal;
use trued_testkit::up::{LocalFleet, agent_pid};
use trued_testkit::{secs, wait_until};

/// Its clone URL has over 300 characters.
const LONG_NAME: &str =
    "日本語/これはとても長い名前のリポジトリでクローン用のアドレスが切れてしまう";

/// Starts a crawl, which sets `window.crawl` when it ends.
const CRAWL: &str = include_str!("crawl.js");

#[test]
#[ignore = "runs with --full"]
fn every_link_leads_to_its_own_subject() {
    let Some(browser) = Browser::start() else {
        return trued_testkit::skip("chromium and chromedriver are not on PATH");
    };
    let mut up = LocalFleet::quiet(&["--no-respawn", "--grace", "1s"]);
    let create = |name: &str| {
        up.run_ok(&["repo", "create", name, "--replicas", "4"]);
        up.json(&["repo", "show", name])["id"].to_string()
    };
    let mut expected = BTreeMap::new();
    for name in ["team/reused", "team/gone"] {
        expected.insert(create(name), format!("{name} · removed"));
        up.run_ok(&["repo", "remove", name, "--yes", "--reason", "test"]);
    }
    expected.insert(create("team/old"), "team/new ! degraded".to_owned());
    up.run_ok(&["repo", "rename", "team/old", "team/new"]);
    for name in ["team/reused", LONG_NAME, "team/a+b #1%"] {
        expected.insert(create(name), format!("{name} ! degraded"));
    }
    up.run_ok(&["repo", "label", "team/new", "tier=gold"]);
    let long_url = clone_url(&up, LONG_NAME);
    signal(agent_pid(up.process().pid(), "fs-1"), "KILL");
    wait_until("all repositories lack a replica", secs(90), || {
        let backlog = up.json(&["backlog", "--goal", "replicas-suffice", "--fileserver", "fs-1"]);
        let count = backlog["findings"].as_array().map(Vec::len);
        if count == Some(4) { Ok(()) } else { Err(backlog.to_string()) }
    });

    browser.open(&format!("{}/help", super::url(&up)));
    browser.run(CRAWL);
    let mut result = Value::Null;
    wait_until("the crawl has ended", secs(600), || {
        result = browser.run("return window.crawl ?? null");
        if result.is_null() { Err("still running".to_owned()) } else { Ok(()) }
    });
    assert_eq!(result["problems"], serde_json::json!([]), "{:#}", result["problems"]);
    assert!(result["pages"].as_u64().unwrap() > 150, "{}", result["pages"]);
    assert_eq!(result["repositories"], serde_json::json!(expected));
    let commands = result["commands"].as_array().unwrap();
    assert!(commands.contains(&format!("git clone {long_url}").into()), "{commands:?}");

    // The crawl read the branches and commits of each repository.
    let top = up.json(&["top"]).to_string();
    assert!(!top.contains("trued-ui"), "{top}");
}
