//! Tests every web UI page in a real browser: narrow and wide, dark and light, with and without
//! JavaScript.
//!
//! Screenshots are saved in `target/pages/`. Skipped if chromium or chromedriver is missing;
//! `script/test --all` installs them when it can.

mod editor;
mod links;
mod live;
mod overview;

use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use trued_testkit::browser::Browser;
use trued_testkit::up::LocalFleet;
use trued_testkit::{is_long, secs, source, wait_until};

/// Script that runs in each page and returns its problems.
const CHECK: &str = include_str!("web_ui/check.js");

/// Source of the route table, used to check that every route is tested.
const ROUTES: &str = include_str!("../../src/operate/api/ui.rs");

/// A repository name that injects an image with a script handler.
const HOSTILE_NAME: &str = "<img src=x onerror=alert(1)>";

/// Error pages and form responses: name, start path, script that submits the form, and expected
/// heading.
const RESULT_PAGES: [(&str, &str, &str, &str); 5] = [
    (
        "problem-form",
        "/policy",
        "for (const id of ['name', 'value', 'reason']) document.getElementById(id).value = '<i>'; \
         document.querySelector('main form button').click();",
        "Invalid request",
    ),
    ("problem", "/goals/nothing", "", "Not found"),
    (
        "confirm",
        "/backlog",
        "document.querySelector('input[value=bump]').checked = true; \
         document.querySelector('#bulk-reason').value = 'x'; \
         document.querySelector('form[action$=bulk] button').click();",
        "Confirm this change",
    ),
    (
        "editor-invalid",
        "/editor",
        "document.querySelector('#text').value = '</textarea><img src=x onerror=alert(1)>'; \
         document.querySelector('#plan').click();",
        "Errors in my-goal.sql",
    ),
    (
        "done",
        "/goals/markup",
        "document.querySelector('#pause-reason').value = 'x'; \
         document.querySelector('form[action$=pause] button').click();",
        "Done",
    ),
];

/// A goal whose output contains script injection, terminal escapes, line breaks and a very long
/// value.
const HOSTILE_GOAL: &str = "\
-- summary: Nothing is <b onclick=alert(1)>bold</b>.
-- repair:  verify
SELECT repository_id, fileserver_id,
       '<img src=x onerror=alert(1)><script>alert(2)</script>' || char(27) || '[31m' || char(10)
         || 'x' AS reason,
       hex(zeroblob(2000)) AS long
  FROM replicas
 WHERE state = 'live'
";

fn url(up: &LocalFleet) -> String {
    let file = std::fs::read_to_string(up.data().join("up.json")).expect("read up.json");
    let up: Value = serde_json::from_str(&file).expect("JSON");
    up["url"].as_str().expect("missing url in up.json").trim_end_matches('/').to_owned()
}

