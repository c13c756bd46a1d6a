//! Validates that a goal is a single read-only statement and replaces named parameters with
//! placeholders.
//!
//! The resulting [`GoalQuery`] has text with `$1`, `$2` and so on, the parameter behind each
//! placeholder, and a map from engine positions back to the file. It is exactly one `SELECT`, or a
//! `WITH` that ends in one, with balanced parentheses, so it is safe to wrap as a subquery. Tables
//! and columns are checked later, when the engine prepares it.

use super::SqlEngine;
use super::diagnostic::{Diagnostic, nearest};
use super::functions;
use super::sqlstate::{FORBIDDEN, PARAMETER, READ_ONLY, SYNTAX};
use super::token::{Token, TokenKind, tokenize};

/// A validated statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GoalQuery {
    /// The SQL sent to the engine, without a semicolon.
    pub text: String,
    /// Distinct parameter names for `$1`, `$2` and so on, in that order.
    pub names: Vec<String>,
    /// The bare and quoted identifiers in the query: lower case, sorted and distinct.
    pub words: Vec<String>,
    spans: Vec<SourceSpan>,
}

/// Maps a span of the query text to its offset in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SourceSpan {
    /// Offset in the query text.
    at: usize,
    /// Offset in the file.
    file: usize,
    /// Zero for replaced text, all of which maps to the start of the original.
    len: usize,
}

impl GoalQuery {
    /// Converts a byte offset in [`GoalQuery::text`] to a byte offset in the file.
    pub fn file_offset(&self, at: usize) -> usize {
        let after = self.spans.partition_point(|span| span.at <= at);
        let span = after.checked_sub(1).and_then(|index| self.spans.get(index));
        span.map_or(0, |span| span.file + (at - span.at).min(span.len))
    }

    /// Puts SQL without parameters around the query. Errors keep their positions in the file.
    pub(crate) fn surround(&mut self, before: &str, after: &str) {
        let file = self.file_offset(0);
        self.text = format!("{before}{}{after}", self.text);
        for span in &mut self.spans {
            span.at += before.len();
        }
        self.spans.insert(0, SourceSpan { at: 0, file, len: 0 });
    }

    /// Converts a 1-based character position in [`GoalQuery::text`], as PostgreSQL reports it, to a
    /// byte offset in the file.
    pub fn file_offset_of_char(&self, position: usize) -> usize {
        let at = self
            .text
            .char_indices()
            .nth(position.saturating_sub(1))
            .map_or(self.text.len(), |(at, _)| at);
        self.file_offset(at)
    }
}

/// Validates the statement that starts at offset `from` of a file. `known` lists the allowed
/// parameter names.
pub fn parse_query(
    source: &str,
    from: usize,
    engine: SqlEngine,
    known: &[String],
) -> Result<GoalQuery, Diagnostic> {
    let mut tokens = tokenize(source, from, engine)
        .map_err(|error| refine_token_error(source, from, engine, error))?;
    if tokens.last().is_some_and(|last| last.is_symbol(source, ";")) {
        tokens.pop();
    }
    let Some(first) = tokens.first() else {
        let is_one_line = source.contains('\r') && !source.contains('\n');
        let hint = if is_one_line { "end its lines with LF or CRLF, not CR" } else { SELECT_HINT };
        return Err(Diagnostic::with_code(source.len(), "there is no query", SYNTAX, hint));
    };

    check_single_statement(source, &tokens)?;
    check_parentheses(source, &tokens)?;
    if first.is(source, "with") {
        check_with_statement(source, &tokens)?;
    } else if !first.is(source, "select") {
        return Err(not_a_select_error(source, first, tokens.get(1)));
    }
    for (index, token) in tokens.iter().enumerate() {
        check_token(source, &tokens, index, token)?;
        check_attribute(source, &tokens, index)?;
    }
    bind_parameters(source, &tokens, engine, known)
}

/// Hint for a statement that is not a `SELECT`.
const SELECT_HINT: &str = "write a SELECT that returns the violations";
/// Hint for a statement that writes.
const READ_ONLY_HINT: &str = "return the violations with a SELECT and let a repair fix them";

/// Statement keywords that must not be mistaken for prose. Those that modify rows are in
/// [`DML_STATEMENTS`].
const OTHER_STATEMENTS: [&str; 6] = ["pragma", "values", "explain", "attach", "set", "begin"];
/// Statement keywords that modify something other than rows.
const DDL_STATEMENTS: [&str; 6] = ["create", "drop", "alter", "truncate", "copy", "vacuum"];

