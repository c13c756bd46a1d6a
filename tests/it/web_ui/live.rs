//! Tests that an open page stays true, and keeps what its user is doing.

use super::texts;
use serde_json::json;
use std::process::Command;
use trued_testkit::browser::Browser;
use trued_testkit::http::create_certificates;
use trued_testkit::jwt::Issuer;
use trued_testkit::port::free_port;
use trued_testkit::postgres::PostgresServer;
use trued_testkit::process::{Process, signal};
use trued_testkit::up::{LocalFleet, QUIET_SCHEDULE, agent_pid};
use trued_testkit::{secs, skip, wait_until};

const FLAGS: [&str; 5] = ["--no-respawn", "--grace", "1h", "--schedule", QUIET_SCHEDULE];
const NO_BROWSER: &str = "chromium and chromedriver are not on PATH";
const STALE: &str = "document.querySelector('#stale')";
/// Updates the page without waiting for its timer.
const REFRESH: &str = "document.dispatchEvent(new Event('visibilitychange'))";

/// Makes a goal return `count` findings, which stay in the backlog for lack of a webhook.
fn open_findings(up: &LocalFleet, count: usize) {
    let goal = format!(
        "-- repair: notify
         WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
         SELECT 'k' || CAST(i AS TEXT) AS key FROM n;"
    );
    let path = up.sources().join("many.sql");
    std::fs::write(&path, goal).unwrap();
    up.run_ok(&["apply", path.to_str().unwrap(), "--yes", "--accept", "blocked"]);
    wait_until("the findings are open", secs(90), || {
        let found = up.json(&["goal", "show", "many"])["findings"].clone();
        if found == count { Ok(()) } else { Err(found.to_string()) }
    });
}

fn assert_paging_survives_closing_rows(browser: &Browser, up: &LocalFleet, base: &str) {
    open_findings(up, 230);
    browser.open(&format!("{base}/backlog?goal=many"));
    for shown in ["100 of 230", "100 of 230"] {
        browser.wait_for(&format!("document.body.innerText.includes('{shown}')"));
        let next = browser.run("return document.querySelector('[rel=next]').href");
        browser.open(next.as_str().unwrap());
    }
    browser.wait_for("document.body.innerText.includes('30 of 230')");
    browser.run("document.querySelector('#bulk-reason').focus()");
    browser.press("half a");

    open_findings(up, 1);
    browser.run(REFRESH);
    // The timer may have updated the page while the findings were closing.
    browser.wait_for(
        "document.querySelector('main').innerText.includes('Earlier pages have 1.') \
         && !document.body.innerText.includes('30 of 230')",
    );
    browser.press(" reason");
    assert_eq!(browser.run("return document.querySelector('#bulk-reason').value"), "half a reason");
    browser.run("document.querySelector('[rel=first]').click()");
    browser.wait_for(
        "!location.search.includes('after') && document.body.innerText.includes('1 of 1,')",
    );
}

fn assert_draft_is_kept(browser: &Browser, base: &str) {
    let draft =
        "return [document.querySelector('#file').value, document.querySelector('#text').value]";
    browser.open(&format!("{base}/editor"));
    browser.run("document.querySelector('#file').focus()");
    for keys in ["\u{e009}a", "My Goal", "\u{e004}", "\u{e009}a", "-- mine"] {
        browser.press(keys);
    }
    let typed = json!(["My Goal", "-- mine"]);
    browser.run("document.querySelector('#download').click()");
    browser.wait_for("history.state && document.body.innerText.includes('invalid file name')");
    assert_eq!(browser.run(draft), typed);

    // Back to the result of the POST, and then to the page before it.
    browser.open(&format!("{base}/goals"));
    let mut left = json!(null);
    for _ in 0..2 {
        browser.run("history.back()");
        browser.wait_for(&format!(
            "document.querySelector('#sql-editor').shadowRoot.textContent.includes('-- mine') \
             && history.state.draftKey !== {left}"
        ));
        assert_eq!(browser.run(draft), typed);
        left = browser.run("return history.state.draftKey");
    }
}

fn assert_focused_page_shows_an_outage(browser: &Browser, up: &mut LocalFleet, base: &str) {
    browser.open(&format!("{base}/"));
    browser.run(
        "const link = document.querySelector('.servers a[href$=\"fs%2D3\"]'); \
         link.focus(); getSelection().selectAllChildren(link);",
    );
    signal(agent_pid(up.process().pid(), "fs-4"), "KILL");
    browser.wait_for("document.querySelector('.causes').innerText.includes('FILESERVER_DOWN')");
    browser.wait_for("document.querySelector('.servers a').text === 'fs-4'");
    let kept = browser.run("return [document.activeElement.text, getSelection().toString()]");
    assert_eq!(kept, json!(["fs-3", "fs-3"]));

    // From the alarm to its cause.
    browser.run("document.querySelector('.causes a[href$=\"fs%2D4\"]').click()");
    browser.wait_for("document.querySelector('h1').innerText.includes('offline')");
}

