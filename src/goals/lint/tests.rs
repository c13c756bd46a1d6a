use super::*;
use crate::session::plan::TableScan;
use std::path::Path;

const HEADER: &str = "-- goal: x\n-- summary: All is well.\n-- subject: repository\n-- repair: mend\n-- population: repositories\n";
const VALID_QUERY: &str = "SELECT id AS repository_id, 'r' AS reason FROM repositories WHERE miscounted";

fn warnings(extra: &str, sql: &str, plan: Option<&QueryPlan>) -> Vec<LintWarning> {
    let text = format!("{HEADER}{extra}--\n{sql}\n");
    let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
    lint(&goal, SqlEngine::Sqlite, plan)
}

fn ids(extra: &str, sql: &str) -> Vec<String> {
    warnings(extra, sql, None).into_iter().map(|warning| warning.id).collect()
}

fn full_scan_plan() -> QueryPlan {
    QueryPlan { scans: vec![TableScan { table: "repositories".into(), rows: Some(7) }], ..QueryPlan::default() }
}

#[test]
fn valid_goal_has_no_warnings() {
    assert_eq!(ids("", VALID_QUERY), Vec::<String>::new());
}

#[test]
fn unconditional_repair_goal_requires_approval() {
    let threshold = |extra: &str, sql: &str| {
        let text = format!("{HEADER}{extra}--\n{sql}\n");
        guard_unconditional(Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap(), SqlEngine::Sqlite).circuit_breaker
    };
    let (all, none) = (VALID_QUERY.replace("miscounted", "true"), BreakerSetting::Above { count: Some(0), share: None });
    assert_eq!((threshold("", &all), threshold("", VALID_QUERY)), (none, BreakerSetting::DEFAULT));
    assert_eq!(threshold("-- brake: none\n", &all), BreakerSetting::Never, "an explicit setting should win");
    let keys = "-- goal: x\n-- summary: X.\n-- subject: key\n-- repair: mend\n--\nSELECT 'a' AS key\n";
    let keys = Goal::parse(Path::new("x.sql"), keys, SqlEngine::Sqlite).unwrap();
    assert_eq!(guard_unconditional(keys, SqlEngine::Sqlite).circuit_breaker, BreakerSetting::DEFAULT, "goals about keys should be exempt");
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
        (
            "limit-order",
            "-- recheck: SELECT 1 FROM repositories WHERE id = :subject\n".into(),
            end("LIMIT 5"),
        ),
        ("limit-recheck", String::new(), end("ORDER BY id LIMIT 5")),
        ("select-star", String::new(), VALID_QUERY.replace("SELECT id", "SELECT repositories.*, id")),
        ("no-reason", String::new(), VALID_QUERY.replace(", 'r' AS reason", "")),
        ("idle-key", "-- param: age = 7d\n".into(), VALID_QUERY.to_owned()),
        ("other-kind", "-- param: size = big\n".into(), end("AND bytes > :size")),
        ("other-kind", "-- param: size=big\n".into(), end("AND bytes <= :size")),
        ("other-kind", "-- param: size = big\n".into(), end("AND :size < bytes")),
        ("other-kind", "-- param: size = \"1GiB\"\n".into(), end("AND bytes > :size")),
        ("other-kind", String::new(), end("AND removed_at = false")),
        ("other-kind", "-- param: max = 1d\n".into(), end("AND bytes > :max")),
        (
            "other-kind",
            String::new(),
            "SELECT f.id AS repository_id, 'r' AS reason FROM fileservers f WHERE f.counts".into(),
        ),
        ("other-kind", String::new(), end("AND NOT removed_at")),
        ("other-kind", "-- param: age = 7\n".into(), end("AND created_at < :now - :age")),
        ("other-kind", String::new(), VALID_QUERY.replace("'r' AS", "bytes + ' bytes' AS")),
        ("other-kind", String::new(), VALID_QUERY.replace("'r' AS", "bytes / 1024 || ' KiB' AS")),
        ("other-kind", String::new(), VALID_QUERY.replace("'r' AS", "'of ' || (id + 1) / 2 || ' KiB' AS")),
        ("other-kind", String::new(), VALID_QUERY.replace("'r' AS", "'of ' || length(name) * 2 AS")),
        ("odd-condition", "-- param: size = 1GiB\n".into(), end("AND :size >= :size")),
        ("odd-condition", "-- param: size = 1GiB\n".into(), end("AND bytes >> :size")),
        ("odd-condition", String::new(), end("AND bytes <> BYTES")),
        ("odd-condition", String::new(), end("AND repositories.id = repositories.id")),
        ("odd-condition", String::new(), end("AND name = 'a' AND name = 'b'")),
        ("odd-condition", String::new(), end("AND (name <> 'a' OR name <> 'b')")),
        ("odd-condition", "-- param: age = 7d\n".into(), end("AND created_at < :now + :age")),
        ("odd-condition", String::new(), end("OR name = 'a'").replace("WHERE", "WHERE id > 5 AND")),
        ("odd-condition", String::new(), VALID_QUERY.replace("WHERE", "JOIN replicas r WHERE")),
        ("other-kind", String::new(), end("AND created_at < :now - 86400")),
        ("other-kind", String::new(), end("AND object_format = 'sha512'")),
        ("odd-condition", String::new(), end("AND id NOT IN (SELECT repository_id FROM findings)")),
        ("odd-condition", String::new(), end("AND removed_at = NULL")),
        ("odd-condition", String::new(), end("AND removed_at <> NULL")),
        ("odd-condition", String::new(), end("AND removed_at != null")),
        ("union-distinct", String::new(), format!("{VALID_QUERY} UNION {VALID_QUERY}")),
    ];
    for (id, extra, sql) in examples {
        assert_eq!(ids(&extra, &sql), [id], "{sql}");
    }
    assert!(
        ids("", &end("AND id NOT IN (SELECT p.id FROM repositories p)")).is_empty(),
        "a key is never NULL"
    );
}

