//! Tests of parsing goal files, and of the position and wording of each error.

use std::path::Path;

use proptest::prelude::*;

use super::*;
use crate::SqlEngine;
use crate::overrides::apply_override;

const VALID: &str = "-- kind:       plain
-- summary:    Every replica was compared.
-- requires:   zones
-- repair:     verify
-- schedule:   0 */5 * * * *
-- timeout:    45s
-- budget:     1,000
-- mode:       observe
-- triggers:   push-burst
-- breaker:    50 10%
-- window:     01:00-05:00 UTC
-- batch:      9 order by repository_id
-- param:      age = 7d
-- param:      share = 20%
-- severity:   high
-- class:      last-replicas
--
-- Prose: with a colon, and goals: too.
SELECT repository_id, fileserver_id FROM replicas WHERE verified_at < :now - :age
";

fn parse(text: &str) -> Result<Goal, String> {
    parse_named("goals/replicas-verified.sql", text)
}

fn parse_named(path: &str, text: &str) -> Result<Goal, String> {
    Goal::parse(Path::new(path), text, SqlEngine::Sqlite).map_err(|error| error.to_string())
}

fn error(from: &str, to: &str) -> String {
    assert!(VALID.contains(from), "{from}");
    parse(&VALID.replacen(from, to, 1)).unwrap_err()
}

#[test]
fn parses_every_key() {
    let goal = parse(VALID).unwrap();
    assert_eq!(goal.name, "replicas-verified");
    assert_eq!(goal.summary, "Every replica was compared.");
    assert_eq!(goal.subject, SubjectKind::Replica);
    assert_eq!(goal.repair.as_deref(), Some("verify"));
    assert!(goal.schedule.is_some());
    assert_eq!(goal.timeout, Duration::from_secs(45));
    assert_eq!(goal.requires, Some("zones"));
    assert_eq!(goal.mode, GoalMode::Observe);
    assert_eq!(goal.severity, Severity::High);
    assert_eq!(goal.circuit_breaker, BreakerSetting::Above { count: Some(50), share: Some(0.1) });
    assert_eq!(goal.params["age"], ParamValue::Integer(604_800_000));
    assert_eq!(goal.params["share"], ParamValue::Fraction(0.2));
    assert!(goal.last_replicas);
    assert_eq!(goal.query.names, ["now", "age"]);
    assert!(goal.sql.starts_with("-- Prose"));
}

#[test]
fn applies_documented_defaults() {
    let text = "SELECT 'x' AS key;";
    let goal = parse_named("a.sql", text).unwrap();
    assert_eq!(goal.repair, None);
    assert_eq!(goal.schedule, None);
    assert_eq!(goal.timeout, Duration::from_mins(10));
    assert_eq!(goal.max_rows, 500_000);
    assert_eq!(goal.mode, GoalMode::Repair);
    assert_eq!(goal.circuit_breaker, BreakerSetting::Never);
    assert_eq!(goal.severity, Severity::Normal);
    assert!(!goal.candidates_only);
    assert!(!goal.last_replicas);
    let repaired = format!("-- repair: verify\n{text}");
    assert_eq!(parse_named("a.sql", &repaired).unwrap().circuit_breaker, BreakerSetting::DEFAULT);
}

