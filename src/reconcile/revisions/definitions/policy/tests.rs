//! Tests of parsing and editing the policy, and of its history.

use trued_db::Database;
use trued_db::policy::{fleet_settings, routing_rules};
use trued_db::reconcile::revisions;
use trued_db::scratch::ScratchDatabase;
use trued_goals::SqlEngine;
use trued_goals::value::ParamValue;
use trued_model::rng::Rng;

use super::*;
use crate::overlay::overlay;
use crate::summary::summarize;
use crate::testing::install;
use crate::{builtin_files, read_directory, write_directory};

const REMOVALS: &str = "goals/removals-finish.sql";
const RETENTION: &str = "goals.removals-finish.param.retention";
const TRIM: &str = "repairs/trim.toml";
const MINE: &str = "-- summary: Mine.\n-- param: age = 1d\n--\n\
                    SELECT 'a' AS key WHERE :age > 0;\n";

fn load(files: &DefinitionFiles) -> Definitions {
    Definitions::parse(1, overlay(builtin_files(), files), SqlEngine::Sqlite)
}

fn parse(files: &[(&str, &str)]) -> Definitions {
    load(&files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect())
}

fn set(old: &Definitions, key: &str, value: Option<&str>) -> Result<Definitions, SetError> {
    let files = set_values(old, &[(key.to_owned(), value.map(str::to_owned))].into())?;
    let new = load(&files);
    assert_eq!(new.errors, BTreeMap::new(), "{files:?}");
    Ok(new)
}

fn removals_with(retention: &str) -> String {
    let text = &builtin_files()[REMOVALS];
    crate::testing::with_header(text, "param.retention", Some(retention))
}

#[test]
fn invalid_entry_is_reported_with_its_line() {
    for (entry, expected) in [
        ("goals.replicas-mach.mode = 'observe'", "did you mean \"replicas-match\""),
        ("goals.removals-finish.retention = '1d'", "did you mean \"param.retention\""),
        ("goals.removals-finish.'param.retention' = '1d'", "has no key"),
        ("goals.removals-finish.param.retention = 90", "is not a duration"),
        ("goals.removals-finish.mode = false", "a string or an integer"),
        ("limits.trim.per_rak = 1", "did you mean \"trim.per_rack\""),
        ("limits.fleet.in_flight = 0", "0 is not within 1 to 10000"),
        ("replication.minimum = 4", "from 1 to 3"),
        ("replication.default = 17", "from 1 to 16"),
        ("replication.default = 1", "below replication.minimum 2"),
        ("routing.rules = '/read => /nowhere'", "/nowhere"),
        ("routing.rules = \"#\\u0000\"", "control character"),
        ("[[goals]]", "a string or an integer"),
        ("goal.a = 1", "unknown key"),
        ("[limits", "expected `]`"),
    ] {
        let error = &parse(&[(POLICY_FILE, &format!("# Ours.\n{entry}\n"))]).errors[POLICY_FILE];
        assert!(error.starts_with("policy.toml:2:") && error.contains(expected), "{error}");
    }
}

#[test]
fn value_in_two_homes_is_an_error() {
    let builtin = builtin_files();
    let retention = format!("{RETENTION} = '2s'");
    for (policy, path, text) in [
        (retention.as_str(), REMOVALS, removals_with("90d").as_str()),
        (&retention, REMOVALS, &builtin[REMOVALS]),
        (&retention, "goals/removals-finish.sqlite.sql", &builtin[REMOVALS]),
        ("limits.trim.per_rack = 1", TRIM, &builtin[TRIM]),
        ("goals.mine.mode = 'observe'", "goals/mine.sql", MINE),
    ] {
        let error = &parse(&[(POLICY_FILE, policy), (path, text)]).errors[POLICY_FILE];
        assert!(error.contains("one home") && error.contains(path), "{error}");
    }
}