#[test]
fn warns_about_repair_keys_without_repair() {
    let messages = |extra: &str| {
        let text = format!("{HEADER}{extra}--\n{VALID_QUERY}\n").replace("-- repair: mend\n", "");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint(&goal, SqlEngine::Sqlite, None).into_iter().map(|entry| entry.message).collect::<Vec<_>>()
    };
    for setting in ["brake: 5", "mode: repair", "for: 3", "lane: last-copies"] {
        let expected = format!("goals/x.sql:5:4: `{setting}` configures repairs, but this goal has none");
        assert_eq!(messages(&format!("-- {setting}\n")), [expected]);
        assert_eq!(ids(&format!("-- {setting}\n"), VALID_QUERY), Vec::<String>::new());
    }
    for idle in ["brake: none", "mode: observe"] {
        assert_eq!(messages(&format!("-- {idle}\n")), Vec::<String>::new());
    }
}

#[test]
fn null_comparison_reports_position() {
    let warnings = warnings("", &format!("{VALID_QUERY} AND removed_at != NULL"), None);
    let messages = "goals/x.sql:7:93: <> NULL is never true: write IS NOT NULL";
    assert_eq!((warnings[0].message.as_str(), warnings[0].fatal), (messages, false));
}

#[test]
fn population_scan_suggests_counter() {
    let scan = TableScan { table: "replicas".into(), rows: Some(9) };
    let plan = QueryPlan { population_scans: vec![scan], ..QueryPlan::default() };
    let messages = "goals/x.sql:5:4: the population query would scan all of replicas, 9 rows now; `population: replicas` uses a maintained counter";
    let warnings = warnings("", VALID_QUERY, Some(&plan));
    assert_eq!((warnings.len(), warnings[0].id.as_str(), warnings[0].message.as_str()), (1, "large-scan", messages));
}