/// Builds the error for text that does not start with `SELECT`, with the most likely fix.
fn not_a_select_error(source: &str, first: &Token, next: Option<&Token>) -> Diagnostic {
    let word = first.text(source);
    let line =
        source.get(first.start..).unwrap_or_default().lines().next().unwrap_or_default().trim();
    if next.is_some_and(|next| next.start == first.end && next.text(source).starts_with(':')) {
        return Diagnostic::with_code(
            first.start,
            "this line is missing `--`",
            SYNTAX,
            &format!("write `-- {line}`"),
        );
    }

    let upper = word.to_uppercase();
    // Allow one typo for every three letters.
    let near = ["SELECT", "WITH"]
        .into_iter()
        .find(|verb| strsim::osa_distance(&upper, verb) <= verb.len() / 3);
    let (code, hint) = match near {
        Some(near) => (SYNTAX, format!("did you mean {near}?")),
        None if is_any(word, &DML_STATEMENTS) || is_any(word, &DDL_STATEMENTS) => {
            (READ_ONLY, READ_ONLY_HINT.to_owned())
        }
        None if is_any(word, &OTHER_STATEMENTS) => (SYNTAX, SELECT_HINT.to_owned()),
        None => (SYNTAX, "if this is a comment, begin the line with `--`".to_owned()),
    };
    let message = format!(
        "a goal must be one read-only SELECT (or WITH … SELECT), but it begins with \"{word}\""
    );
    Diagnostic::with_code(first.start, &message, code, &hint)
}

/// Prefers the error about a bad first word, because an apostrophe in uncommented prose looks like
/// an unterminated string.
fn refine_token_error(
    source: &str,
    from: usize,
    engine: SqlEngine,
    error: Diagnostic,
) -> Diagnostic {
    let before = source
        .get(..error.offset)
        .and_then(|before| tokenize(before, from, engine).ok())
        .unwrap_or_default();
    match before.first() {
        Some(first) if !first.is(source, "select") && !first.is(source, "with") => {
            not_a_select_error(source, first, before.get(1))
        }
        _ => error,
    }
}

/// Strips the quotes from a string literal.
pub fn unquoted(text: &str) -> &str {
    text.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).unwrap_or(text)
}

/// Keywords that continue a statement and cannot start one.
const CONTINUATION_KEYWORDS: [&str; 10] =
    ["where", "and", "or", "join", "left", "group", "having", "order", "limit", "union"];

fn check_single_statement(source: &str, tokens: &[Token]) -> Result<(), Diagnostic> {
    let Some(end) = tokens.iter().position(|token| token.is_symbol(source, ";")) else {
        return Ok(());
    };
    let token = tokens.get(end + 1).unwrap_or(&tokens[end]);
    if CONTINUATION_KEYWORDS.iter().any(|word| token.is(source, word)) {
        let message =
            format!("the semicolon before {} ends the query", token.text(source).to_uppercase());
        return Err(Diagnostic::with_code(token.start, &message, SYNTAX, "remove it"));
    }
    let hint = "a goal must be one SELECT: remove the semicolon and everything after it";
    Err(Diagnostic::with_code(token.start, "a second statement begins here", SYNTAX, hint))
}

fn check_parentheses(source: &str, tokens: &[Token]) -> Result<(), Diagnostic> {
    let mut open = Vec::new();
    for token in tokens.iter().filter(|token| token.kind == TokenKind::Symbol) {
        match token.text(source) {
            "(" => open.push(token.start),
            ")" if open.pop().is_none() => {
                let hint = "remove it, or add an opening one";
                return Err(Diagnostic::with_code(
                    token.start,
                    "unmatched closing parenthesis",
                    SYNTAX,
                    hint,
                ));
            }
            _ => {}
        }
    }
    if let Some(start) = open.pop() {
        let problem = "this parenthesis is not closed";
        return Err(Diagnostic::with_code(start, problem, SYNTAX, "close it with )"));
    }
    Ok(())
}

const DML_STATEMENTS: [&str; 5] = ["insert", "update", "delete", "merge", "replace"];

/// Checks that a `WITH` ends in a `SELECT`. The first verb outside parentheses determines the
/// statement type.
fn check_with_statement(source: &str, tokens: &[Token]) -> Result<(), Diagnostic> {
    let mut depth = 0_usize;
    for token in tokens.iter().skip(1) {
        match token.text(source) {
            "(" if token.kind == TokenKind::Symbol => depth += 1,
            ")" if token.kind == TokenKind::Symbol => depth = depth.saturating_sub(1),
            _ if depth > 0 || token.kind != TokenKind::Word => {}
            _ if token.is(source, "select") => return Ok(()),
            word if is_any(word, &DML_STATEMENTS) => return Err(write_error(source, token)),
            word if is_any(word, &["values", "table"]) => {
                let message =
                    format!("{} is not allowed: a goal must be one SELECT", word.to_uppercase());
                return Err(Diagnostic::with_code(token.start, &message, SYNTAX, SELECT_HINT));
            }
            _ => {}
        }
    }
    let end = tokens.last().map_or(0, |last| last.end);
    Err(Diagnostic::with_code(end, "this WITH does not end in a SELECT", SYNTAX, SELECT_HINT))
}

