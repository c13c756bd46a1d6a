//! Expands the markers with which one statement serves both engines. The crate's documentation
//! lists them.
//!
//! A statement is expanded each time it runs. This copies its text, which costs about as much as a
//! lookup in a cache would.

use std::borrow::Cow;

use crate::Engine;

/// Returns `sql` as `engine` needs it. Braces that are no marker, such as a JSON literal's, stay.
pub(crate) fn expand(sql: &str, engine: Engine) -> Cow<'_, str> {
    if !sql.contains('{') {
        return Cow::Borrowed(sql);
    }
    let mut expanded = String::with_capacity(sql.len());
    let mut rest = sql;
    while let Some((before, marker, after)) = split_at_braces(rest) {
        expanded += before;
        expanded += &expand_marker(marker, engine).unwrap_or_else(|| format!("{{{marker}}}"));
        rest = after;
    }
    Cow::Owned(expanded + rest)
}

/// Returns the text before, inside and after the first pair of braces, which may contain others.
fn split_at_braces(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once('{')?;
    let mut depth = 1;
    for (at, brace) in rest.match_indices(['{', '}']) {
        depth += if brace == "{" { 1 } else { -1 };
        if depth == 0 {
            return Some((before, &rest[..at], &rest[at + 1..]));
        }
    }
    None
}

fn expand_marker(marker: &str, engine: Engine) -> Option<String> {
    use Engine::{Postgres, Sqlite};

    let (keyword, text) = marker.split_once(' ')?;
    let text = expand(text, engine);
    Some(match (keyword, engine) {
        ("IN", Sqlite) if text.starts_with('(') => format!("IN {text}"),
        ("IN", Postgres) if text.starts_with('(') => format!("= ANY(ARRAY{text})"),
        ("IN", Sqlite) => format!("IN (SELECT value FROM json_each({text}))"),
        ("IN", Postgres) => format!("= ANY({text})"),
        ("NOT", Sqlite) => format!("NOT {}", expand_marker(&text, engine)?),
        ("NOT", Postgres) => format!("<> ALL({})", text.strip_prefix("IN ")?),
        ("PAIR", _) => expand_pair(&text, engine)?,
        ("ROWS", _) => expand_rows(&text, engine)?,
        ("FOR", Postgres) => format!("FOR {text}"),
        ("sqlite:", Sqlite) | ("postgres:", Postgres) => text.into_owned(),
        ("FOR" | "sqlite:" | "postgres:", _) => String::new(),
        _ => return None,
    })
}

/// Expands `(key, value) IN $1, $2`.
fn expand_pair(text: &str, engine: Engine) -> Option<String> {
    let (columns, lists) = text.strip_prefix('(')?.split_once(") IN ")?;
    let (key, value) = columns.split_once(", ")?;
    let (keys, values) = lists.split_once(", ")?;
    Some(match engine {
        Engine::Sqlite => {
            format!("({columns}) IN (SELECT value, {values} ->> key FROM json_each({keys}))")
        }
        Engine::Postgres => format!(
            "({key} = ANY({keys}) \
             AND {value} = ({values}::BIGINT[])[array_position({keys}, {key})])"
        ),
    })
}

/// Expands `$1 AS alias (name TYPE, ...)`.
fn expand_rows(text: &str, engine: Engine) -> Option<String> {
    let (parameter, definition) = text.split_once(char::is_whitespace)?;
    if engine == Engine::Postgres {
        return Some(format!("jsonb_to_recordset({parameter}) {definition}"));
    }
    let (alias, columns) = definition.strip_suffix(')')?.split_once('(')?;
    let mut fields = Vec::new();
    for column in columns.split(',') {
        let (name, kind) = column.trim().split_once(' ')?;
        let operator = if kind == "JSONB" { "->" } else { "->>" };
        fields.push(format!("value{operator}'{name}' AS {name}"));
    }
    Some(format!("(SELECT {} FROM json_each({parameter})) {}", fields.join(", "), alias.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_expand_for_each_engine() {
        for (sql, sqlite, postgres) in [
            ("a {IN $1}", "a IN (SELECT value FROM json_each($1))", "a = ANY($1)"),
            ("a {NOT IN $12}", "a NOT IN (SELECT value FROM json_each($12))", "a <> ALL($12)"),
            (
                "a {IN (SELECT b {FOR UPDATE SKIP LOCKED})} AND c",
                "a IN (SELECT b ) AND c",
                "a = ANY(ARRAY(SELECT b FOR UPDATE SKIP LOCKED)) AND c",
            ),
            (
                "{PAIR (a, b) IN $1, $2}",
                "(a, b) IN (SELECT value, $2 ->> key FROM json_each($1))",
                "(a = ANY($1) AND b = ($2::BIGINT[])[array_position($1, a)])",
            ),
            (
                "{ROWS $1 AS t (a TEXT,\n b JSONB)}",
                "(SELECT value->>'a' AS a, value->'b' AS b FROM json_each($1)) AS t",
                "jsonb_to_recordset($1) AS t (a TEXT,\n b JSONB)",
            ),
            ("{sqlite: +}a{postgres: ::TEXT} = '{}'", "+a = '{}'", "a::TEXT = '{}'"),
        ] {
            assert_eq!(expand(sql, Engine::Sqlite), sqlite);
            assert_eq!(expand(sql, Engine::Postgres), postgres);
        }
    }

    #[test]
    fn other_braces_stay() {
        for sql in [r#"'{"a": {"é": 1}}'"#, "'{'", "'}{'", "{in $1}", "{ROWS $1}"] {
            assert_eq!(expand(sql, Engine::Sqlite), sql);
            assert_eq!(expand(sql, Engine::Postgres), sql);
        }
    }
}