#[test]
fn recheck_scan_is_reported_regardless_of_schedule() {
    let scan = TableScan { table: "repositories".into(), rows: Some(9) };
    let plan = QueryPlan { recheck_scans: vec![scan], ..QueryPlan::default() };
    let messages = |extra: &str, sql: &str| {
        let all = warnings(extra, sql, Some(&plan)).into_iter().map(|entry| (entry.id, entry.message));
        all.map(|(id, message)| format!("{id} {message}")).collect::<Vec<_>>()
    };
    let whole = "the recheck before each repair would scan all of repositories, 9 rows now";
    assert_eq!(messages("", VALID_QUERY), [format!("limit-recheck goals/x.sql:7:48: {whole}")]);
    assert_eq!(
        messages("-- schedule: 0 15 3 * * *\n", VALID_QUERY),
        [format!("limit-recheck goals/x.sql:8:48: {whole}")]
    );
    let own = "-- recheck: SELECT 1 FROM repositories WHERE id + 0 = :subject\n";
    assert_eq!(messages(own, VALID_QUERY), [format!("limit-recheck goals/x.sql:6:4: {whole}")]);
    let limited = messages("", &format!("{VALID_QUERY} ORDER BY id LIMIT 5"));
    assert!(limited.len() == 1 && limited[0].ends_with("the goal ends in a LIMIT"), "{limited:?}");
    assert_eq!(messages("-- lint: ignore limit-recheck few are repaired\n", VALID_QUERY), Vec::<String>::new());
    let other = "-- lint: ignore large-scan once a day\n";
    assert!(messages(other, VALID_QUERY).iter().any(|entry| entry.ends_with(whole)), "large-scan covers only evaluations");
    let idle = format!("{}--\n{VALID_QUERY}\n", HEADER.replace("-- repair: mend\n", ""));
    let idle = Goal::parse(Path::new("goals/x.sql"), &idle, SqlEngine::Sqlite).unwrap();
    assert_eq!(lint(&idle, SqlEngine::Sqlite, Some(&plan)), [], "a goal without a repair is never rechecked");
}

#[test]
fn large_scan_reports_position_and_rows() {
    let warnings = warnings("", VALID_QUERY, Some(&full_scan_plan()));
    assert_eq!(warnings[0].message, "goals/x.sql:7:48: the query would scan all of repositories, 7 rows now");
    assert!(!warnings[0].fatal);
    assert!(warnings[0].fix.ends_with("`-- lint: ignore large-scan REASON`"), "{}", warnings[0].fix);
}

#[test]
fn hourly_goal_may_scan_large_tables() {
    let about = |schedule: &str| ids_with_plan(&format!("-- schedule: {schedule}\n"));
    for rare in ["0 15 3 * * *", "0 45 * * * *", "0 0,30 3 * * Mon", "0 0 0 1 1 * 2027"] {
        assert_eq!(about(rare), Vec::<String>::new(), "{rare}");
    }
    for often in ["0 */2 * * * *", "0 0,30 * * * *", "* 0 3 * * *"] {
        assert_eq!(about(often), ["large-scan"], "{often}");
    }
    let fix = warnings("", VALID_QUERY, Some(&full_scan_plan())).remove(0).fix;
    let line = fix.split('`').find(|part| part.starts_with("-- schedule: ")).unwrap();
    assert_eq!(ids_with_plan(&format!("{line}\n")), Vec::<String>::new(), "{fix}");
}

fn ids_with_plan(extra: &str) -> Vec<String> {
    warnings(extra, VALID_QUERY, Some(&full_scan_plan())).into_iter().map(|warning| warning.id).collect()
}