/// Starts a fleet in which a repository's replication factor exceeds the number of fileservers.
fn unhealthy_fleet() -> LocalFleet {
    let up = LocalFleet::quiet(&["--fileservers", "4"]);
    let from = source::small(&up.sources(), "first", 3);
    up.run_ok(&["repo", "import", from.to_str().expect("text")]);
    up.run_ok(&["repo", "create", HOSTILE_NAME]);
    std::fs::write(up.data().join("goals/markup.sql"), HOSTILE_GOAL).expect("written");
    up.run_ok(&["repo", "set", "first", "--replicas", "7"]);
    wait_until("findings are open", secs(90), || {
        let backlog = up.json(&["backlog"]);
        let goals: Vec<_> = backlog["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|item| item["goal"].as_str())
            .collect();
        let all_open = ["markup", "replicas-suffice"].iter().all(|goal| goals.contains(goal));
        if all_open { Ok(()) } else { Err(format!("{goals:?}")) }
    });
    std::fs::write(up.data().join("goals/broken.sql"), HOSTILE_NAME).expect("written");
    crate::goal_edits::wait_for_refusal(&up, |refusal| refusal.contains("broken.sql"));
    up
}

/// Returns the text of each element that matches a CSS selector.
fn texts(browser: &Browser, selector: &str) -> Vec<String> {
    let found = browser.run(&format!(
        "return Array.from(document.querySelectorAll({}), (element) => element.textContent)",
        json!(selector)
    ));
    serde_json::from_value(found).expect("expected an array of strings")
}

/// Plans an edit and an invalid file, and checks that neither is applied. Returns the problems
/// found on the plan's page.
fn check_editor(browser: &Browser, up: &LocalFleet) -> Vec<String> {
    let revisions = || up.json(&["policy", "revisions"])["revisions"].clone();
    let before = revisions();
    let submit = |text: &str, heading: &str| {
        browser.open(&format!("{}/editor?goal=markup", url(up)));
        browser.run(&format!(
            "document.querySelector('#text').value = {}; document.querySelector('#plan').click();",
            json!(text)
        ));
        browser.wait_for(&format!(
            "document.readyState === 'complete' \
             && document.querySelector('h1').innerText === '{heading}'"
        ));
        assert_eq!(browser.run("return document.querySelector('#text').value"), json!(text));
        texts(browser, "main").concat()
    };

    submit(
        "SELECT id AS repository_id, 41 + 1 AS answer FROM repositories\n",
        "Plan for markup.sql",
    );
    assert!(texts(browser, "[aria-labelledby=rows-1] thead th").concat().contains("answer"));
    assert!(texts(browser, "[aria-labelledby=rows-1] tbody td").contains(&"42".to_owned()));

    let planned = submit(&format!("{HOSTILE_GOAL}AND repository_id > 0\n"), "Plan for markup.sql");
    assert!(texts(browser, ".notice.bad").is_empty(), "{planned}");
    assert!(planned.contains("changes markup"), "{planned}");
    assert!(texts(browser, ".effects li").concat().contains("Nothing is deleted."), "{planned}");
    let subjects = texts(browser, "[aria-labelledby=rows-1] tbody th");
    assert!(subjects.iter().any(|subject| subject.starts_with("first on fs-")), "{planned}");
    let mut problems = check_page(browser, "editor-plan");
    let logged = browser.console_messages().into_iter();
    problems.extend(logged.map(|item| format!("editor-plan: console message {item}")));

    let misspelt = HOSTILE_GOAL.replace("FROM replicas", "FROM replicaz");
    let invalid = submit(&misspelt, "Errors in markup.sql");
    assert!(invalid.contains("goals/markup.sql:") && !invalid.contains("Effects"), "{invalid}");
    assert_eq!(revisions(), before);
    problems
}

fn assert_revision_shows_its_diff(browser: &Browser, base: &str) {
    browser.open(&format!("{base}/revisions/2"));
    assert_eq!(texts(browser, "#file-1"), ["goals/markup.sql"]);
    let added: Vec<_> = HOSTILE_GOAL.lines().map(|line| format!("+{line}")).collect();
    assert_eq!(texts(browser, ".diff-added"), added);
}

fn screenshot_dir() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("target").join("pages");
    std::fs::create_dir_all(&target).expect("create directory");
    target
}

/// Whether a path matches a route pattern.
fn matches_route(route: &str, path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    if let Some((before, _)) = route.split_once("{*") {
        return path.len() > before.len() && path.starts_with(before);
    }
    let same = |(ours, theirs): (&str, &str)| ours.starts_with('{') || ours == theirs;
    route.split('/').count() == path.split('/').count()
        && route.split('/').zip(path.split('/')).all(same)
}

/// Checks a page at each width and colour scheme, saves screenshots and returns the problems found.
fn check_page(browser: &Browser, name: &str) -> Vec<String> {
    let mut problems = Vec::new();
    // Cover each width and scheme once, or all combinations with `TRUED_TEST_LONG`.
    let variants = [(1600, false), (360, true), (1600, true), (360, false)];
    for (width, dark) in variants.into_iter().take(if is_long() { 4 } else { 2 }) {
        let variant = format!("{name}-{width}-{}", if dark { "dark" } else { "light" });
        browser.set_viewport(width, dark);
        let found = browser.run(CHECK);
        problems.extend(
            found
                .as_array()
                .expect("expected an array")
                .iter()
                .map(|item| format!("{variant}: {item}")),
        );
        browser.screenshot(&screenshot_dir().join(format!("{variant}.png")));
    }
    problems
}

