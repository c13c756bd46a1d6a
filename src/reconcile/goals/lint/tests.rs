//! Tests of each lint rule and of ignore directives.

use super::*;
use std::path::Path;
use trued_model::goal_check::TableScan;

const HEADER: &str = "-- summary: All is well.\n-- repair: copy\n";
const VALID_QUERY: &str =
    "SELECT id AS repository_id, 'r' AS reason FROM repositories WHERE miscounted";

fn parse(extra: &str, sql: &str) -> Goal {
    let text = format!("{HEADER}{extra}--\n{sql}\n");
    Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap()
}

fn warnings(extra: &str, sql: &str, plan: Option<&QueryPlan>) -> Vec<LintWarning> {
    lint(&parse(extra, sql), SqlEngine::Sqlite, plan)
}

fn safety_error(extra: &str, sql: &str) -> Option<String> {
    check_safety(&parse(extra, sql), SqlEngine::Sqlite).err().map(|error| error.to_string())
}

fn ids(extra: &str, sql: &str) -> Vec<String> {
    warnings(extra, sql, None).into_iter().map(|warning| warning.id).collect()
}

fn full_scan_plan() -> QueryPlan {
    QueryPlan {
        recheck_scans: vec![TableScan { table: "repositories".into(), rows: Some(7) }],
        ..QueryPlan::default()
    }
}

#[test]
fn valid_goal_has_no_warnings() {
    assert_eq!(ids("", VALID_QUERY), Vec::<String>::new());
}

#[test]
fn repairing_every_row_needs_the_directive_that_the_error_names() {
    let all = VALID_QUERY.replace(" WHERE miscounted", "");
    let error = safety_error("", &all).unwrap();
    assert!(error.starts_with("goals/x.sql:4:1: the query has no condition: "), "{error}");
    let directive = format!("{}\n", error.split('`').nth(1).unwrap());
    assert_eq!(safety_error(&directive, &all), None);
    assert_eq!(ids(&directive, &all), Vec::<String>::new());
    assert_eq!(ids(&directive, VALID_QUERY), ["lint"], "the directive is unnecessary");
}

#[test]
fn limit_rules_recommend_batch_header() {
    let limited = format!("{VALID_QUERY} LIMIT 5");
    let all = warnings("", &limited, None);
    assert!(all.len() == 2 && all.iter().all(|one| one.fix.contains("`-- batch: ")), "{all:?}");
    let batch = "-- batch: 5 order by repository_id\n";
    assert_eq!(safety_error(batch, VALID_QUERY), None);
    assert_eq!(ids(batch, VALID_QUERY), Vec::<String>::new());
}

#[test]
fn balance_goal_needs_no_condition() {
    let text = "-- summary: X.\n-- kind: balance\n\
        -- repair: rebalance\n--\n\
        SELECT fileserver_id, utilization > 0.8 AS overfull FROM fileserver_status\n";
    let goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
    assert_eq!(check_safety(&goal, SqlEngine::Sqlite), Ok(()));
    assert_eq!(lint(&goal, SqlEngine::Sqlite, None), []);
}

#[test]
fn enum_columns_of_views_are_checked() {
    for (view, column, valid, invalid) in [
        ("replica_details", "state", "creating", "alive"),
        ("replica_details", "v.drift", "missing", "untracked"),
        ("surplus_replicas", "v.state", "leaving", "creating"),
        ("surplus_replicas", "intent", "evacuate", "drain"),
    ] {
        let sql = format!("SELECT repository_id, 'r' AS reason FROM {view} v WHERE {column}");
        assert_eq!(ids("", &format!("{sql} = '{valid}'")), Vec::<String>::new(), "{sql}");
        assert_eq!(ids("", &format!("{sql} = '{invalid}'")), ["enum-value"], "{sql}");
    }
}

