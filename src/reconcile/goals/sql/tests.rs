//! Tests of which statements a goal may contain, and of parameter binding.

use super::*;
use crate::diagnostic::{Position, position};
use proptest::prelude::*;

fn known() -> Vec<String> {
    vec!["now".to_owned(), "age".to_owned()]
}

fn parse_on(engine: SqlEngine, sql: &str) -> Result<GoalQuery, Diagnostic> {
    parse_query(sql, 0, engine, &known())
}

fn parse_on_both(sql: &str) -> GoalQuery {
    let sqlite = parse_on(SqlEngine::Sqlite, sql).unwrap();
    assert_eq!(parse_on(SqlEngine::Postgres, sql).unwrap().names, sqlite.names);
    sqlite
}

fn rejection(sql: &str) -> String {
    let sqlite = parse_on(SqlEngine::Sqlite, sql).unwrap_err();
    let postgres = parse_on(SqlEngine::Postgres, sql).unwrap_err();
    assert_eq!(sqlite, postgres);
    let Position { line, column } = position(sql, sqlite.offset);
    format!("{line}:{column}: {}", sqlite.message)
}

#[test]
fn parameters_become_unique_placeholders() {
    let query = parse_on_both("SELECT key FROM t WHERE a < :now - :age AND b < :now;");
    assert_eq!(query.text, "SELECT key FROM t WHERE a <  $1  -  $2  AND b <  $1 ");
    assert_eq!(query.names, ["now", "age"]);
}

#[test]
fn ignores_parameters_in_strings_comments_and_casts() {
    let text = "SELECT ':now' AS a, 'it''s :age' AS \":now\", /* :now */ 1 AS b -- :age\n FROM t";
    assert_eq!(parse_on(SqlEngine::Postgres, text).unwrap().text, text);
    // SQLite would treat an unknown double-quoted name as a string.
    assert_eq!(parse_on(SqlEngine::Sqlite, text).unwrap().text, text.replace('"', "`"));
    let text =
        "SELECT $$:now$$, $a$ $$ :age $a$, E'\\':now', x::text, /* /* :now */ :age */ 1 FROM t";
    assert_eq!(parse_on(SqlEngine::Postgres, text).unwrap().text, text);
    let text = "SELECT [:now], `:age` FROM t";
    assert_eq!(parse_on(SqlEngine::Sqlite, text).unwrap().text, text);
}

#[test]
fn positions_map_back_to_file() {
    let sql = "SELECT :now, ä,\n :age, wrong FROM t";
    let query = parse_on_both(sql);
    let at = query.text.find("wrong").unwrap();
    assert_eq!(&sql[query.file_offset(at)..][..5], "wrong");
    let characters = query.text[..at].chars().count() + 1;
    assert_eq!(query.file_offset_of_char(characters), query.file_offset(at));
    let placeholder = query.text.find("$2").unwrap();
    assert!(sql[query.file_offset(placeholder)..].starts_with(":age"));
}

#[test]
fn unknown_parameter_reports_position() {
    let message = rejection("SELECT key\n FROM t WHERE a < :agee");
    assert!(
        message.starts_with("2:19: unknown parameter :agee (42P02); did you mean :age?"),
        "{message}"
    );
}

#[test]
fn rejects_writes() {
    for (sql, at) in [
        ("DELETE FROM replicas", "1:1"),
        ("UPDATE replicas SET in_sync = TRUE", "1:1"),
        ("ATTACH 'x' AS y", "1:1"),
        ("PRAGMA query_only = off", "1:1"),
        ("EXPLAIN ANALYZE SELECT 1", "1:1"),
        ("WITH a AS (SELECT 1) DELETE FROM replicas", "1:22"),
        ("WITH a AS (DELETE FROM replicas RETURNING *) SELECT * FROM a", "1:12"),
        ("WITH a AS (SELECT 1) REPLACE INTO t SELECT 1", "1:22"),
        ("WITH a AS (SELECT 1)", "1:21"),
        ("SELECT * INTO t FROM replicas", "1:10"),
        ("SELECT 1 FROM replicas FOR UPDATE", "1:24"),
        ("SELECT 1; DELETE FROM replicas", "1:11"),
        ("SELECT 1;;", "1:9"),
        ("SELECT 1) g; DROP TABLE t; --", "1:14"),
        ("SELECT 1) UNION (SELECT 2", "1:9"),
        ("SELECT (1", "1:8"),
    ] {
        let message = rejection(sql);
        assert!(message.starts_with(&format!("{at}: ")), "{sql}: {message}");
    }
}