/// Test cases: the text to replace in a valid file, its replacement and the expected error.
const MISTAKES: &[(&str, &str, &str)] = &[
    ("-- timeout:", "-- timout:", ":6:4: unknown key \"timout\"; did you mean \"timeout\"?"),
    (
        "-- summary:",
        "-- description:",
        ":2:4: unknown key \"description\"; did you mean \"summary\"?",
    ),
    ("-- schedule:", "-- cron:", ":5:4: unknown key \"cron\"; did you mean \"schedule\"?"),
    (
        "-- param:      age = 7d",
        "-- age: 7d",
        "\"age\"; a parameter is written `-- param: age = 7d` (keys",
    ),
    ("45s", "45", ":6:16: key timeout: \"45\" is not a duration such as 500ms"),
    ("45s", "0s", "above 0"),
    (
        "observe",
        "observ",
        ":8:16: key mode: \"observ\" is not one of repair, observe; did you mean \"observe\"?",
    ),
    ("0 */5 * * * *", "0 0 3 * * 1", "; weekdays must be names, SUN to SAT"),
    ("0 */5 * * * *", "*/5 * * * *", "; the fields are second (0-59), minute"),
    ("-- severity:   high", "-- mode: repair", "duplicate key mode"),
    ("-- timeout:    45s", "-- timeout 45s", ":6:4: a header line is `-- key: value`"),
    (
        "--\n-- Prose",
        "--\n-- budget: 5\n-- Prose",
        "key budget appears after the end of the header",
    ),
    (
        "--\n-- Prose",
        "--\n-- budget: 5\n-- Prose",
        "; the header ends at the empty `--` on line 17",
    ),
    ("-- mode:", "\n-- mode:", "; the header ends at empty line 8: remove that line"),
    ("-- kind: ", "kind: ", ":1:1: this line is missing `--`: write `-- kind:"),
    ("-- kind: ", "# kind: ", ":1:1: comments begin with `--`, not #: write `-- kind: "),
    ("-- mode:  ", "# mode:  ", ":8:1: comments begin with `--`, not #: write `-- mode: "),
    ("-- mode:  ", "mode:  ", ":8:1: this line is missing `--`: write `-- mode:"),
    (
        "WHERE verified_at < :now - :age\n",
        "\n-- severity: hihg\n",
        "key severity appears after the end of the header",
    ),
    ("0 */5 * * * *", "0 15 25 * * *", "hour (0-23)"),
    ("50 10%", "lots", "is not a count, a percentage such as 20%, both, or none"),
    ("-- kind: ", "/* mode: observe */\n-- kind: ", ":1:1: key mode would be ignored in /* */"),
    ("-- Prose", "/*\n * budget: 5\n */\n-- Prose", "in /* */: write `-- budget: 5`"),
    ("-- kind: ", "-- A title\n-- mode observe\n-- kind: ", ":2:4: a header line is"),
    ("-- kind: ", "-- A title\n-- knid: ", ":2:4: unknown key \"knid\""),
    (
        "-- kind: ",
        "Every replica\n-- kind: ",
        ":2:4: key kind would be ignored: header lines begin with `--`",
    ),
    (
        "-- param:      age",
        "- param:      age",
        ":13:3: this line is missing `--`: write `-- param:      age = 7d`",
    ),
    (
        "-- mode:  ",
        "lint: ignore x y\n-- mode:  ",
        ":8:1: this line is missing `--`: write `-- lint: ignore x y`",
    ),
    ("zones", "zone", "did you mean \"zones\"?"),
];

