//! Opens the databases, disks and backups that earlier releases wrote, and compares the result with
//! what those releases reported. `script/release-fixture` stores both.

use crate::lfs_move::{count_copies, count_objects};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use trued_db::testing::postgres_server;
use trued_testkit::engine::{TestDatabase, psql};
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds, output_text};
use trued_testkit::goals::run_confirmed;
use trued_testkit::http::serve_http;
use trued_testkit::process::{expect_success, run_on_database};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, skip, wait_until, wait_until_with_diagnostics};

/// The repository that the fixtures have removed.
const REMOVED: &str = "team/gone";

/// Tables whose rows a migration may convert, but not delete. It keeps all other rows as they are.
const CONVERTED_TABLES: [&str; 4] =
    ["exceptions", "fleet_settings", "goals_role", "webhook_events"];

macro_rules! releases {
    ($($module:ident: $version:literal),+) => {
        $(mod $module {
            const RELEASE: super::Release = super::Release($version);

            #[test]
            fn data_directory_opens_whole() {
                super::open_data_directory(RELEASE);
            }

            #[test]
            fn backups_restore_a_fleet_with_its_policy() {
                super::restore_backups(RELEASE);
            }

            #[test]
            fn postgres_dump_migrates_and_keeps_its_rows() {
                super::migrate_dump(RELEASE);
            }

            #[test]
            #[ignore = "runs with --full"]
            fn postgres_fleet_opens_whole() {
                super::open_postgres_fleet(RELEASE);
            }

            #[test]
            #[ignore = "runs with --full"]
            fn disks_rebuild_the_database_with_its_policy() {
                super::rebuild_from_disks(RELEASE);
            }
        })+

        #[test]
        fn every_fixture_is_tested() {
            let entries = fs::read_dir(fixtures()).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            assert_eq!(names.collect::<BTreeSet<_>>(), BTreeSet::from([$($version.to_owned()),+]));
        }
    };
}

releases!(v0_1_0: "0.1.0", v0_2_0: "0.2.0", v0_3_0: "0.3.0");

fn open_data_directory(release: Release) {
    let mut up = idle_fleet(&[]);
    release.unpack("sqlite", up.directory.path());
    assert_opens_whole(&mut up, &release.report("sqlite"));
}

fn open_postgres_fleet(release: Release) {
    let Some(database) = release.load_dump("fleet") else { return };
    let mut up = idle_fleet(&["--database-url", &database.url]);
    release.unpack("postgres", up.directory.path());
    assert_opens_whole(&mut up, &release.report("postgres"));
}

fn restore_backups(release: Release) {
    let old = tempfile::tempdir().unwrap();
    release.unpack("sqlite", old.path());
    release.unpack("backups", old.path());
    let mut up = idle_fleet(&[]);
    fs::create_dir(up.data()).unwrap();
    fs::copy(old.path().join("data/recovery.key"), up.data().join("recovery.key")).unwrap();
    up.launch();

    let store = old.path().join("backups");
    up.run_ok(&["backup", "restore", "--all", "--from", store.to_str().unwrap()]);
    assert_recovered(&up, &release.report("sqlite"));
}

fn rebuild_from_disks(release: Release) {
    let mut up = idle_fleet(&[]);
    release.unpack("sqlite", up.directory.path());
    fs::remove_file(up.data().join("trued.db")).unwrap();
    up.launch();
    assert_recovered(&up, &release.report("sqlite"));
}