/// Breaks a page on purpose to verify that the checks detect problems.
fn assert_checks_detect_problems(browser: &Browser, base: &str) {
    browser.open(&format!("{base}/backlog"));
    browser.run(
        "document.querySelector('caption').remove(); \
         document.querySelector('label[for=fileserver]').remove(); \
         console.error('a fault'); new Image().src = 'http://127.0.0.2:9/picture';",
    );
    let found = browser.run(CHECK).to_string();
    assert!(
        found.contains("a table without a caption") && found.contains("a field without a label"),
        "{found}"
    );
    let mut logged = String::new();
    wait_until("the errors are logged", secs(20), || {
        logged += &browser.console_messages().join("\n");
        let both = logged.contains("a fault") && logged.contains("http://127.0.0.2:9/picture");
        if both { Ok(()) } else { Err(logged.clone()) }
    });
    assert!(browser.requested_urls().iter().any(|item| item == "http://127.0.0.2:9/picture"));
}

/// Searches from the layout, then sorts a table across a live refresh.
fn assert_search_and_sorting_work(browser: &Browser, base: &str) {
    browser.open(&format!("{base}/policy"));
    let shown = browser.run("return document.querySelector('main').innerText").to_string();
    assert!(shown.contains("have their default") && !shown.contains("replication.min"), "{shown}");
    browser.run(
        "const box = document.querySelector('[name=q]'); box.value = 'fir'; box.form.submit();",
    );
    browser.wait_for("document.querySelector('main a[href^=\"/repositories/\"]').text === 'first'");

    browser.open(&format!("{base}/fileservers"));
    browser.run(
        "const button = document.querySelector('button.sort'); \
         button.focus(); button.click(); button.click(); \
         document.querySelector('table').dataset.old = ''; \
         document.dispatchEvent(new Event('visibilitychange'));",
    );
    browser.wait_for("!document.querySelector('[data-old]')");
    let state = browser.run(
        "const cells = document.querySelector('tbody').querySelectorAll('th'); \
         return [Array.from(cells, (cell) => cell.innerText), \
         document.activeElement.textContent, document.activeElement.parentElement.ariaSort]",
    );
    assert_eq!(state, json!([["fs-4", "fs-3", "fs-2", "fs-1"], "Name", "descending"]));

    for ascending in [
        ["≥ 900", "1,000", "20,000", ""],
        ["900 B", "1.5 KiB", "20 KiB", "1 GiB"],
        ["900 ms", "59s", "2m05s", "never"],
    ] {
        let script = "const texts = TEXTS; const body = document.querySelector('tbody'); \
             texts.reverse().forEach((text, at) => body.rows[at].cells[1].textContent = text); \
             document.querySelectorAll('button.sort')[0].click(); \
             document.querySelectorAll('button.sort')[1].click(); \
             return Array.from(body.rows, (row) => row.cells[1].textContent);";
        let sorted = browser.run(&script.replace("TEXTS", &json!(ascending).to_string()));
        assert_eq!(sorted, json!(ascending));
    }
}