#[test]
fn errors_have_sqlstate_and_hint() {
    for (sql, code) in [
        ("", "42601"),
        ("SELEC 1", "42601"),
        ("SELECT (1", "42601"),
        ("SELECT 'a", "42601"),
        ("SELECT 1; SELECT 2", "42601"),
        ("SELECT 1;\n WHERE 1 = 0", "42601"),
        ("WITH a AS (SELECT 1)", "42601"),
        ("DELETE FROM replicas", "25006"),
        ("DROP TABLE replicas", "25006"),
        ("WITH a AS (SELECT 1) DELETE FROM replicas", "25006"),
        ("WITH a AS (DELETE FROM replicas RETURNING *) SELECT * FROM a", "25006"),
        ("SELECT * INTO t FROM replicas", "25006"),
        ("SELECT 1 FROM replicas FOR UPDATE", "25006"),
        ("SELECT pg_sleep(100)", "42501"),
        ("SELECT now()", "42501"),
        ("SELECT CURRENT_TIMESTAMP", "42501"),
        ("SELECT 'now'", "42501"),
        ("SELECT datetime()", "42501"),
        ("SELECT name FROM pragma_database_list", "42501"),
        ("SELECT :agee", "42P02"),
    ] {
        let message = rejection(sql);
        let (_, hint) = message
            .split_once(&format!(" ({code}); "))
            .unwrap_or_else(|| panic!("{sql}: {message}"));
        assert!(!hint.is_empty(), "{sql}: {message}");
    }
}

#[test]
fn accepts_read_only_statements() {
    for sql in [
        "SELECT 1;  -- the end",
        "WITH RECURSIVE a(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM a) SELECT n FROM a",
        "with a as (select 1 as \"insert\"), b AS (SELECT replace(x, 'a', 'b') \
         FROM a) select * from b",
        "SELECT substring(name FROM 1 FOR 3) FROM t",
        "SELECT 'today is fine' AS a, 'today' FROM t",
        "SELECT date(x), strftime('%s', y) FROM t",
    ] {
        parse_on_both(sql);
    }
}

#[test]
fn rejects_denied_functions_with_reason() {
    for (sql, part) in [
        ("SELECT now()", "now() is not allowed"),
        ("SELECT random ()", "not deterministic"),
        ("SELECT CURRENT_TIMESTAMP", "use :now"),
        ("SELECT 'now'", "use :now"),
        ("SELECT timestamp 'today'", "use :now"),
        ("SELECT ' Yesterday '::date", "use :now"),
        ("SELECT age(x) FROM t", "use :now"),
        ("SELECT datetime()", "use :now"),
        ("SELECT strftime('%s')", "use :now"),
        ("SELECT pg_sleep(100)", "must not wait"),
        ("SELECT \"pg_sleep\"(100)", "must not wait"),
        ("SELECT pg_catalog . pg_sleep /* */ (1)", "must not wait"),
        ("SELECT pg_terminate_backend(1)", "other sessions"),
        ("SELECT pg_advisory_lock(1)", "side effects"),
        ("SELECT set_config('a', 'b', false)", "side effects"),
        ("SELECT lo_create(1)", "side effects"),
        ("SELECT pg_read_file('/etc/passwd')", "files"),
        ("SELECT query_to_xml('delete', true, true, '')", "runs text"),
        ("SELECT load_extension('x')", "files"),
    ] {
        let message = rejection(sql);
        assert!(message.contains(part), "{sql}: {message}");
    }
}

#[test]
fn rejects_denied_functions_in_other_notations() {
    for sql in [
        "SELECT (CAST(7 AS bigint)).pg_try_advisory_lock",
        "SELECT (7) . /* */ \"pg_sleep\"",
        "SELECT (7).abs.PG_SLEEP",
        "SELECT :now.pg_sleep",
        "SELECT g.pg_advisory_lock FROM generate_series(1, 9) AS g",
        "SELECT (x).age FROM t",
        "SELECT TREAT(7 AS pg_advisory_lock)",
    ] {
        let message = rejection(sql);
        assert!(message.contains("is not allowed") && message.contains("(42501)"), "{message}");
    }
    parse_on_both("SELECT c.now, t.age, t.uuid, (t).name, 1.5 FROM clock c, t");
}