#[test]
fn errors_include_position_and_allowed_values() {
    for (from, to, expected) in MISTAKES {
        let error = error(from, to);
        assert!(
            error.starts_with("goals/replicas-verified.sql:") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn rejects_malformed_parameters() {
    for (from, to, expected) in [
        (
            "age = 7d",
            "age = 7d # a week",
            ":13:16: param age: \"7d # a week\" is not a valid value",
        ),
        (
            "age = 7d",
            "age = 7d, least = 2",
            ":13:16: param age: \"7d, least = 2\" is not a valid value",
        ),
        ("age = 7d", "age = 7 days", ":13:16: param age: \"7 days\" is not a valid value"),
        ("age = 7d", "age: 7d", ":13:16: key param: \"age: 7d\" is not name = value"),
        ("age = 7d", "age : 7d", ":13:16: key param: \"age : 7d\" is not name = value"),
        ("age = 7d", "age 7d", ":13:16: key param: \"age 7d\" is not name = value"),
        ("age = 7d", ":age = 7d", ":13:16: key param: \":age = 7d\" is not name = value"),
        ("age = 7d", "Max-Age = 7d", ":13:16: key param: \"Max-Age = 7d\" is not name = value"),
        ("age = 7d", "now = 7d", "param now: this name is already in use"),
    ] {
        let error = error(from, to);
        assert!(
            error.starts_with("goals/replicas-verified.sql:") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn short_enums_suggest_only_for_typos() {
    let report = error("observe", "report");
    assert!(report.ends_with("\"report\" is not one of repair, observe (F0000)"), "{report}");
}

#[test]
fn rejects_truncated_file() {
    let whole = VALID.len();
    for cut in 0..whole {
        let error = parse(&VALID[..cut]).expect_err("a truncated file should be rejected");
        assert!(VALID[..cut].ends_with('\n') || error.contains(" (42"), "cut at {cut}: {error}");
    }
}

#[test]
fn accepts_a_title_above_the_header() {
    for title in ["\n", "-- Our rule\n", "-- ====\n-- Owner: SRE\n--\n\n", "/* Our\n rule */\n"] {
        let goal = parse(&format!("{title}{VALID}")).unwrap();
        assert_eq!((goal.mode, goal.sql), (GoalMode::Observe, parse(VALID).unwrap().sql));
    }
    assert_eq!(name_of(Path::new("my_goal.sql")).unwrap(), "my_goal");
}

#[test]
fn accepts_bom_and_crlf() {
    let windows = format!("\u{feff}{}", VALID.replace('\n', "\r\n"));
    assert_eq!(parse(&windows).unwrap().params, parse(VALID).unwrap().params);
}

#[test]
fn file_name_gives_goal_and_engine() {
    assert_eq!(stem(Path::new("goals/a-b.sql")), Some(("a-b", None)));
    assert_eq!(stem(Path::new("a.postgres.sql")), Some(("a", Some(SqlEngine::Postgres))));
    assert_eq!(stem(Path::new("a.sqlite.sql")), Some(("a", Some(SqlEngine::Sqlite))));
    assert_eq!(stem(Path::new("a.txt")), None);
}

#[test]
fn breaker_uses_larger_of_count_and_share() {
    let limit =
        |population| BreakerSetting::DEFAULT.limit().map(|bound| bound.max_findings(population));
    assert_eq!(limit(10), Some(100));
    assert_eq!(limit(10_000), Some(2_000));
    assert_eq!(BreakerSetting::Never.limit(), None);
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in "\\PC*") {
        let _ = parse(&text);
    }

    #[test]
    fn mutated_file_never_panics(at in 0..VALID.len(), more in ".{0,12}", cut in 0_usize..20) {
        let end = (at + cut).min(VALID.len());
        if VALID.is_char_boundary(at) && VALID.is_char_boundary(end) {
            let _ = parse(&format!("{}{more}{}", &VALID[..at], &VALID[end..]));
        }
    }

    #[test]
    fn arbitrary_header_line_never_panics(key in "[a-z-]{0,10}", value in ".{0,30}") {
        let _ = parse(&format!("-- {key}: {value}\n{VALID}"));
    }
}

#[test]
fn summary_shows_effective_values() {
    let text = "-- summary: Of :size, :size or :age; 3:4, a:size and :other stay.\n\
         -- param: size = 1GiB\n-- param: age = 7d\n--\nSELECT 'a' AS key \
         WHERE :size > :age;\n";
    let mut goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
    assert_eq!(goal.rendered_summary(), "Of 1 GiB, 1 GiB or 7 days; 3:4, a:size and :other stay.");
    apply_override(&mut goal, "param.size", "1536MiB").unwrap();
    apply_override(&mut goal, "param.age", "1d").unwrap();
    assert_eq!(
        goal.rendered_summary(),
        "Of 1536 MiB, 1536 MiB or 1 day; 3:4, a:size and :other stay."
    );
}

#[test]
fn contradictory_header_keys_are_rejected() {
    for (header, expected) in [
        ("kind: strict-placement\n-- repair: none", "requires a repair"),
        ("kind: placement\n-- requires: zones", "not available"),
        ("kind: balance\n-- batch: 1 order by a", "not available"),
        ("kind: storage-limit", "returns owner without an ID or name, or repository_id"),
        ("param: goal = 1", "already in use"),
    ] {
        let text = format!("-- {header}\nSELECT repository_id, fileserver_id FROM placements;");
        let error = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn triggers_and_severity_are_parsed_and_checked() {
    let parse = |header: &str| {
        let text = format!("-- summary: G.\n{header}\nSELECT 1 AS repository_id;\n");
        Goal::parse(Path::new("g.sql"), &text, SqlEngine::Sqlite).map_err(|error| error.to_string())
    };
    let goal = parse("-- triggers: push-burst , repair-finished\n-- severity: LFS_LOST").unwrap();
    assert_eq!(goal.triggers, [GoalEvent::PushBurst, GoalEvent::RepairFinished]);
    assert_eq!(goal.severity, Severity::LfsLost);
    for (header, expected) in [
        ("-- triggers: push-burst, replica-stal", "g.sql:2:26: key triggers: \"replica-stal\""),
        ("-- triggers: push", "is not one of replica-stale, replica-added, "),
        ("-- triggers:", "is not one of"),
        ("-- batch: 1 shared by fileserver_id order by a", "repository_id and fileserver_id"),
        ("-- severity: REDIS_DOWN", "is not one of routine, low, normal, high, HEADROOM_LOW"),
        ("-- severity: HEADROOM_LOW", "returns fileserver_id without repository_id"),
    ] {
        let error = parse(header).unwrap_err();
        assert!(error.contains(expected), "{header}: {error}");
    }
}

#[test]
fn placement_rule_cannot_depend_on_existing_replicas() {
    let text = "-- summary: X.\n-- kind: placement\n\
                SELECT repository_id, fileserver_id FROM placements NATURAL JOIN replicas;";
    let error = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap_err();
    assert!(error.to_string().contains("cannot read tables of replicas"), "{error}");
}

/// What may precede the query in a file without a header.
const PREAMBLES: [&str; 7] = [
    "",
    "\n",
    "\u{feff}",
    "-- big repositories\n",
    "\u{feff}-- TODO: ask Anna.\n-- see: the wiki\n",
    "-- https://example.com/ticket\n",
    "/* A report. */ ",
];

#[test]
fn mistyped_key_is_never_read_as_prose() {
    for line in ["repiar: scrub", "Repair: scrub", "repair scrub", "kind=placement", "fix: scrub"] {
        assert!(parse(&format!("-- {line}\nSELECT 1;")).is_err(), "{line}");
    }
    for preamble in PREAMBLES {
        for key in ["repair", "repiar", "REPAIR"] {
            let text = format!("{preamble}\n-- {key}: scrub\nSELECT 1;");
            let is_read = |goal: Goal| key == "repair" && goal.repair.as_deref() == Some("scrub");
            assert!(parse(&text).ok().is_none_or(is_read), "{text}");
        }
    }
}

#[test]
fn needless_keys_are_rejected_with_a_hint() {
    for key in "goal subject population reason health scope recheck max-rows for".split(' ') {
        let error = parse(&format!("-- {key}: x\nSELECT 1;")).unwrap_err();
        assert!(error.contains("; remove the line: "), "{error}");
    }
}

#[test]
fn file_name_must_be_a_goal_name() {
    for path in ["Big_Ones.sql", "a.txt", "a.mysql.sql"] {
        assert!(parse_named(path, "SELECT 1;").unwrap_err().contains("invalid goal name"));
    }
}

#[test]
fn only_values_that_the_file_omits_are_listed_as_derived() {
    let goal = parse("-- kind: placement\n-- timeout: 5s\nSELECT * FROM placements;").unwrap();
    let derived = goal.derived_values(None);
    let values = ["subject", "population", "repair", "breaker"].map(|key| derived[key].as_str());
    assert_eq!(values, ["replica", "replicas", "relocate", "100, 20%"]);
    assert!(!derived.contains_key("timeout"));
}