fn migrate_dump(release: Release) {
    let Some(database) = release.load_dump("dump") else { return };
    let query = |statement: &str| psql(&database.url, statement).trim_end().to_owned();
    // `goal_states` has only the results of evaluations, which new built-in goals replace.
    let tables = query(
        "SELECT tablename
           FROM pg_tables
          WHERE schemaname = 'public' AND tablename <> 'goal_states'",
    );
    let copy = |table: &str| format!("CREATE TABLE old.{table} AS TABLE public.{table}");
    let copies: Vec<_> = tables.lines().map(copy).collect();
    query(&format!("CREATE SCHEMA old; {}", copies.join("; ")));
    let report = release.report("postgres");
    let repositories = report["repositories"].as_object().unwrap().len();
    assert_eq!(query("SELECT count(*) FROM old.repositories"), repositories.to_string());

    run_on_database(&database.url, &["migrate"]);
    run_on_database(&database.url, &["migrate", "--check"]);

    let select_lost = |table: &str| {
        let is_kept = if CONVERTED_TABLES.contains(&table) {
            "to_jsonb(n) -> 'id' IS NOT DISTINCT FROM to_jsonb(o) -> 'id'"
        } else {
            "to_jsonb(n) @> to_jsonb(o)"
        };
        format!(
            "SELECT '{table}', to_jsonb(o)
               FROM old.{table} o
              WHERE NOT EXISTS (SELECT FROM public.{table} n WHERE {is_kept})"
        )
    };
    let lost: Vec<_> = tables.lines().map(select_lost).collect();
    assert_eq!(query(&lost.join(" UNION ALL ")), "", "these rows were changed or deleted");
    // 0.2.0 stored health events under another kind.
    let misfiled = "SELECT payload FROM webhook_events WHERE event <> payload::jsonb ->> 'event'";
    assert_eq!(query(misfiled), "");
}

/// Starts a fleet whose database is intact, and checks everything that it held.
fn assert_opens_whole(up: &mut LocalFleet, report: &Value) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let events = runtime.block_on(receive_events(up));
    up.launch();

    for _ in 0..report["undelivered_pushes"].as_u64().unwrap() {
        let event = events.recv_timeout(secs(90)).expect("a stored event is delivered");
        assert!(report["repositories"].get(text(&event["repository"])).is_some(), "{event}");
    }

    let token_file = up.directory.path().join("viewer.token");
    fs::write(&token_file, text(&report["api_token"])).unwrap();
    let status = up.json(&["status", "--token-file", token_file.to_str().unwrap()]);
    assert_muted(&status, report);

    let (current, earlier) = report["revisions"].as_array().unwrap().split_last().unwrap();
    wait_until("every goal can be evaluated", secs(60), || {
        let evaluated = up.json(&["goal", "evaluate"]);
        let goals = evaluated["goals"].as_array().unwrap();
        let has_unknown = goals.iter().any(|goal| goal["state"] == "unknown");
        if has_unknown { Err(format!("{evaluated:#}")) } else { Ok(()) }
    });
    assert_in_force(up, current);
    for revision in earlier.iter().rev() {
        let number = revision["number"].to_string();
        let rollback = ["policy", "rollback", &number, "--yes", "--reason", "test"];
        run_confirmed(&rollback, |arguments| {
            assert!(!arguments.contains(&"fixture"), "a converted goal fails a built-in fixture");
            up.run(arguments)
        });
        assert_in_force(up, revision);
    }

    let token = text(&report["git_token"]);
    up.run_ok(&["repo", "undelete", REMOVED, "--reason", "test"]);
    for name in report["repositories"].as_object().unwrap().keys() {
        assert_serves(up, report, name, token);
    }
    assert_accepts_pushes(up, report, token);
    assert_leaves_its_lfs_store(up, report, token);
}

/// Checks that the fleet moves the objects in `objects/` by itself, and then does without it.
fn assert_leaves_its_lfs_store(up: &mut LocalFleet, report: &Value, token: &str) {
    up.run_ok(&["lfs", "store", "--wait", "--timeout", "1m"]);
    for name in ["team/site", REMOVED] {
        wait_for_lfs_copies(up, name);
    }
    let store = up.data().join("objects");
    assert_eq!(count_objects(&store), 0);

    up.process().signal("TERM");
    assert_eq!(up.process().wait_for_exit(secs(60)), Some(0));
    up.launch();
    assert!(!store.exists());
    assert_serves_lfs(up, report, REMOVED, token);
}