#[test]
fn type_mismatches_suggest_fix() {
    let params = "-- param: age = 1d\n-- param: share = 1%\n-- param: size = 1GiB\n";
    let uses = ":age > 0 AND :share > 0 AND :size > 0";
    let messages = |condition: &str| {
        let all = warnings(params, &format!("{VALID_QUERY} AND {uses} AND {condition}"), None);
        all.into_iter().map(|entry| entry.message).collect::<Vec<_>>().join("\n")
    };
    for (condition, message) in [
        ("bytes > :age", "bytes is a number of bytes, and :age is a duration (1d): write a size, such as"),
        ("repositories.bytes > :share", ":share is a percentage (1%): write a size"),
        (":age < bytes", ":age is a duration"),
        ("removed_at < :age", "removed_at is a moment, and :age is a duration (1d): write :now - :age"),
        ("removed_at < :size", ":size is a size (1GiB): a moment is written :now - :age"),
        ("removed_at = false", "is compared with false: write removed_at IS NULL"),
        ("removed_at = 0", "is compared with 0: write removed_at IS NULL"),
        ("removed_at <> 0", "write removed_at IS NOT NULL"),
        ("true = removed_at", "write removed_at IS NOT NULL"),
        ("bytes > '1GiB'", "with the text '1GiB': write 1073741824, or :most with `-- param: most = 1GiB`"),
        (
            "bytes > 'much'",
            "with the text 'much': write a number of bytes, or :most with `-- param: most = 1GiB`",
        ),
        ("bytes > ':size'", "bytes is a number, and ':size' is a text: write :size, without quotes"),
        ("bytes > :now - created_at", "bytes is a number of bytes, and :now is a moment"),
        (
            "created_at < :now - :size",
            ":size is a size (1GiB), and no length of time: write a duration, such as 7d",
        ),
        ("created_at < :now - :share", ":share is a percentage (1%), and no length of time"),
        ("created_at < :now - 7", ":now counts milliseconds, and 7 are so many: write :now - :age"),
        (
            "NOT repositories.removed_at",
            "NOT removed_at is never true of a moment that is not there: write removed_at IS NULL",
        ),
        (
            "object_format <> 'SHA1'",
            "object_format is never 'SHA1'; valid values in repositories: sha1, sha256; did",
        ),
        ("object_format NOT IN ('sha1', 'sha-256')", "object_format is never 'sha-256'"),
        ("removed_at = ''", "compared with an empty text: write removed_at IS NULL, or IS NOT NULL"),
        ("bytes / 1024 / 1024 > 1", "bytes is divided without a rest, as whole numbers are: compare bytes"),
        ("bytes/1024 <= 1", "bytes is divided without a rest"),
        ("removed_at > '2026-01-01'", "milliseconds since 1970, and is compared with the text '2026-01-01'"),
    ] {
        let messages = messages(condition);
        assert!(messages.contains(message) && messages.lines().count() == 1, "{condition}: {messages}");
    }
    for good in [
        "bytes > :size",
        "bytes > :share * 100",
        "bytes / 1024 >= 1",
        "bytes / 1024.0 > 1",
        "bytes / 1024 <> 1",
        "bytes / 10 > wanted",
        "removed_at < :now - :age",
        "bytes > '7'",
        "removed_at > 0",
        "bytes = 0",
    ] {
        assert_eq!(messages(good), "", "{good}");
    }
    let forge = "-- database: forge\n";
    assert_eq!(ids(forge, &format!("{VALID_QUERY} AND removed_at = 'x'")), Vec::<String>::new());
}

#[test]
fn warns_about_quoted_parameter() {
    let all = warnings("-- param: prefix = a\n", &format!("{VALID_QUERY} AND name <> ':prefix'"), None);
    let all: Vec<_> = all.into_iter().map(|entry| entry.message).collect();
    let messages = "the parameter prefix is not used: ':prefix' is a string; write :prefix, without quotes";
    assert!(all.len() == 1 && all[0].ends_with(messages), "{all:?}");
}

#[test]
fn warns_about_parameter_without_value() {
    let all = warnings("-- param: size =\n", &format!("{VALID_QUERY} AND bytes > :size"), None);
    let messages = ":size has no value: write one, such as 1GiB or 7d, after `-- param: size =`";
    assert!(all.iter().any(|entry| entry.message.ends_with(messages)), "{all:?}");
}

#[test]
fn warns_about_id_from_wrong_table() {
    let messages = |sql: &str| {
        let all = warnings("", sql, None);
        all.into_iter().map(|entry| entry.message).collect::<Vec<_>>().join("\n")
    };
    let wrong = messages(
        "SELECT f.id AS repository_id, 'r' AS reason FROM repositories r JOIN fileservers f ON f.id = r.id",
    );
    assert!(
        wrong.contains("7:8: this id is one of fileservers, and repository_id is the id of a repository")
            || wrong.contains("this id is one of fileservers, and repository_id is the id of a repository"),
        "{wrong}"
    );
    for good in [
        "SELECT r.id AS repository_id, 'r' AS reason FROM repositories r JOIN fileservers f ON f.id = r.id",
        "SELECT q.id AS repository_id, 'r' AS reason FROM repositories AS q WHERE miscounted",
        "WITH x AS (SELECT id FROM repositories WHERE miscounted) SELECT x.id AS repository_id, 'r' AS reason FROM x",
    ] {
        assert_eq!(messages(good), "", "{good}");
    }
}