#[tokio::test]
async fn applied_retention_replaces_one_that_was_set() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let before = crate::testing::set(db, &[(RETENTION, "2s")]).await.current();
    let after = install(db, [(REMOVALS.to_owned(), removals_with("90d"))].into()).await.current();
    let retention = &after.goals["removals-finish"].params["retention"];
    assert_eq!(*retention, ParamValue::parse("90d").unwrap());
    assert!(summarize(&before, &after).ends_with(&format!("sets {RETENTION} from 2s to 90d")));
    scratch.close().await;
}

#[test]
fn entry_that_an_upgrade_invalidates_stops_repairs_instead_of_using_the_default() {
    for (entry, healing) in [
        ("goals.removals-finish = { param.old_name = '90d', mode = 'repair' }", GoalMode::Repair),
        ("goals.removals-finish.mode = 'old-name'", GoalMode::Repair),
        ("goals.old-name.param.retention = '90d'", GoalMode::Repair),
        ("old syntax", GoalMode::Observe),
    ] {
        let text = format!("{entry}\ngoals.racks-differ.mode = 'observe'");
        let definitions = parse(&[(POLICY_FILE, &text)]);
        assert!(definitions.errors.contains_key(POLICY_FILE));
        assert_eq!(definitions.goals["removals-finish"].mode, GoalMode::Observe, "{entry}");
        assert_eq!(definitions.goals["racks-differ"].mode, GoalMode::Observe, "{entry}");
        assert_eq!(definitions.goals["replicas-suffice"].mode, healing, "{entry}");
    }
    let stale = parse(&[(POLICY_FILE, "[goals.old-name]\nmode = 'observe'")]);
    assert!(set(&stale, "goals.old-name.mode", None).unwrap().files.operator.is_empty());
}

#[test]
fn set_keeps_comments_and_unset_restores_the_files() {
    let policy = "# Ours.\n[replication]\n# Why.\ndefault = 4  # For now.\n";
    let before = parse(&[(POLICY_FILE, policy), ("goals/mine.sql", MINE)]);
    let raised = set(&before, DEFAULT_FACTOR, Some("5")).unwrap();
    assert_eq!(raised.files.operator[POLICY_FILE], policy.replace('4', "5"));
    for (key, value) in [(RETENTION, "9d"), ("goals.racks-differ.mode", "observe")] {
        let after = set(&before, key, Some(value)).unwrap();
        assert_eq!(set(&after, key, None).unwrap().files, before.files);
    }
    for (key, value) in [
        ("goals.racks-differ.schedule", Some("0 0 3 * * *\n")),
        ("goals.racks-differ.repair", Some("trim")),
        ("goals.mine.mode", Some("observe")),
        ("goals.mine.summary", None),
        ("goals.mine.param.age", None),
        ("goals.mine.mode", None),
        ("replication", None),
        (RETENTION, Some("")),
    ] {
        assert!(set(&before, key, value).is_err(), "{key}");
    }
}

const CHOICES: [(&str, [&str; 2]); 13] = [
    (RETENTION, ["2s", "60d"]),
    ("goals.removals-finish.mode", ["observe", "repair"]),
    ("goals.racks-differ.window", ["01:00-05:00 UTC", "none"]),
    ("goals.racks-differ.breaker", ["5", "5, 1%"]),
    ("goals.replicas-scrubbed.mode", ["observe", "repair"]),
    ("goals.replicas-scrubbed.schedule", ["0 0 3 * * *", "0 * * * * *"]),
    ("goals.replicas-scrubbed.param.age", ["0", "3d"]),
    ("limits.trim.in_flight", ["7", "40"]),
    ("limits.trim.bytes_per_second", ["0", "1000000"]),
    ("limits.fleet.in_flight", ["1", "9"]),
    (DEFAULT_FACTOR, ["3", "5"]),
    (MINIMUM_FACTOR, ["1", "3"]),
    (ROUTING_RULES, ["", "# \"\"\" ' \\\r\n/read => /rack/r1\n"]),
];

