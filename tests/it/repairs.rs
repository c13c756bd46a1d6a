//! Invalid or missing repair files: components restart with the last valid version, and health
//! reports the problem.

use trued_db::{Database, repairs};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[goals]\npoll_interval = \"1s\"\n";

/// Returns the stored definition that a restart would fall back to.
fn stored_definition(url: &str, name: &str) -> Option<String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("build runtime");
    runtime.block_on(async {
        let db = Database::open(url).await.expect("open database");
        let mut texts = repairs::definitions(&db).await.expect("texts");
        db.close().await;
        texts.remove(name)
    })
}

/// Waits until `REPAIR_INVALID` mentions the given text, or until it clears if the text is empty.
fn wait_for_repair_health(fleet: &TestFleet, expected: &str) {
    wait_until(&format!("REPAIR_INVALID matches {expected:?}"), secs(30), || {
        let health = fleet.json(&["status"])["health"].clone();
        let details = health["details"].as_array().expect("details").iter();
        let reported =
            details.filter(|detail| detail["code"] == "REPAIR_INVALID").map(ToString::to_string);
        let reported = reported.collect::<String>();
        let matches =
            if expected.is_empty() { reported.is_empty() } else { reported.contains(expected) };
        if matches { Ok(()) } else { Err(health.to_string()) }
    });
}

#[test]
fn restart_with_invalid_repair_file_uses_previous_version() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 0, SETTINGS);
    let file = directory.path().join("repairs/trim.toml");
    let shipped = std::fs::read_to_string(&file).expect("read repair file");
    let edited = shipped.replace("= 40 ", "= 7 ");
    std::fs::write(&file, &edited).expect("written");
    wait_until("the edit is stored", secs(30), || match stored_definition(&engine.url, "trim") {
        Some(text) if text == edited => Ok(()),
        other => Err(format!("{other:?}")),
    });

    fleet.controller.as_mut().expect("running").kill();
    std::fs::write(&file, "half").expect("written");
    fleet.start_controller();
    fleet.start_worker();
    fleet.workers[0].wait_until_ready(secs(60));
    wait_for_repair_health(&fleet, "trim.toml:1");
    let shown = fleet.run_ok(&["repair", "show", "trim"]);
    assert!(shown.contains("trim.in_flight = 7 ("), "{shown}");

    std::fs::write(&file, &shipped).expect("written");
    wait_for_repair_health(&fleet, "");
    std::fs::remove_file(&file).expect("removed");
    wait_for_repair_health(&fleet, "replicas-not-excess");
}