#[test]
#[ignore = "runs with --full"]
fn every_page_passes_browser_checks() {
    let Some(browser) = Browser::start() else {
        trued_testkit::skip("chromium and chromedriver are not on PATH");
        return;
    };
    let up = unhealthy_fleet();
    let base = url(&up);
    let finding = up.json(&["backlog", "--goal", "markup"])["findings"][0]["id"].to_string();
    let finding_path = format!("/backlog/{finding}");
    let pages = [
        ("overview", "/"),
        ("traffic", "/traffic"),
        ("traffic-day", "/traffic?period=day"),
        ("fileservers-fill", "/fileservers?by=fill"),
        ("fileservers-backlog", "/fileservers?by=backlog"),
        ("fileservers", "/fileservers"),
        ("fileserver", "/fileservers/fs-1"),
        ("goals", "/goals"),
        ("goal", "/goals/replicas-suffice"),
        ("goal-markup", "/goals/markup"),
        ("explain", "/goals/replicas-suffice/explain"),
        ("editor", "/editor"),
        ("editor-markup", "/editor?goal=markup"),
        ("revisions", "/revisions"),
        ("revision", "/revisions/2"),
        ("backlog", "/backlog"),
        ("backlog-empty", "/backlog?state=stuck"),
        ("finding", finding_path.as_str()),
        ("repositories", "/repositories"),
        ("repository", "/repositories/first"),
        ("repository-markup", "/repositories/%3Cimg%20src%3Dx%20onerror%3Dalert(1)%3E"),
        ("search", "/search?q=f"),
        ("policy", "/policy"),
        ("events", "/events"),
        ("audit", "/audit"),
        ("help", "/help"),
        ("runbook", "/help/runbook/GOAL_BROKEN"),
        ("login", "/login"),
    ];
    let routes = ROUTES.lines().filter(|line| line.contains(", get("));
    assert!(routes.clone().count() > 20, "the route table was not parsed");
    for route in routes.filter_map(|line| line.split('"').nth(1)) {
        assert!(
            pages.iter().any(|(_, path)| matches_route(route, path)),
            "{route} is not covered by this test"
        );
    }
    let mut problems = Vec::new();
    for (name, path) in pages {
        browser.open(&format!("{base}{path}"));
        problems.extend(check_page(&browser, name));
        problems.extend(
            browser
                .console_messages()
                .into_iter()
                .map(|item| format!("{name}: console message {item}")),
        );
        let requested = browser.requested_urls();
        assert!(
            requested.contains(&format!("{base}{path}")),
            "{name} was not requested: {requested:?}"
        );
        let external = requested.into_iter().filter(|item| !item.starts_with(&base));
        problems.extend(external.map(|item| format!("{name}: external request to {item}")));
    }
    for (name, path, submit_script, heading) in RESULT_PAGES {
        browser.open(&format!("{base}{path}"));
        browser.run(submit_script);
        browser.wait_for(&format!("document.querySelector('h1').innerText === '{heading}'"));
        problems.extend(check_page(&browser, name));
        // The browser logs the expected status itself.
        let logged = browser
            .console_messages()
            .into_iter()
            .filter(|item| !name.starts_with("problem") || !item.contains("status of 40"));
        problems.extend(logged.map(|item| format!("{name}: console message {item}")));
    }
    problems.extend(check_editor(&browser, &up));
    assert_revision_shows_its_diff(&browser, &base);
    assert_search_and_sorting_work(&browser, &base);
    assert_checks_detect_problems(&browser, &base);
    // Every page must also be readable and usable without JavaScript.
    browser.command("Emulation.setScriptExecutionDisabled", &json!({ "value": true }));
    for (name, path) in pages {
        browser.open(&format!("{base}{path}"));
        for width in [1600, 360] {
            browser.set_viewport(width, false);
            let found = browser.run(CHECK);
            let found = found.as_array().expect("expected an array").iter();
            problems.extend(found.map(|item| format!("{name}-{width} without script: {item}")));
        }
        let text = browser.run("return document.querySelector('main').innerText.trim()");
        if text.as_str().is_none_or(str::is_empty) {
            problems.push(format!("{name}: empty without JavaScript"));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn fleet_can_be_watched_and_operated() {
    let Some(browser) = Browser::start() else {
        trued_testkit::skip("chromium and chromedriver are not on PATH");
        return;
    };
    let mut up = LocalFleet::quiet(&["--no-respawn", "--grace", "1h"]);
    let base = url(&up);
    overview::assert_new_fleet_is_not_blank(&browser, &up, &base);
    browser.command("Emulation.setScriptExecutionDisabled", &json!({ "value": true }));
    assert_goal_can_be_paused_and_resumed(&browser, &up);
    overview::assert_damage_is_explained(&browser, &mut up, &base);
}

fn assert_goal_can_be_paused_and_resumed(browser: &Browser, up: &LocalFleet) {
    let page = format!("{}/goals/replicas-match", url(up));
    browser.open(&page);
    browser.run("document.querySelector('#pause-reason').value = '<b>a rack</b> moves';");
    browser.run("document.querySelector('form[action$=pause] button').click();");
    browser.wait_for("document.querySelector('h1').innerText === 'Done'");
    browser.open(&page);
    let text = browser.run("return document.querySelector('.notice').innerText");
    assert!(text.as_str().is_some_and(|text| text.ends_with(": <b>a rack</b> moves")), "{text}");
    browser.run("document.querySelector('form[action$=end] button').click();");
    browser.wait_for("document.querySelector('h1').innerText === 'Done'");
    assert!(up.json(&["goal", "show", "replicas-match"])["paused"].is_null());
}