#[test]
fn summary_must_use_declared_parameters() {
    let messages = |summary: &str| {
        let head = HEADER.replace("All is well.", summary);
        let text = format!("{head}-- param: size = 1GiB\n--\n{VALID_QUERY} AND bytes > :size\n");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint(&goal, SqlEngine::Sqlite, None).into_iter().map(|warning| warning.message).collect::<String>()
    };
    assert_eq!(messages("None is larger than :size.") + &messages("None is larger than 11 GiB."), "");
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
        ("-- lint: ignore no-condition because\n", "cannot be ignored"),
        ("-- lint: off\n", "is not of the form `lint: ignore ID reason`"),
    ] {
        let warnings = warnings(ignore, &starred, None);
        assert!(warnings[0].fatal && warnings[0].message.contains(messages), "{warnings:?}");
        assert!(warnings[0].message.starts_with("goals/x.sql:6:1: "), "{warnings:?}");
    }
    let unused = warnings("-- lint: ignore select-star because\n", VALID_QUERY, None);
    assert!(unused[0].message.contains("`ignore select-star` is unnecessary") && !unused[0].fatal);
    let scan = "-- lint: ignore large-scan once a day\n";
    assert!(ids(scan, VALID_QUERY).is_empty(), "the ignore cannot be checked without a plan");
    assert!(warnings(scan, VALID_QUERY, Some(&full_scan_plan())).is_empty());
    assert!(!warnings(scan, VALID_QUERY, Some(&QueryPlan::default())).is_empty());
}

#[test]
fn correctness_warnings_exclude_style_rules() {
    let correctness_messages = |extra: &str, sql: &str| {
        let text = format!("{}{extra}--\n{sql}\n", HEADER.replace("summary: ", "summary: its "));
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        correctness_warnings(&goal, SqlEngine::Sqlite).into_iter().map(|warning| warning.message).collect::<Vec<_>>()
    };
    assert_eq!(correctness_messages("", VALID_QUERY), Vec::<String>::new());
    let text = correctness_messages("-- param: size = \"1GiB\"\n", &format!("{VALID_QUERY} AND bytes > :size"));
    assert!(text.len() == 1 && text[0].contains("remove the quotes in line 6"), "{text:?}");
}

#[test]
fn only_text_and_null_comparisons_block_goal() {
    let blocking = |extra: &str, condition: &str| {
        let text = format!("{HEADER}{extra}--\n{VALID_QUERY} AND {condition}\n");
        blocking_error(&Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap(), SqlEngine::Sqlite)
    };
    let size = "-- param: size = \"1GiB\"\n";
    for (extra, condition) in [
        ("", "bytes > '1GiB'"),
        ("", "'2026-01-01' < removed_at"),
        (size, "bytes = :size"),
        ("", "removed_at = NULL"),
        ("", "removed_at <> NULL"),
    ] {
        let error = blocking(extra, condition).unwrap_or_default();
        let code = if condition.ends_with("NULL") { " (22004); " } else { " (42804); " };
        assert!(error.starts_with("goals/x.sql:") && error.contains(code), "{condition}: {error}");
    }
    for (extra, condition) in [
        ("", "bytes > '7'"),
        ("", "name = '1GiB'"),
        ("", "removed_at = 0"),
        ("", "removed_at IS NULL"),
        ("-- lint: ignore odd-condition it is to be met for now\n", "removed_at = NULL"),
        ("-- param: size = 1GiB\n", "bytes > :size"),
        ("-- lint: ignore other-kind the view has them as texts\n", "bytes > '1GiB'"),
        ("-- database: forge\n", "bytes > '1GiB'"),
    ] {
        assert_eq!(blocking(extra, condition), None, "{condition}");
    }
}