fn wait_for_lfs_copies(up: &LocalFleet, name: &str) {
    let has_copies = || {
        let copies: Vec<_> = up.replicas(name).iter().map(count_copies).collect();
        if copies.iter().all(|count| *count == 1) { Ok(()) } else { Err(format!("{copies:?}")) }
    };
    let what = format!("the replicas of {name} have its LFS object");
    wait_until_with_diagnostics(&what, secs(60), has_copies, || up.logs());
}

/// Checks a fleet that has lost its database, and with it the tokens and the earlier revisions.
fn assert_recovered(up: &LocalFleet, report: &Value) {
    assert_in_force(up, report["revisions"].as_array().unwrap().last().unwrap());
    assert_muted(&up.json(&["status"]), report);
    let created = up.json(&["token", "create", "ann", "--kind", "git", "--write", "**"]);
    let token = text(&created["token"]);
    for name in report["repositories"].as_object().unwrap().keys() {
        if name == REMOVED {
            assert!(!up.run(&["repo", "show", name]).status.success(), "{name} is back");
        } else {
            assert_serves(up, report, name, token);
        }
    }
    assert_accepts_pushes(up, report, token);
    wait_for_lfs_copies(up, "team/site");
}

fn assert_muted(status: &Value, report: &Value) {
    let mute = &status["health"]["muted"][0];
    // 0.1.0 muted DRAIN_STALLED, which is now part of this code.
    assert_eq!(mute["code"], "BACKLOG_STALLED", "{status:#}");
    assert_eq!(mute["until"], report["mute"]["until"]);
    assert_eq!(mute["reason"], report["mute"]["reason"]);
}

/// Checks that a revision's goals are valid, and find what they found in the release.
fn assert_in_force(up: &LocalFleet, revision: &Value) {
    let policy = up.json(&["policy", "show"]);
    for (key, value) in revision["values"].as_object().unwrap() {
        assert_eq!(&policy["values"][key]["value"], value, "{key} in {policy:#}");
    }
    for (goal, findings) in revision["findings"].as_object().unwrap() {
        // The use of the disks arrives with the next heartbeats.
        wait_until(&format!("{goal} has {findings} findings"), secs(30), || {
            let evaluation = up.json(&["goal", "evaluate", "--dry-run", goal]);
            if evaluation["total"] == *findings { Ok(()) } else { Err(format!("{evaluation:#}")) }
        });
    }
    wait_until("no goal is broken", secs(30), || {
        let health = &up.json(&["status"])["health"];
        let is_broken = health["codes"].as_array().unwrap().contains(&json!("GOAL_BROKEN"));
        if is_broken { Err(format!("{health:#}")) } else { Ok(()) }
    });
}

fn assert_serves(up: &LocalFleet, report: &Value, name: &str, token: &str) {
    let expected = &report["repositories"][name];
    let shown = up.json(&["repo", "show", name]);
    for (field, value) in expected["shown"].as_object().unwrap() {
        assert_eq!(&shown[field], value, "{field} of {name}");
    }

    let url = authenticated(&shown, token);
    let lists_refs = || {
        let listed = output_text(&git_client(&up.sources(), &["ls-remote", "--symref", &url]));
        if listed.trim_end() == text(&expected["refs"]) { Ok(()) } else { Err(listed) }
    };
    // A router learns of an undelete or a new token a moment after the command returns.
    wait_until_with_diagnostics(&format!("{name} has its refs"), secs(30), lists_refs, || {
        up.logs()
    });
    git_client_ok(&up.sources(), &["clone", "--quiet", &url, name]);
}