fn assert_pages_stay_true(browser: &Browser, up: &mut LocalFleet, base: &str) {
    assert_paging_survives_closing_rows(browser, up, base);
    assert_draft_is_kept(browser, base);
    assert_focused_page_shows_an_outage(browser, up, base);
}

fn wait_until_stale(browser: &Browser, reason: &str) {
    browser.run(REFRESH);
    browser.wait_for(&format!(
        "{STALE}.innerText.includes('{reason}') && / \\d+ s old/.test({STALE}.innerText) \
         && document.title.startsWith('Out of date')"
    ));
}

#[test]
#[ignore = "runs with --full"]
fn open_pages_stay_true_or_say_how_old_they_are() {
    let Some(browser) = Browser::start() else { return skip(NO_BROWSER) };
    let mut up = LocalFleet::start(&FLAGS);
    let base = super::url(&up);
    assert_pages_stay_true(&browser, &mut up, &base);
    up.process().kill();
    wait_until_stale(&browser, "cannot be reached");
}

#[test]
#[ignore = "runs with --full"]
fn open_pages_stay_true_on_postgres_and_through_its_outage() {
    let Some(browser) = Browser::start() else { return skip(NO_BROWSER) };
    let directory = tempfile::tempdir().unwrap();
    let Some(mut server) = PostgresServer::start(directory.path(), &[]) else {
        return skip("no PostgreSQL server is installed");
    };
    let mut up = LocalFleet::start(&[&FLAGS[..], &["--database-url", &server.url()]].concat());
    let base = super::url(&up);
    assert_pages_stay_true(&browser, &mut up, &base);

    browser.run("document.querySelector('#reason').value = 'typed'");
    server.stop();
    wait_until_stale(&browser, "database");
    server.launch();
    browser.wait_for(&format!("!{STALE} && !document.title.startsWith('Out of date')"));
    assert_eq!(browser.run("return document.querySelector('#reason').value"), "typed");

    browser.open(&format!("{base}/"));
    server.stop();
    browser.wait_for("document.querySelector('.causes').innerText.includes('DATABASE_DOWN')");
}

#[test]
#[ignore = "runs with --full"]
fn open_pages_stay_true_behind_tls_and_single_sign_on() {
    let Some(browser) = Browser::start() else { return skip(NO_BROWSER) };
    if Command::new("haproxy").arg("-v").output().is_err() {
        return skip("haproxy is not installed");
    }
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let issuer = Issuer::new(dir);
    let entry = Issuer::entry("operator", "ui") + "header = 'x-assertion'\n";
    let grant = "[[operator.grant]]\nclaims = { sub = 'ann' }\nrole = 'operator'\n";
    issuer.configure(&format!("{entry}{grant}"));
    let mut up = LocalFleet::idle(&FLAGS);
    up.environment.push(("TRUED_JWT__ISSUERS_FILE", issuer.issuers_file().display().to_string()));
    up.launch();

    create_certificates(dir, "");
    std::fs::copy(dir.join("server.key"), dir.join("server.pem.key")).unwrap();
    let port = free_port();
    let token = issuer.sign_claims(&Issuer::claims("ann", "ui"));
    let settings = format!(
        "listen ui\n mode http\n timeout client 1m\n timeout server 1m\n timeout connect 5s\n \
         bind 127.0.0.1:{port} ssl crt server.pem\n option forwardfor\n \
         http-request set-header x-assertion {token}\n server up {}\n",
        super::url(&up).trim_start_matches("http://")
    );
    std::fs::write(dir.join("haproxy.cfg"), settings).unwrap();
    let _proxy =
        Process::start(Command::new("haproxy").args(["-f", "haproxy.cfg"]).current_dir(dir));
    wait_until("the proxy listens", secs(20), || {
        std::net::TcpStream::connect(("127.0.0.1", port))
            .map(drop)
            .map_err(|error| error.to_string())
    });

    browser.command("Security.setIgnoreCertificateErrors", &json!({ "ignore": true }));
    assert_pages_stay_true(&browser, &mut up, &format!("https://localhost:{port}"));
    assert!(texts(&browser, ".who").concat().contains("ann"));
    issuer.configure(&format!("{}{grant}", entry.replace("'ui'", "'another'")));
    wait_until_stale(&browser, "session has ended");
}