/// Builds the error for a keyword that modifies rows.
fn write_error(source: &str, token: &Token) -> Diagnostic {
    let message =
        format!("{} is not allowed: goals are read-only", token.text(source).to_uppercase());
    Diagnostic::with_code(token.start, &message, READ_ONLY, READ_ONLY_HINT)
}

fn check_token(
    source: &str,
    tokens: &[Token],
    index: usize,
    token: &Token,
) -> Result<(), Diagnostic> {
    let text = token.text(source);
    let before = index.checked_sub(1).and_then(|before| tokens.get(before));
    let next = tokens.get(index + 1);
    let is_call = next.is_some_and(|next| next.is_symbol(source, "("));
    let reject = |message: &str, code: &str, hint: &str| {
        Err(Diagnostic::with_code(token.start, message, code, hint))
    };
    match token.kind {
        TokenKind::Text | TokenKind::Escaped if is_clock_text(source, text, before, next) => {
            reject(
                "this time literal reads the clock, but an evaluation must be repeatable",
                FORBIDDEN,
                "use :now",
            )
        }
        TokenKind::Word | TokenKind::Quoted
            if functions::is_engine_internal(&token.name(source)) =>
        {
            reject(
                &format!("{text} is not allowed: it is internal to the database engine"),
                FORBIDDEN,
                "use the views that `trued sql` lists",
            )
        }
        TokenKind::Word | TokenKind::Quoted if is_call => check_call(source, tokens, index),
        // PostgreSQL allows writes in a `WITH` clause, as in `WITH x AS (DELETE …)`.
        TokenKind::Word
            if before.is_some_and(|before| before.is_symbol(source, "("))
                && is_any(text, &DML_STATEMENTS) =>
        {
            Err(write_error(source, token))
        }
        TokenKind::Word if is_any(text, &functions::CLOCK_WORDS) => reject(
            &format!("{text} is not allowed: an evaluation must be repeatable"),
            FORBIDDEN,
            "use :now",
        ),
        TokenKind::Word if token.is(source, "into") => {
            let hint = "remove the INTO clause";
            reject("SELECT … INTO creates a table, but goals are read-only", READ_ONLY, hint)
        }
        TokenKind::Word
            if token.is(source, "for") && next.is_some_and(|next| is_lock(source, next)) =>
        {
            reject(
                "FOR UPDATE and similar clauses take locks, but goals are read-only",
                READ_ONLY,
                "remove the clause",
            )
        }
        _ => Ok(()),
    }
}

fn check_call(source: &str, tokens: &[Token], index: usize) -> Result<(), Diagnostic> {
    let Some(token) = tokens.get(index) else { return Ok(()) };
    let name = token.name(source);
    let reject = |explanation: &str, hint: &str| {
        Err(Diagnostic::with_code(
            token.start,
            &format!("{name}() is not allowed: {explanation}"),
            FORBIDDEN,
            hint,
        ))
    };
    if let Some(reason) = functions::deny_reason(&name) {
        return reject(reason.explanation, reason.hint);
    }
    let closes =
        |ahead: usize| tokens.get(index + ahead).is_some_and(|token| token.is_symbol(source, ")"));
    // The only argument of `strftime(format)` is not a time.
    let lacks_time = closes(2) || (name == "strftime" && closes(3));
    if lacks_time && functions::CLOCK_DEFAULTS.contains(&name.as_str()) {
        let explanation =
            "without a time argument it reads the clock, but an evaluation must be repeatable";
        return reject(explanation, "use :now");
    }
    Ok(())
}

/// Checks the name after a dot, because PostgreSQL runs `(x).f` and `t.f` as `f(x)` and `f(t)`.
fn check_attribute(source: &str, tokens: &[Token], index: usize) -> Result<(), Diagnostic> {
    let Some([owner, dot, token, ..]) = tokens.get(index..) else { return Ok(()) };
    if !dot.is_symbol(source, ".") {
        return Ok(());
    }
    let name = token.name(source);
    let is_column = matches!(owner.kind, TokenKind::Word | TokenKind::Quoted)
        && functions::COLUMN_NAMES.contains(&name.as_str());
    // `check_call` reports ordinary calls.
    let is_call = tokens.get(index + 3).is_some_and(|next| next.is_symbol(source, "("));
    match functions::deny_reason(&name) {
        Some(reason) if !is_column && !is_call => Err(Diagnostic::with_code(
            token.start,
            &format!(".{name} can call {name}(), which is not allowed: {}", reason.explanation),
            FORBIDDEN,
            "if it is a column or table, write it without the qualifier",
        )),
        _ => Ok(()),
    }
}

