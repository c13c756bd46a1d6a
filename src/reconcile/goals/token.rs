//! Tokenizes a query the same way as the engine that will run it.
//!
//! The engines disagree on where strings and comments end. PostgreSQL nests comments and has dollar
//! quotes and `E''` strings. SQLite has `[x]` and treats `$$` as a parameter. A mismatch could let
//! a second statement hide inside an apparent string, so the tokenizer takes the engine as an
//! argument and rejects ambiguous input. It knows nothing about statements, and any text yields
//! tokens or an error.

use super::SqlEngine;
use super::diagnostic::Diagnostic;
use super::sqlstate::SYNTAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// A keyword or unquoted identifier.
    Word,
    /// A quoted identifier. [`Token::name`] returns its contents.
    Quoted,
    /// A string literal without backslash escapes.
    Text,
    /// A string literal with backslash escapes.
    Escaped,
    Number,
    /// A parameter, written `:name`.
    Param,
    /// Any other single character, or `::`.
    Symbol,
}

/// A token of a query. Whitespace and comments produce none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    pub kind: TokenKind,
    /// Start offset in bytes.
    pub start: usize,
    /// End offset in bytes, exclusive.
    pub end: usize,
}

impl Token {
    /// Returns the token as written.
    pub fn text<'a>(&self, source: &'a str) -> &'a str {
        source.get(self.start..self.end).unwrap_or_default()
    }

    /// Returns an identifier in lower case, without quotes.
    pub fn name(&self, source: &str) -> String {
        let text = self.text(source);
        match self.kind {
            TokenKind::Quoted => {
                let mut inside = text.chars();
                inside.next();
                inside.next_back();
                inside.as_str().replace("\"\"", "\"").to_lowercase()
            }
            _ => text.to_lowercase(),
        }
    }

    /// Whether the token is the given unquoted word, ignoring case.
    pub fn is(&self, source: &str, word: &str) -> bool {
        self.kind == TokenKind::Word && self.text(source).eq_ignore_ascii_case(word)
    }

    /// Whether the token is the given symbol.
    pub fn is_symbol(&self, source: &str, symbol: &str) -> bool {
        self.kind == TokenKind::Symbol && self.text(source) == symbol
    }
}

/// Tokenizes `source` from an offset to its end.
///
/// # Errors
/// Fails at the first unterminated string, quoted identifier or comment, and on input that the
/// engine could interpret differently.
pub fn tokenize(source: &str, from: usize, engine: SqlEngine) -> Result<Vec<Token>, Diagnostic> {
    let mut lexer = Lexer { source, position: from.min(source.len()), engine };
    let mut all = Vec::new();
    while let Some(token) = lexer.next_token()? {
        // PostgreSQL joins strings across a line break, and escapes then apply to the second too.
        let continues = all.last().is_some_and(|last: &Token| last.kind == TokenKind::Escaped);
        if continues && matches!(token.kind, TokenKind::Text | TokenKind::Escaped) {
            let description = "a string directly after an E'' string is ambiguous";
            return Err(Diagnostic::with_code(
                token.start,
                description,
                SYNTAX,
                "join them with ||",
            ));
        }
        all.push(token);
    }
    Ok(all)
}

/// Hint for characters that were probably meant as a parameter.
const PARAMETER_HINT: &str =
    "a parameter is written :name and declared with -- param: name = value";

/// Cursor over the query text. Each method consumes the construct that it is named after.
struct Lexer<'a> {
    source: &'a str,
    position: usize,
    engine: SqlEngine,
}