#[test]
fn each_example_triggers_only_its_rule() {
    let end = |extra: &str| format!("{VALID_QUERY} {extra}");
    let examples = [
        (
            "no-condition",
            String::new(),
            "SELECT id AS repository_id, 'r' AS reason FROM repositories".to_owned(),
        ),
        ("no-condition", String::new(), VALID_QUERY.replace("miscounted", "true")),
        ("no-condition", String::new(), VALID_QUERY.replace("miscounted", "1 = 1")),
        ("limit-order", "-- lint: ignore limit-recheck few\n".into(), end("LIMIT 5")),
        ("limit-recheck", String::new(), end("ORDER BY id LIMIT 5")),
        (
            "select-star",
            String::new(),
            VALID_QUERY.replace("SELECT id", "SELECT repositories.*, id"),
        ),
        ("idle-key", "-- param: age = 7d\n".into(), VALID_QUERY.to_owned()),
        ("enum-value", String::new(), end("AND object_format = 'sha512'")),
        ("union-distinct", String::new(), format!("{VALID_QUERY} UNION {VALID_QUERY}")),
    ];
    for (id, extra, sql) in examples {
        assert_eq!(ids(&extra, &sql), [id], "{sql}");
        let is_safety_rule = RULES.iter().any(|rule| rule.id == id && rule.safety);
        assert_eq!(safety_error(&extra, &sql).is_some(), is_safety_rule, "{sql}");
    }
}

#[test]
fn warns_about_repair_keys_without_repair() {
    let messages = |extra: &str| {
        let text = format!("{HEADER}{extra}--\n{VALID_QUERY}\n").replace("-- repair: copy\n", "");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint(&goal, SqlEngine::Sqlite, None)
            .into_iter()
            .map(|entry| entry.message)
            .collect::<Vec<_>>()
    };
    for setting in ["breaker: 5", "mode: repair", "class: last-replicas"] {
        let expected =
            format!("goals/x.sql:2:4: `{setting}` configures repairs, but this goal has none");
        assert_eq!(messages(&format!("-- {setting}\n")), [expected]);
        assert_eq!(ids(&format!("-- {setting}\n"), VALID_QUERY), Vec::<String>::new());
    }
    for idle in ["breaker: none", "mode: observe"] {
        assert_eq!(messages(&format!("-- {idle}\n")), Vec::<String>::new());
    }
}

#[test]
fn recheck_scan_is_reported_regardless_of_schedule() {
    let scan = TableScan { table: "repositories".into(), rows: Some(9) };
    let plan = QueryPlan { recheck_scans: vec![scan], ..QueryPlan::default() };
    let messages = |extra: &str, sql: &str| {
        let all =
            warnings(extra, sql, Some(&plan)).into_iter().map(|entry| (entry.id, entry.message));
        all.map(|(id, message)| format!("{id} {message}")).collect::<Vec<_>>()
    };
    let whole = "the recheck before each repair would scan all of repositories, 9 rows now";
    assert_eq!(messages("", VALID_QUERY), [format!("limit-recheck goals/x.sql:4:48: {whole}")]);
    assert_eq!(
        messages("-- schedule: 0 15 3 * * *\n", VALID_QUERY),
        [format!("limit-recheck goals/x.sql:5:48: {whole}")]
    );
    let limited = messages("", &format!("{VALID_QUERY} ORDER BY id LIMIT 5"));
    assert!(limited.len() == 1 && limited[0].ends_with("the goal ends in a LIMIT"), "{limited:?}");
    assert_eq!(
        messages("-- lint: ignore limit-recheck few are repaired\n", VALID_QUERY),
        Vec::<String>::new()
    );
    let idle = format!("{}--\n{VALID_QUERY}\n", HEADER.replace("-- repair: copy\n", ""));
    let idle = Goal::parse(Path::new("goals/x.sql"), &idle, SqlEngine::Sqlite).unwrap();
    assert_eq!(
        lint(&idle, SqlEngine::Sqlite, Some(&plan)),
        [],
        "a goal without a repair is never rechecked"
    );
}

#[test]
fn invalid_enum_value_lists_valid_ones() {
    for (condition, expected) in [
        (
            "object_format <> 'SHA1'",
            "object_format is never 'SHA1'; valid values in repositories: sha1, sha256; did",
        ),
        (
            "repositories.object_format NOT IN ('sha1', 'sha-256')",
            "object_format is never 'sha-256'",
        ),
    ] {
        let all = warnings("", &format!("{VALID_QUERY} AND {condition}"), None);
        assert!(all.len() == 1 && all[0].message.contains(expected), "{condition}: {all:?}");
    }
}