#[test]
fn non_id_subject_column_blocks_goal() {
    let blocking = |column: &str, extra: &str| {
        let sql = format!(
            "SELECT {column} AS repository_id, 'r' AS reason FROM repositories WHERE miscounted {extra}"
        );
        let text = format!("{HEADER}--\n{sql}\n");
        blocking_error(&Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap(), SqlEngine::Sqlite)
    };
    let messages = "goals/x.sql:7:8: the subject column does not identify a subject (42804); repository_id is count(*), which names no repository: a goal returns one row for each exception; write SELECT id AS repository_id FROM repositories WHERE …";
    assert_eq!(blocking("count(*)", "").as_deref(), Some(messages));
    for column in ["max(id)", "sum(bytes)", "bytes", "repositories.bytes", "1"] {
        assert!(blocking(column, "").is_some(), "{column}");
    }
    assert!(blocking("count(*)", "GROUP BY name").is_some());
    for (column, extra) in [("id", ""), ("repositories.id", ""), ("max(id)", "GROUP BY name"), ("id + 0", "")]
    {
        assert_eq!(blocking(column, extra), None, "{column} {extra}");
    }
}

#[test]
fn plan_warnings_match_full_lint() {
    let messages = |extra: &str, sql: &str| {
        let text = format!("{HEADER}{extra}--\n{sql}\n");
        let goal = Goal::parse(Path::new("goals/x.sql"), &text, SqlEngine::Sqlite).unwrap();
        lint_plan(&goal, SqlEngine::Sqlite, &full_scan_plan())
    };
    assert_eq!(messages("", VALID_QUERY), (warnings("", VALID_QUERY, Some(&full_scan_plan())), vec![]));
    let (warned, ignored) = messages("-- lint: ignore large-scan once a day\n", VALID_QUERY);
    assert!(warned.is_empty());
    assert_eq!(ignored[0].message, "the query would scan all of repositories, 7 rows now");
    assert_eq!(ignored[0].reason, "once a day");
    let goal = format!("{HEADER}-- lint: ignore limit-recheck few are repaired\n--\n{VALID_QUERY}\n");
    let goal = Goal::parse(Path::new("goals/x.sql"), &goal, SqlEngine::Sqlite).unwrap();
    let both = QueryPlan { recheck_scans: full_scan_plan().scans, ..full_scan_plan() };
    let (warned, ignored) = lint_plan(&goal, SqlEngine::Sqlite, &both);
    assert_eq!((warned.len(), warned[0].id.as_str()), (1, "large-scan"));
    assert_eq!((ignored.len(), ignored[0].reason.as_str()), (1, "few are repaired"));
    let of_suspects = VALID_QUERY.replace("WHERE", "JOIN suspect ON repository_id = id WHERE");
    assert_eq!(messages("", &of_suspects), (vec![], vec![]));
}

#[test]
fn safety_rules_fail_check_and_rule_count_is_limited() {
    let all = warnings("", "SELECT id AS repository_id, 'r' AS reason FROM repositories", None);
    assert!(all[0].fatal);
    assert!(RULES.len() <= 12);
    for rule in RULES {
        assert!(!rule.rationale.is_empty() && !rule.fix.is_empty());
    }
}

#[test]
fn valid_unusual_conditions_are_accepted() {
    for reason in ["(bytes / 1024) || ' KiB'", "CAST(bytes / 1024 AS TEXT) || ' of ' || repositories.name"] {
        assert_eq!(ids("", &VALID_QUERY.replace("'r'", reason)), Vec::<String>::new(), "{reason}");
    }
    for extra in [
        "AND id = id + 0 AND repositories.id = id",
        "AND id BETWEEN 1 AND 3",
        "AND bytes >> 20 > 5 AND (bytes >> 20) > 5",
        "AND (id BETWEEN 1 AND 3 OR name = 'a' OR name = 'b')",
        "AND (name = 'a' OR name = 'b') AND name <> 'c' AND name <> 'd'",
        "AND CASE WHEN id > 1 AND id < 9 THEN name = 'a' OR name = 'b' ELSE miscounted END",
        "AND EXISTS (SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = \
         repositories.id OR f.counts)",
    ] {
        assert_eq!(ids("", &format!("{VALID_QUERY} {extra}")), Vec::<String>::new(), "{extra}");
    }
}