impl Lexer<'_> {
    fn next_token(&mut self) -> Result<Option<Token>, Diagnostic> {
        self.skip_blank()?;
        let start = self.position;
        let Some(first) = self.peek(0) else { return Ok(None) };
        let kind = match first {
            b'\'' => self.until_quote(b'\'', TokenKind::Text)?,
            b'"' => self.until_quote(b'"', TokenKind::Quoted)?,
            b'`' | b'[' if self.engine == SqlEngine::Sqlite => self.sqlite_name(first)?,
            b'$' => self.dollar()?,
            b':' => self.colon(),
            b'0'..=b'9' => self.number(),
            b'.' if self.peek(1).is_some_and(|next| next.is_ascii_digit()) => self.number(),
            _ if is_word_start(first) => self.word()?,
            b'#' if self.engine == SqlEngine::Sqlite => {
                return Err(Diagnostic::with_code(
                    start,
                    "unexpected character #",
                    SYNTAX,
                    "a comment begins with --",
                ));
            }
            b'?' | b'@' if self.engine == SqlEngine::Sqlite => {
                let description = format!("unexpected character {}", char::from(first));
                return Err(Diagnostic::with_code(start, &description, SYNTAX, PARAMETER_HINT));
            }
            _ => self.symbol()?,
        };
        Ok(Some(Token { kind, start, end: self.position }))
    }

    fn peek(&self, ahead: usize) -> Option<u8> {
        self.source.as_bytes().get(self.position + ahead).copied()
    }

    fn rest(&self) -> &[u8] {
        self.source.as_bytes().get(self.position..).unwrap_or_default()
    }

    fn skip_blank(&mut self) -> Result<(), Diagnostic> {
        loop {
            match (self.peek(0), self.peek(1)) {
                (Some(b' ' | b'\t' | b'\n' | b'\r' | b'\x0c'), _) => self.position += 1,
                (Some(b'-'), Some(b'-')) => self.line_comment(),
                (Some(b'/'), Some(b'*')) => self.block_comment()?,
                _ => return Ok(()),
            }
        }
    }

    /// Skips a line comment. PostgreSQL also ends it at a carriage return, SQLite only at a line
    /// feed.
    fn line_comment(&mut self) {
        let postgres = self.engine == SqlEngine::Postgres;
        while self.peek(0).is_some_and(|byte| byte != b'\n' && !(postgres && byte == b'\r')) {
            self.position += 1;
        }
    }

    fn block_comment(&mut self) -> Result<(), Diagnostic> {
        let start = self.position;
        let mut depth = 0_usize;
        loop {
            match (self.peek(0), self.peek(1)) {
                (Some(b'/'), Some(b'*')) if depth == 0 || self.engine == SqlEngine::Postgres => {
                    depth += 1;
                    self.position += 2;
                }
                (Some(b'*'), Some(b'/')) => {
                    depth -= 1;
                    self.position += 2;
                    if depth == 0 {
                        return Ok(());
                    }
                }
                (Some(_), _) => self.position += 1,
                (None, _) => {
                    return Err(Diagnostic::with_code(
                        start,
                        "unterminated comment",
                        SYNTAX,
                        "end it with */",
                    ));
                }
            }
        }
    }

    fn until_quote(&mut self, quote: u8, kind: TokenKind) -> Result<TokenKind, Diagnostic> {
        let start = self.position;
        self.position += 1;
        loop {
            match self.peek(0) {
                Some(b'\\') if kind == TokenKind::Escaped => self.position += 2,
                Some(byte) if byte == quote && self.peek(1) == Some(quote) => self.position += 2,
                Some(byte) if byte == quote => break,
                Some(_) => self.position += 1,
                None => {
                    let description =
                        if kind == TokenKind::Quoted { "quoted name" } else { "string" };
                    let hint = format!("end it with {}", char::from(quote));
                    return Err(Diagnostic::with_code(
                        start,
                        &format!("unterminated {description}"),
                        SYNTAX,
                        &hint,
                    ));
                }
            }
        }
        self.position += 1;
        Ok(kind)
    }

    fn sqlite_name(&mut self, open: u8) -> Result<TokenKind, Diagnostic> {
        if open == b'`' {
            return self.until_quote(b'`', TokenKind::Quoted);
        }
        let start = self.position;
        while self.peek(0).is_some_and(|byte| byte != b']') {
            self.position += 1;
        }
        if self.peek(0).is_none() {
            return Err(Diagnostic::with_code(
                start,
                "unterminated quoted name",
                SYNTAX,
                "end it with ]",
            ));
        }
        self.position += 1;
        Ok(TokenKind::Quoted)
    }

    /// Reads a PostgreSQL `$tag$ … $tag$` string. Raw placeholders such as `$1` are reserved, and
    /// on SQLite `$` starts a parameter.
    fn dollar(&mut self) -> Result<TokenKind, Diagnostic> {
        let start = self.position;
        let tag_end = self.rest().iter().skip(1).position(|byte| !is_name_part(*byte));
        // The tag includes both dollar signs.
        let tag = tag_end.and_then(|end| self.rest().get(..end + 2)).unwrap_or_default();
        let is_quote = tag.ends_with(b"$") && !tag.get(1).is_some_and(u8::is_ascii_digit);
        if self.engine == SqlEngine::Sqlite || !is_quote {
            let description =
                if is_quote { "SQLite has no dollar quotes" } else { "unexpected character $" };
            return Err(Diagnostic::with_code(start, description, SYNTAX, PARAMETER_HINT));
        }

        let inside = self.rest().get(tag.len()..).unwrap_or_default();
        let Some(length) = inside.windows(tag.len()).position(|window| window == tag) else {
            let hint = format!("end it with {}", String::from_utf8_lossy(tag));
            return Err(Diagnostic::with_code(
                start,
                "unterminated dollar-quoted string",
                SYNTAX,
                &hint,
            ));
        };
        self.position += length + 2 * tag.len();
        Ok(TokenKind::Text)
    }

    fn colon(&mut self) -> TokenKind {
        self.position += 1;
        match self.peek(0) {
            Some(b':') => {
                self.position += 1;
                TokenKind::Symbol
            }
            Some(first) if is_word_start(first) => {
                while self.peek(0).is_some_and(is_name_part) {
                    self.position += 1;
                }
                TokenKind::Param
            }
            _ => TokenKind::Symbol,
        }
    }

    fn number(&mut self) -> TokenKind {
        while let Some(byte) = self.peek(0) {
            let is_signed_exponent = matches!(byte, b'e' | b'E')
                && matches!(self.peek(1), Some(b'+' | b'-'))
                && self.peek(2).is_some_and(|digit| digit.is_ascii_digit());
            if is_signed_exponent {
                self.position += 2;
            } else if byte == b'.' || is_name_part(byte) {
                self.position += 1;
            } else {
                break;
            }
        }
        TokenKind::Number
    }

    fn word(&mut self) -> Result<TokenKind, Diagnostic> {
        let start = self.position;
        while self.peek(0).is_some_and(is_word_part) {
            self.position += 1;
        }
        if self.engine == SqlEngine::Sqlite {
            return Ok(TokenKind::Word);
        }
        let word = &self.source.as_bytes()[start..self.position];
        match (word, self.peek(0), self.peek(1)) {
            (b"e" | b"E", Some(b'\''), _) => self.until_quote(b'\'', TokenKind::Escaped),
            (b"u" | b"U", Some(b'&'), Some(b'\'' | b'"')) => {
                // Unicode escapes could disguise the name of a denied function.
                let description = "U& strings and names are not allowed";
                Err(Diagnostic::with_code(
                    start,
                    description,
                    SYNTAX,
                    "write the characters literally",
                ))
            }
            _ => Ok(TokenKind::Word),
        }
    }

    fn symbol(&mut self) -> Result<TokenKind, Diagnostic> {
        if self.peek(0).is_some_and(|byte| byte.is_ascii_control()) {
            return Err(Diagnostic::with_code(
                self.position,
                "control characters are not allowed here",
                SYNTAX,
                "remove it",
            ));
        }
        self.position += 1;
        Ok(TokenKind::Symbol)
    }
}

/// Both engines treat every non-ASCII byte as a letter.
const fn is_word_start(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || byte >= 0x80
}

/// Whether a byte can continue a parameter, a number or the tag of a dollar quote.
const fn is_name_part(byte: u8) -> bool {
    is_word_start(byte) || byte.is_ascii_digit()
}

const fn is_word_part(byte: u8) -> bool {
    is_name_part(byte) || byte == b'$'
}