#[test]
fn warns_about_quoted_parameter() {
    let all =
        warnings("-- param: prefix = a\n", &format!("{VALID_QUERY} AND name <> ':prefix'"), None);
    let all: Vec<_> = all.into_iter().map(|entry| entry.message).collect();
    let messages =
        "the parameter prefix is not used: ':prefix' is a string; write :prefix, without quotes";
    assert!(all.len() == 1 && all[0].ends_with(messages), "{all:?}");
}

#[test]
fn summary_must_use_declared_parameters() {
    let messages = |summary: &str| {
        let head = HEADER.replace("All is well.", summary);
        let text = format!("{head}-- param: size = 1GiB\n--\n{VALID_QUERY} AND bytes > :size\n");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint(&goal, SqlEngine::Sqlite, None)
            .into_iter()
            .map(|warning| warning.message)
            .collect::<String>()
    };
    assert_eq!(
        messages("None is larger than :size.") + &messages("None is larger than 11 GiB."),
        ""
    );
    let unknown = messages("None is larger than :sise.");
    let meant = "uses unknown parameter :sise; did you mean \"size\"?";
    assert!(unknown.ends_with(meant), "{unknown}");
    for value in ["1 GiB", "1GiB"] {
        let copied = messages(&format!("None is larger than {value}."));
        assert!(copied.ends_with(&format!("hard-codes {value}: write :size instead")), "{copied}");
    }
}

#[test]
fn ignore_directives_are_validated() {
    let starred = VALID_QUERY.replace("SELECT id", "SELECT repositories.*, id");
    assert!(ids("-- lint: ignore select-star people want to see all of it\n", &starred).is_empty());
    for (ignore, messages) in [
        ("-- lint: ignore select-star\n", "gives no reason"),
        ("-- lint: ignore select-sta because\n", "did you mean \"select-star\"?"),
        ("-- lint: off\n", "is not of the form `lint: ignore ID reason`"),
    ] {
        let error = safety_error(ignore, &starred).unwrap();
        assert!(error.starts_with("goals/x.sql:3:1: ") && error.contains(messages), "{error}");
    }
    let unused = warnings("-- lint: ignore select-star because\n", VALID_QUERY, None);
    assert!(unused[0].message.contains("`ignore select-star` is unnecessary"));
    let scan = "-- lint: ignore limit-recheck once a day\n";
    assert!(ids(scan, VALID_QUERY).is_empty(), "the ignore cannot be checked without a plan");
    assert!(warnings(scan, VALID_QUERY, Some(&full_scan_plan())).is_empty());
    assert!(!warnings(scan, VALID_QUERY, Some(&QueryPlan::default())).is_empty());
}

#[test]
fn correctness_warnings_exclude_style_rules() {
    let correctness_messages = |extra: &str, sql: &str| {
        let text = format!("{}{extra}--\n{sql}\n", HEADER.replace("summary: ", "summary: its "));
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        correctness_warnings(&goal, SqlEngine::Sqlite)
            .into_iter()
            .map(|warning| warning.message)
            .collect::<Vec<_>>()
    };
    assert_eq!(correctness_messages("", VALID_QUERY), Vec::<String>::new());
    let text = correctness_messages("", &format!("{VALID_QUERY} AND object_format = 'md5'"));
    assert!(text.len() == 1 && text[0].contains("object_format is never 'md5'"), "{text:?}");
}

#[test]
fn plan_warnings_match_full_lint() {
    let messages = |extra: &str, sql: &str| {
        let text = format!("{HEADER}{extra}--\n{sql}\n");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint_plan(&goal, SqlEngine::Sqlite, &full_scan_plan())
    };
    let plain = messages("", VALID_QUERY);
    assert_eq!(plain.warnings, warnings("", VALID_QUERY, Some(&full_scan_plan())));
    assert!(plain.ignored.is_empty());
    let PlanWarnings { warnings: warned, ignored } =
        messages("-- lint: ignore limit-recheck once a day\n", VALID_QUERY);
    assert!(warned.is_empty());
    assert_eq!(
        ignored[0].message,
        "the recheck before each repair would scan all of repositories, 7 rows now"
    );
    assert_eq!(ignored[0].reason, "once a day");
}

#[test]
fn rules_are_few_and_explained() {
    assert!(RULES.len() <= 12);
    for rule in RULES {
        assert!(!rule.rationale.is_empty() && !rule.fix.is_empty());
    }
}
