//! Checks of the overview in a healthy and in a damaged fleet.

use crate::router::clone_url;
use serde_json::{Value, json};
use trued_testkit::browser::Browser;
use trued_testkit::git::git_client_ok;
use trued_testkit::process::signal;
use trued_testkit::up::{LocalFleet, agent_pid};
use trued_testkit::{secs, wait_until};

/// The repository that the checks use. Its write quorum needs both of its replicas.
const REPOSITORY: &str = "team/app";

/// Returns the cells of each cause, the panels and the charts that fit on the first screen.
const FIRST_SCREEN: &str = "
    const all = (selector) => Array.from(document.querySelectorAll(selector));
    const shown = (selector) => all(selector).filter((element) => {
        const box = element.getBoundingClientRect();
        return box.height > 0 && box.bottom <= innerHeight && box.right <= innerWidth;
    });
    return {
        causes: shown('.causes tbody tr')
            .map((row) => Array.from(row.cells, (cell) => cell.innerText)),
        panels: shown('.panel').map((panel) => panel.innerText.replace(/\\s+/g, ' ')).join(' | '),
        charts: shown('.chart canvas').length,
    };";

/// Reloads the overview at 1280x800 until its first screen satisfies `is_expected`.
fn wait_for_first_screen(browser: &Browser, base: &str, is_expected: impl Fn(&Value) -> bool) {
    let screen = json!({ "width": 1280, "height": 800, "deviceScaleFactor": 1, "mobile": false });
    browser.command("Emulation.setDeviceMetricsOverride", &screen);
    wait_until("the first screen is as expected", secs(90), || {
        browser.open(&format!("{base}/"));
        let shown = browser.run(FIRST_SCREEN);
        if is_expected(&shown) { Ok(()) } else { Err(format!("{shown:#}")) }
    });
}

fn contains(text: &Value, parts: &[&str]) -> bool {
    text.as_str().is_some_and(|text| parts.iter().all(|part| text.contains(part)))
}

/// A fleet in its first minute shows its totals and charts, and the charts survive a refresh.
pub fn assert_new_fleet_is_not_blank(browser: &Browser, up: &LocalFleet, base: &str) {
    up.run_ok(&["repo", "create", REPOSITORY, "--replicas", "2"]);
    git_client_ok(&up.sources(), &["ls-remote", &clone_url(up, REPOSITORY)]);
    wait_for_first_screen(browser, base, |shown| {
        let totals = ["1 of 1 healthy", "Fileservers 4 up", "Capacity", "Peak of", "% within"];
        contains(&shown["panels"], &totals)
            && !contains(&shown["panels"], &["No requests"])
            && shown["charts"] == 4
    });
    browser.run(
        "document.querySelector('.chart').dataset.old = ''; \
         document.dispatchEvent(new Event('visibilitychange'));",
    );
    browser.wait_for("!document.querySelector('[data-old]')");
    assert_eq!(browser.run(FIRST_SCREEN)["charts"], 4);
    assert_eq!(browser.console_messages(), Vec::<String>::new());
    browser.open(&format!("{base}/traffic"));
    browser.wait_for(&format!("document.querySelector('.ranking a').innerText === '{REPOSITORY}'"));
    browser.open(&format!("{base}/fileservers/fs-1?period=day"));
    browser.wait_for("document.querySelectorAll('.chart canvas').length === 6");
    assert_eq!(browser.console_messages(), Vec::<String>::new());
}

/// With a dead fileserver and a read-only repository, the first screen says what is wrong, who is
/// affected and what is being done.
pub fn assert_damage_is_explained(browser: &Browser, up: &mut LocalFleet, base: &str) {
    up.run_ok(&["repo", "create", "team/docs", "--replicas", "4"]);
    let holders: Vec<_> = up.replicas(REPOSITORY).into_iter().map(|row| row.fileserver).collect();
    // Without a destination for a new replica, the repository stays read-only.
    for name in (1..=4).map(|n| format!("fs-{n}")).filter(|name| !holders.contains(name)) {
        up.run_ok(&["fileserver", "quiesce", &name, "--reason", "test"]);
    }
    let victim = holders[0].clone();
    signal(agent_pid(up.process().pid(), &victim), "KILL");
    wait_for_first_screen(browser, base, |shown| {
        let causes = shown["causes"].as_array().expect("expected an array");
        // The last cell starts with the operator's next step if trued does nothing.
        let is_explained = |wrong: &[&str], affected: &str| {
            causes.iter().any(|cells| {
                contains(&cells[0], wrong)
                    && contains(&cells[1], &[affected])
                    && cells[2].as_str().is_some_and(|text| !text.starts_with("Next step"))
            })
        };
        is_explained(&["FILESERVER_DOWN", &victim], "team/docs")
            && is_explained(&["READ_ONLY"], REPOSITORY)
            && contains(&shown["panels"], &["read-only 1", "1 down, 3 up"])
    });
    browser.open(&format!("{base}/fileservers"));
    browser.wait_for(&format!("document.body.innerText.includes('down: {victim}')"));
}