/// Whether a string reads the clock: `'now'` anywhere, or `'today'` and similar when cast to a date
/// or time.
fn is_clock_text(source: &str, text: &str, before: Option<&Token>, next: Option<&Token>) -> bool {
    let word = text.trim_start_matches(['E', 'e']).trim_matches('\'').trim().to_lowercase();
    let typed = before
        .is_some_and(|before| is_any(before.text(source), &["date", "timestamp", "timestamptz"]));
    let cast = next.is_some_and(|next| next.is_symbol(source, "::"));
    word == "now"
        || ((typed || cast) && ["today", "tomorrow", "yesterday"].contains(&word.as_str()))
}

fn is_any(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn is_lock(source: &str, token: &Token) -> bool {
    token.kind == TokenKind::Word && is_any(token.text(source), &["update", "share", "no", "key"])
}

/// Replaces each parameter with ` $n `, where the spaces separate it from adjacent tokens. On
/// SQLite, also rewrites quoted identifiers with backticks, because SQLite silently treats an
/// unknown double-quoted name as a string.
fn bind_parameters(
    source: &str,
    tokens: &[Token],
    engine: SqlEngine,
    known: &[String],
) -> Result<GoalQuery, Diagnostic> {
    let mut query = GoalQuery::default();
    let end = tokens.last().map_or(source.len(), |last| last.end);
    let mut from = tokens.first().map_or(end, |first| first.start);
    for token in tokens {
        if matches!(token.kind, TokenKind::Word | TokenKind::Quoted) {
            query.words.push(token.name(source));
        }
        let written = token.text(source);
        let replaced = match token.kind {
            TokenKind::Param => {
                let number = query.placeholder_number(written, token.start, known)?;
                format!(" ${number} ")
            }
            TokenKind::Quoted if engine == SqlEngine::Sqlite && written.starts_with('"') => {
                quote_with_backticks(token, written)?
            }
            _ => continue,
        };
        query.append_source(source, from, token.start);
        query.spans.push(SourceSpan { at: query.text.len(), file: token.start, len: 0 });
        query.text.push_str(&replaced);
        from = token.end;
    }
    query.append_source(source, from, end);
    query.words.sort();
    query.words.dedup();
    Ok(query)
}

fn quote_with_backticks(token: &Token, written: &str) -> Result<String, Diagnostic> {
    let name = written.trim_matches('"');
    if name.is_empty() || name.contains(['"', '`']) {
        let message = "an identifier must not be empty or contain quotes";
        return Err(Diagnostic::with_code(
            token.start,
            message,
            SYNTAX,
            "use a name without quotes",
        ));
    }
    Ok(format!("`{name}`"))
}

impl GoalQuery {
    fn append_source(&mut self, source: &str, from: usize, to: usize) {
        self.spans.push(SourceSpan { at: self.text.len(), file: from, len: to - from });
        self.text.push_str(&source[from..to]);
    }

    /// Returns the placeholder number for a `:name`, assigning one if needed.
    fn placeholder_number(
        &mut self,
        written: &str,
        at: usize,
        known: &[String],
    ) -> Result<usize, Diagnostic> {
        let name = written.trim_start_matches(':');
        if !known.iter().any(|candidate| candidate == name) {
            return Err(unknown_param_error(at, name, known));
        }
        if let Some(index) = self.names.iter().position(|candidate| candidate == name) {
            return Ok(index + 1);
        }
        self.names.push(name.to_owned());
        Ok(self.names.len())
    }
}

fn unknown_param_error(offset: usize, name: &str, known: &[String]) -> Diagnostic {
    let suggestion = nearest(name, known.iter().map(String::as_str));
    let hint = match suggestion {
        Some(near) => format!("did you mean :{near}?"),
        None => format!("declare it with `-- param: {name} = …`"),
    };
    let known =
        known.iter().map(|candidate| format!(":{candidate}")).collect::<Vec<_>>().join(", ");
    let message = format!("unknown parameter :{name}");
    Diagnostic::with_code(offset, &message, PARAMETER, &format!("{hint} (known: {known})"))
}

#[cfg(test)]
mod tests;
