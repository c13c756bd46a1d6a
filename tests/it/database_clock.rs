//! A wrong database clock destroys nothing and stalls nothing, and neither does a wrong date.

use crate::backup_goals::files;
use crate::router::clone_url;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use trued_db::testing::postgres_server;
use trued_runtime::clock;
use trued_testkit::engine::{TestDatabase, set_clock_error};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok, output_text};
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::process::faketime;
use trued_testkit::source::small;
use trued_testkit::up::{LocalFleet, QUIET_SCHEDULE, check_healthy};
use trued_testkit::{secs, skip, wait_until};

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
const FREQUENT_GOALS: [&str; 6] = [
    "backups-current",
    "backups-expire",
    "backups-verified",
    "mirrors-fresh",
    "removals-finish",
    "replicas-match",
];

/// A fleet with backups, and the repository `site`.
struct Fleet {
    up: LocalFleet,
    store: tempfile::TempDir,
    source: PathBuf,
}

impl Fleet {
    fn start(arguments: &[&str], environment: Vec<(&'static str, String)>) -> Self {
        let store = tempfile::tempdir().unwrap();
        let mut up = LocalFleet::idle(&[arguments, &["--schedule", "*/30 * * * * *"]].concat());
        up.environment = environment;
        up.environment.push(("TRUED_BACKUP__URL", store.path().display().to_string()));
        up.launch();
        up.policy().schedule(&FREQUENT_GOALS, 1);
        up.policy().set_goal("backups-current", &["param.delay=1ms"]);
        let source = small(&up.sources(), "site", 2);
        let fleet = Self { up, store, source };
        fleet.import("site");
        fleet
    }

    /// Returns the path of a replica.
    fn import(&self, name: &str) -> PathBuf {
        self.up.run_ok(&["repo", "import", self.source.to_str().unwrap(), "--name", name]);
        self.wait_for(&["repo", "show", name], |shown| shown["backup"]["verified_at"].is_i64());
        self.up.replicas(name).remove(0).path
    }

    fn remove(&self, name: &str) {
        self.up.run_ok(&["repo", "remove", name, "--yes", "--reason", "test"]);
    }

    fn push(&self) {
        git(&self.source, &["commit", "-q", "--allow-empty", "-m", "more"]);
        git_client_ok(&self.source, &["push", &clone_url(&self.up, "site"), "main"]);
    }

    fn manifests(&self) -> usize {
        files(self.store.path(), ".manifest").len()
    }

    #[track_caller]
    fn wait_for(&self, command: &[&str], check: impl Fn(&Value) -> bool) {
        wait_until(&command.join(" "), secs(90), || {
            let shown = self.up.json(command);
            if check(&shown) { Ok(()) } else { Err(format!("{shown:#}\n{}", self.up.logs())) }
        });
    }

    #[track_caller]
    fn wait_for_status(&self, text: &str, is_shown: bool) {
        self.wait_for(&["status"], |status| status.to_string().contains(text) == is_shown);
    }

    fn stop(&mut self) {
        self.up.process().signal("TERM");
        self.up.process().wait_for_exit(secs(60));
    }

    fn set_clock(&mut self, seconds: i64, restarts: bool) {
        if restarts {
            self.stop();
        }
        wait_until("the clock is set", secs(60), || {
            set_clock_error(&self.up.database_url(), seconds)
        });
        if restarts {
            self.up.launch();
        }
    }

    /// Removes one repository before the step and one during it, and restores both afterwards.
    fn survives(&mut self, seconds: i64, restarts: bool) {
        let names = ["before", "during"].map(|when| format!("{when}{seconds}-{restarts}"));
        let replicas = names.each_ref().map(|name| self.import(name));
        self.remove(&names[0]);
        let manifests = self.manifests();

        self.set_clock(seconds, restarts);
        self.wait_for_status(if seconds > 0 { "ahead, so" } else { "behind, so" }, true);
        self.remove(&names[1]);
        self.up.run_ok(&["mirror", "sync", "mirror"]);
        if seconds > 7 * DAY {
            self.wait_for(&["backlog", "--state", "held"], |backlog| {
                backlog.to_string().contains("removals-finish")
            });
        }
        // Healing continues.
        fs::remove_dir_all(self.up.replicas("site").remove(0).path).unwrap();
        self.push();
        wait_until("the replica is rebuilt", secs(90), || {
            check_healthy(&self.up.replicas("site"), &self.source)
        });
        self.wait_for(&["repo", "show", "site"], |shown| shown["backup"]["due"] == false);
        self.wait_for_status("BACKUPS_BEHIND", false);
        self.up.policy().set_goal("backups-current", &["param.delay=1m"]);
        self.push();

        self.set_clock(0, false);
        self.wait_for_status("deletions wait", false);
        self.up.policy().set_goal("backups-current", &["param.delay=1ms"]);
        self.wait_for(&["repo", "show", "site"], |shown| shown["backup"]["due"] == false);
        let since = clock::now().as_millis();
        self.wait_for(&["mirror", "show", "mirror"], |mirror| {
            mirror["due_at"].as_i64().is_some_and(|due| due < since + 1_000 * HOUR / 2)
        });
        self.up.wait_until_goals_met(secs(120));
        assert!(replicas.iter().all(|replica| replica.exists()), "{}", self.up.logs());
        assert!(self.manifests() > manifests);
        for name in &names {
            self.up.run_ok(&["repo", "undelete", name, "--reason", "test"]);
        }
    }
}

fn survives_steps(arguments: &[&str], steps: &[(i64, bool)]) {
    let mut fleet = Fleet::start(arguments, Vec::new());
    let upstream = HttpBackend::start(&fleet.up.sources());
    let name = fleet.source.file_name().unwrap().to_str().unwrap();
    fleet.up.run_ok(&["mirror", "add", "mirror", &format!("{}/{name}", upstream.url)]);
    for &(seconds, restarts) in steps {
        fleet.survives(seconds, restarts);
    }
}

#[test]
#[ignore = "runs with --full"]
fn wrong_database_clock_deletes_nothing_and_stalls_nothing() {
    let database = postgres_server().map(|server| TestDatabase::postgres(&server, "stepped"));
    let arguments = database.iter().flat_map(|database| ["--database-url", &database.url]);
    survives_steps(&arguments.collect::<Vec<_>>(), &[(40 * DAY, false), (-40 * DAY, false)]);
}

#[test]
#[ignore = "runs with --full"]
fn no_step_of_the_database_clock_needs_a_running_controller() {
    let sizes = [HOUR, -HOUR, 8 * DAY, -8 * DAY, 365 * DAY, -365 * DAY];
    let steps = |restarts_first| -> Vec<_> {
        sizes.iter().enumerate().map(|(n, size)| (*size, (n % 4 < 2) == restarts_first)).collect()
    };
    survives_steps(&[], &steps(true));
    if let Some(server) = postgres_server() {
        let database = TestDatabase::postgres(&server, "steps");
        survives_steps(&["--database-url", &database.url], &steps(false));
    }
}

#[test]
fn wrong_date_at_a_start_deletes_nothing_and_needs_nobody() {
    let Some(library) = faketime() else { return skip("libfaketime is not installed") };
    let directory = tempfile::tempdir().unwrap();
    let offset = directory.path().join("offset");
    let set_day = |day: i64| fs::write(&offset, format!("+{}", day * DAY)).unwrap();
    set_day(0);
    let environment = vec![
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", offset.display().to_string()),
        ("FAKETIME_CACHE_DURATION", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    let mut fleet = Fleet::start(&["--fileservers", "3"], environment);
    let replica = fleet.import("removed");
    let id = format!("@{}", replica.file_stem().unwrap().to_str().unwrap());
    fleet.remove("removed");
    wait_until("the store has the removal", secs(60), || {
        let list = fleet.up.json(&["backup", "list", "removed"]);
        if list["points"][0]["removed"] == true { Ok(()) } else { Err(list.to_string()) }
    });
    let manifests = fleet.manifests();

    for day in [40, 0] {
        fleet.stop();
        set_day(day);
        fleet.up.launch();
        fleet.wait_for(&["repo", "show", &id], |shown| {
            let age =
                clock::now().as_secs() + day * DAY - shown["removed_at"].as_i64().unwrap() / 1_000;
            age.abs() < HOUR
        });
        for goal in ["removals-finish", "backups-expire"] {
            wait_until(goal, secs(60), || {
                let output = fleet.up.run(&["goal", "evaluate", goal]);
                if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
            });
        }
        fleet.wait_for_status("deletions wait", false);
        assert!(replica.exists() && fleet.manifests() >= manifests, "{}", fleet.up.logs());
    }
    fleet.up.run_ok(&["repo", "undelete", "removed", "--reason", "test"]);

    // Observed time still ends a retention.
    fleet.remove("removed");
    fleet.up.policy().set_goal("removals-finish", &["param.retention=1s"]);
    wait_until("the retention has ended", secs(90), || {
        if replica.exists() { Err(fleet.up.logs()) } else { Ok(()) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn status_names_a_router_whose_clock_is_wrong() {
    let Some(library) = faketime() else { return skip("libfaketime is not installed") };
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::postgres(&server, "skew");
    let settings = format!("[goals]\nschedule = \"{QUIET_SCHEDULE}\"\n");
    let mut fleet = TestFleet::start(directory.path(), &database.url, 1, &settings);
    let preload = format!("LD_PRELOAD={library}");
    let wrapper = ["env", &preload, "FAKETIME=-7200", "FAKETIME_DONT_FAKE_MONOTONIC=1"];
    fleet.add_router("rt-late", &wrapper);
    wait_until("status names the skew", secs(60), || {
        let status = fleet.run_unchecked(&["status"]);
        let is_named = status.contains("CLOCK_SKEWED") && status.contains("rt-late is 2h");
        if is_named && status.contains("behind") { Ok(()) } else { Err(status) }
    });
}
