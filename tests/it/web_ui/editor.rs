//! Tests the SQL editor with real key events.

use super::{check_page, texts, url};
use serde_json::json;
use trued_testkit::browser::Browser;
use trued_testkit::up::LocalFleet;

const EDITOR: &str = "document.querySelector('#sql-editor').shadowRoot";
const DRAFT: &str = "return document.querySelector('#text').value";

// WebDriver's codes for keys.
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const SELECT_ALL: &str = "\u{e009}a";

/// Types the start of a name, and waits until the editor proposes the name.
fn propose(browser: &Browser, keys: &str, name: &str) {
    browser.press(keys);
    let selected = "'.cm-tooltip:not(.cm-tooltip-autocomplete-disabled) [aria-selected]'";
    browser.wait_for(&format!("{EDITOR}.querySelector({selected})?.textContent === '{name}'"));
    // CodeMirror ignores Enter for 75 ms, and nothing on the page shows when that ends.
    browser.run("return new Promise((resolve) => setTimeout(resolve, 100))");
}

#[test]
#[ignore = "runs with --full"]
fn goal_can_be_written_with_the_keyboard() {
    let Some(browser) = Browser::start() else {
        trued_testkit::skip("chromium and chromedriver are not on PATH");
        return;
    };
    let up = LocalFleet::quiet(&[]);
    let base = url(&up);
    browser.open(&format!("{base}/editor"));
    let listed = up.json(&["sql"]);
    let names = listed["views"].as_array().expect("views").iter().map(|view| &view["name"]);
    assert_eq!(json!(texts(&browser, "[data-view] > summary")), json!(names.collect::<Vec<_>>()));

    browser.run("document.querySelector('[data-view=placements]').open = true");
    browser.run("document.querySelector('#file').focus()");
    for keys in [SELECT_ALL, "typed.sql", TAB] {
        browser.press(keys);
    }
    // Typing over a line break must not violate the content security policy either.
    browser.run(&format!(
        "const tokens = {EDITOR}.querySelectorAll('.cm-line span'); \
         getSelection().setBaseAndExtent(tokens[0].firstChild, 1, tokens[1].firstChild, 1); \
         return new Promise((resolve) => document.onselectionchange = () => resolve())"
    ));
    for keys in ["x", SELECT_ALL, "-- summary: Typed.", ENTER] {
        browser.press(keys);
    }
    propose(&browser, "SELECT repository_id, fileserver_id FROM placem", "placements");
    propose(&browser, &format!("{ENTER} p WHERE p.own"), "owner");
    propose(&browser, &format!("{ENTER} = 'eu' AND :now > last_pu"), "last_pushed_at");
    browser.press(&format!("{ENTER};"));
    let typed = "-- summary: Typed.\nSELECT repository_id, fileserver_id FROM placements p \
                 WHERE p.owner = 'eu' AND :now > last_pushed_at;";
    assert_eq!(browser.run(DRAFT), typed);

    let colours = browser.run(&format!(
        "const tokens = {EDITOR}.querySelectorAll('.cm-line span'); \
         return new Set(Array.from(tokens, (token) => getComputedStyle(token).color)).size"
    ));
    assert_eq!(colours, 4, "comments, keywords, literals and parameters");
    assert_eq!(check_page(&browser, "editor-typed"), Vec::<String>::new());

    browser.press(&format!("{TAB}{ENTER}"));
    browser.wait_for("document.querySelector('h1').innerText === 'Plan for typed.sql'");
    assert_eq!(browser.run(DRAFT), typed);
    browser.run("history.back()");
    browser.wait_for("document.querySelector('h1').innerText === 'Goal editor'");
    browser.wait_for(&format!("{EDITOR}.textContent.includes('summary: Typed.')"));
    assert_eq!(browser.console_messages(), Vec::<String>::new());
    let requested = browser.requested_urls();
    assert!(requested.iter().all(|url| url.starts_with(&base)), "{requested:?}");

    // A forwarded request needs a login, which the form's page then lacks a token for.
    let send =
        |headers| browser.command("Network.setExtraHTTPHeaders", &json!({ "headers": headers }));
    let submit = "document.querySelector('main form button').click()";
    send(json!({ "x-forwarded-for": "192.0.2.1" }));
    browser.run(submit);
    browser.wait_for("document.querySelector('h1').innerText === 'Access denied'");
    send(json!({}));
    browser.run(submit);
    browser.wait_for("document.querySelector('h1').innerText === 'Plan for typed.sql'");

    browser.command("Emulation.setScriptExecutionDisabled", &json!({ "value": true }));
    browser.open(&format!("{base}/editor?goal=racks-differ"));
    browser.run("document.querySelector('#file').focus()");
    for keys in [TAB, SELECT_ALL, "SELEC", TAB, ENTER] {
        browser.press(keys);
    }
    browser.wait_for("document.querySelector('h1').innerText.startsWith('Errors in')");
    assert_eq!(browser.run(DRAFT), "SELEC");
}
