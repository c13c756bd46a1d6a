//! Syntax highlighting for goal queries, with the tokenizer that validates them.

use trued_goals::SqlEngine;
use trued_goals::token::{TokenKind, tokenize};
use trued_model::humanize::truncate;

/// Maximum characters of a query that are shown.
const MAX_QUERY_CHARS: usize = 20_000;

/// The words that are highlighted, separated by whitespace.
pub const KEYWORDS: &str = "all and any as asc between by case cast cross desc distinct else end \
    except exists false filter from full group having in inner intersect is join lateral left \
    like limit materialized not null offset on or order outer over partition recursive right \
    select then true union using values when where window with";

/// Splits a query into consecutive pieces, each with its CSS class or an empty string. The pieces
/// are not escaped. A query that cannot be tokenized is one plain piece.
pub fn highlight(sql: &str, engine: SqlEngine) -> Vec<(&'static str, String)> {
    let sql = truncate(sql, MAX_QUERY_CHARS);
    let Ok(tokens) = tokenize(&sql, 0, engine) else { return vec![("", sql)] };

    // Only whitespace and comments occur between tokens.
    let gap = |start: usize, end: usize| {
        let text = sql.get(start..end).unwrap_or_default();
        let class = if text.trim().is_empty() { "" } else { "sql-comment" };
        (class, text.to_owned())
    };

    let mut pieces = Vec::new();
    let mut position = 0;
    for token in tokens {
        let class = match token.kind {
            TokenKind::Word if KEYWORDS.split_whitespace().any(|word| token.is(&sql, word)) => {
                "sql-keyword"
            }
            TokenKind::Text | TokenKind::Escaped | TokenKind::Number => "sql-literal",
            TokenKind::Param => "sql-parameter",
            TokenKind::Word | TokenKind::Quoted | TokenKind::Symbol => "",
        };
        pieces.push(gap(position, token.start));
        pieces.push((class, token.text(&sql).to_owned()));
        position = token.end;
    }
    pieces.push(gap(position, sql.len()));
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_tokens_and_keeps_all_text() {
        let sql = "select 'from -- ä', \"where\" -- and\n  FROM t WHERE n < :now + 1 /* or */";
        let pieces = highlight(sql, SqlEngine::Postgres);
        assert_eq!(pieces.iter().map(|(_, text)| text.as_str()).collect::<String>(), sql);
        let of = |wanted: &str| -> Vec<&str> {
            let matching = pieces.iter().filter(|(class, _)| *class == wanted);
            matching.map(|(_, text)| text.trim()).collect()
        };
        assert_eq!(of("sql-keyword"), ["select", "FROM", "WHERE"]);
        assert_eq!(of("sql-literal"), ["'from -- ä'", "1"]);
        assert_eq!(of("sql-parameter"), [":now"]);
        assert_eq!(of("sql-comment"), ["-- and", "/* or */"]);
    }

    #[test]
    fn shows_invalid_query_as_plain_text() {
        assert_eq!(highlight("SELECT 'a", SqlEngine::Sqlite), [("", "SELECT 'a".to_owned())]);
    }
}