/// Uses the clone that [`assert_serves`] left.
fn assert_accepts_pushes(up: &LocalFleet, report: &Value, token: &str) {
    let clone = up.sources().join("team/site");
    let url = authenticated(&up.json(&["repo", "show", "team/site"]), token);
    git(&clone, &["commit", "--quiet", "--allow-empty", "--message", "After the upgrade"]);
    git_client_ok(&clone, &["push", &url, "main"]);
    let forced = git_client(&clone, &["push", &url, "+main~:main"]);
    assert!(
        output_text(&forced).contains("rule main forbids force pushes"),
        "{}",
        output_text(&forced)
    );
    assert_serves_lfs(up, report, "team/site", token);
}

/// Uses the clone that [`assert_serves`] left, which must not have pulled the object yet.
fn assert_serves_lfs(up: &LocalFleet, report: &Value, name: &str, token: &str) {
    let clone = up.sources().join(name);
    if !git_succeeds(&clone, &["lfs", "version"]) {
        return skip("git-lfs is not installed");
    }
    let url = authenticated(&up.json(&["repo", "show", name]), token);
    git(&clone, &["remote", "set-url", "origin", &url]);
    git(&clone, &["lfs", "install", "--local"]);
    git(&clone, &["lfs", "pull"]);
    assert_eq!(fs::read_to_string(clone.join("large.bin")).unwrap(), text(&report["large_file"]));
}

fn idle_fleet(arguments: &[&str]) -> LocalFleet {
    // Evaluating every goal frequently would dominate the CPU time.
    let shape = ["--fileservers", "3", "--capacity", "1GiB", "--schedule", "0 0 0 1 1 *"];
    let mut up = LocalFleet::idle(&[&shape[..], arguments].concat());
    up.needs_credentials = true;
    up
}

/// Gives an idle fleet a receiver for the fixtures' webhook, and returns the events of pushes.
async fn receive_events(up: &mut LocalFleet) -> mpsc::Receiver<Value> {
    let (sender, events) = mpsc::channel();
    let receive = move |body: String| {
        let event: Value = serde_json::from_str(&body).unwrap();
        if event["event"] == "push" {
            let _ = sender.send(event);
        }
        std::future::ready(())
    };
    let address = serve_http(axum::Router::new().route("/", axum::routing::post(receive))).await;
    let key = up.directory.path().join("webhook.key");
    fs::write(&key, "the key of a webhook that accepts every event").unwrap();
    up.environment.extend([
        ("TRUED_WEBHOOKS__CI__URL", format!("http://{address}/")),
        ("TRUED_WEBHOOKS__CI__SECRET_FILE", key.display().to_string()),
        ("TRUED_WEBHOOKS__CI__EVENTS", "push".to_owned()),
    ]);
    events
}

/// Returns the clone URL in the output of `repo show`, with a Git token.
fn authenticated(shown: &Value, token: &str) -> String {
    text(&shown["clone_url"]).replace("http://", &format!("http://ann:{token}@"))
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpora/releases")
}

/// The version of a release that has a fixture.
#[derive(Clone, Copy)]
struct Release(&'static str);

impl Release {
    fn file(self, name: &str) -> PathBuf {
        fixtures().join(self.0).join(name)
    }

    /// Returns what the release reported of its fleet on an engine.
    fn report(self, engine: &str) -> Value {
        serde_json::from_slice(&fs::read(self.file(&format!("{engine}.json"))).unwrap()).unwrap()
    }

    fn unpack(self, archive: &str, directory: &Path) {
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "-xzf"]).arg(self.file(&format!("{archive}.tar.gz")));
        assert!(tar.current_dir(directory).status().expect("run tar").success());
    }

    /// Loads the dump into a new database, if there is a server.
    fn load_dump(self, purpose: &str) -> Option<TestDatabase> {
        let name = format!("release_{purpose}_{}", self.0.replace('.', "_"));
        let database = TestDatabase::postgres(&postgres_server()?, &name);
        let load = r#"gzip -dc "$0" | psql -Xq -v ON_ERROR_STOP=1 --single-transaction -d "$1""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", load]).arg(self.file("postgres.sql.gz")).arg(&database.url);
        expect_success(&[load], shell.output().expect("run sh"), String::new);
        Some(database)
    }
}