#[test]
fn engine_differences_cannot_hide_statements() {
    use SqlEngine::{Postgres, Sqlite};
    for (engine, sql, reason) in [
        (Sqlite, "SELECT $$; ATTACH 'x' AS y; $$", "SQLite has no dollar quotes"),
        (Sqlite, "SELECT /* /* */ 1; ATTACH 'x' AS y; /* */ */ 2", "a second statement"),
        (Sqlite, "SELECT E'\\'; ATTACH 'x' AS y; --'", "a second statement"),
        (Postgres, "SELECT E'a'\n'b\\''; DELETE FROM x --'", "after an E'' string is ambiguous"),
        (Postgres, "SELECT 1 -- a\r; DELETE FROM x", "a second statement"),
        (Postgres, "SELECT U&\"pg!005fsleep\" UESCAPE '!' (1)", "U& strings and names"),
        (Postgres, "SELECT $1", "unexpected character $"),
        (Sqlite, "SELECT ?1", "unexpected character ?"),
        (Sqlite, "SELECT @x", "unexpected character @"),
        (Sqlite, "SELECT 1 \0; DELETE FROM x", "control characters"),
    ] {
        let message = parse_on(engine, sql).unwrap_err().message;
        assert!(message.contains(reason), "{sql}: {message}");
    }
}

#[test]
fn unterminated_token_reports_its_start() {
    for (sql, at) in
        [("SELECT 'a", "1:8"), ("SELECT \"a", "1:8"), ("SELECT 1 /* x", "1:10"), ("", "1:1")]
    {
        assert!(rejection(sql).starts_with(at), "{sql}");
    }
    assert_eq!(parse_on(SqlEngine::Postgres, "SELECT $a$ $b$").unwrap_err().offset, 7);
    assert_eq!(parse_on(SqlEngine::Sqlite, "SELECT [a").unwrap_err().offset, 7);
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in ".{0,200}", postgres: bool) {
        let engine = if postgres { SqlEngine::Postgres } else { SqlEngine::Sqlite };
        let _ = parse_on(engine, &text);
        let _ = parse_on(engine, &format!("SELECT {text}"));
    }

    #[test]
    fn tricky_tokens_keep_positions_in_bounds(
        pieces in prop::collection::vec(prop::sample::select(vec![
            "'", "\"", "$", "$$", "$a$", "/*", "*/", "--", "\n", ":now", "::", ":",
            "E'", "\\", "ä", "(", ")", ";",
            "[", "]", "`", "SELECT", " ", "1e+", "x", ":age",
        ]), 0..40),
        postgres: bool,
    ) {
        let text = format!("SELECT {}", pieces.concat());
        let engine = if postgres { SqlEngine::Postgres } else { SqlEngine::Sqlite };
        match parse_on(engine, &text) {
            Ok(query) => {
                for at in 0..=query.text.len() {
                    prop_assert!(query.file_offset(at) <= text.len());
                }
            }
            Err(at) => prop_assert!(at.offset <= text.len()),
        }
    }
}

#[test]
fn stray_semicolon_suggests_removal() {
    let message = rejection("SELECT id FROM racks;\n WHERE id > 3;");
    assert!(
        message.starts_with("2:2: the semicolon before WHERE ends the query (42601); remove it"),
        "{message}"
    );
    assert!(rejection("SELECT 1; SELECT 2").contains("a second statement begins here"));
}

#[test]
fn non_select_reports_first_word_and_hint() {
    let message = |text: &str| parse_query(text, 0, SqlEngine::Sqlite, &[]).unwrap_err().message;
    for (text, word, hint) in [
        ("SELCT 1", "SELCT", "(42601); did you mean SELECT?"),
        ("wiht x AS (SELECT 1) SELECT 1", "wiht", "(42601); did you mean WITH?"),
        (
            "DELETE FROM racks",
            "DELETE",
            "(25006); return the violations with a SELECT and let a repair fix them",
        ),
        ("PRAGMA x", "PRAGMA", "(42601); write a SELECT that returns the violations"),
        ("Racks that differ", "Racks", "(42601); if this is a comment, begin the line with `--`"),
        (
            "Racks that don't\nSELECT 1",
            "Racks",
            "(42601); if this is a comment, begin the line with `--`",
        ),
    ] {
        let begins = format!("but it begins with \"{word}\" {hint}");
        assert!(message(text).ends_with(&begins), "{}", message(text));
    }
    assert_eq!(
        message("lint: ignore select-star once\nSELECT 1"),
        "this line is missing `--` (42601); write `-- lint: ignore select-star once`"
    );
    assert_eq!(message("SELECT 'a"), "unterminated string (42601); end it with '");
}