/// Checks that a fleet has the expected values, including the copies that queries and routers read.
async fn assert_in_force(db: &Database, expected: &Definitions) {
    let found = crate::ActiveDefinitions::load(db).await.unwrap().current();
    assert_eq!(effective_values(&found), effective_values(expected));
    assert_eq!(found.goals, expected.goals);
    assert_eq!(found.repairs.by_name, expected.repairs.by_name);
    let default = fleet_settings::default_replication_factor(db).await.unwrap();
    let minimum = fleet_settings::min_replication_factor(db).await.unwrap();
    assert_eq!(ReplicationPolicy { default, minimum }, expected.policy.replication);
    assert_eq!(routing_rules::current(db).await.unwrap(), expected.policy.routing);
}

/// Sets or unsets a random value, and checks that no other value changes.
fn set_any(old: &Definitions, pick: impl Fn(usize) -> usize) -> Option<Definitions> {
    let (key, values) = CHOICES[pick(CHOICES.len())];
    let value = values.get(pick(3)).copied();
    let mut before = effective_values(old);
    before.remove(key)?;
    if !old.own_files(key).is_empty() {
        assert!(set(old, key, value).unwrap_err().to_string().contains("edit that file"));
        return None;
    }
    let new = match value {
        Some(_) => set(old, key, value).unwrap(),
        None => set(old, key, None).ok()?,
    };
    let after = effective_values(&new);
    assert!(value.is_none_or(|value| after[key].value == value), "{key}");
    assert!(before.iter().all(|(other, old)| after[other].value == old.value), "{key}");
    Some(new)
}

#[tokio::test]
#[ignore = "slow"]
async fn export_and_rollback_reproduce_the_values_of_a_history() {
    check_histories(0..1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn export_and_rollback_reproduce_the_values_of_many_histories() {
    check_histories(1..6).await;
}

async fn check_histories(seeds: std::ops::Range<u64>) {
    let trim = builtin_files()[TRIM].replace("300", "200");
    let inline = "goals = { racks-differ = { breaker = 9 } }\nlimits.trim.in_flight = 3\n";
    let directories = [
        parse(&[]),
        parse(&[("goals/mine.sql", MINE), (POLICY_FILE, inline)]),
        parse(&[("goals/mine.sql", MINE), (REMOVALS, &removals_with("90d")), (TRIM, &trim)]),
    ];
    for seed in seeds {
        let rng = Rng::new(seed);
        let pick = |count: usize| usize::try_from(rng.next() % count as u64).unwrap();
        let fleet = ScratchDatabase::sqlite().await.unwrap();
        let db = fleet.database();
        let mut history: Vec<Definitions> = Vec::new();
        let mut files = DefinitionFiles::new();
        while history.len() < 20 {
            let expected;
            match (history.last(), pick(6)) {
                (None, _) | (_, 0) => {
                    expected = directories[pick(directories.len())].clone();
                    files.clone_from(&expected.files.operator);
                }
                (_, 1) => {
                    let index = pick(history.len());
                    let number = i64::try_from(index + 1).unwrap();
                    expected = history[index].clone();
                    files = revisions::files(db, number).await.unwrap().operator;
                }
                (Some(current), _) => {
                    let Some(new) = set_any(current, pick) else { continue };
                    expected = new;
                    files.clone_from(&expected.files.operator);
                }
            }
            install(db, files.clone()).await;
            assert_in_force(db, &expected).await;
            history.push(expected);
        }

        let export = tempfile::tempdir().unwrap();
        write_directory(export.path(), &revisions::files(db, 20).await.unwrap().operator).unwrap();
        let other = ScratchDatabase::sqlite().await.unwrap();
        install(other.database(), read_directory(export.path()).unwrap()).await;
        assert_in_force(other.database(), history.last().unwrap()).await;
        other.close().await;
        fleet.close().await;
    }
}
