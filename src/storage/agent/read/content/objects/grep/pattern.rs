//! Translates a pattern from ripgrep's syntax, with ripgrep's own parser, to PCRE for `git grep`.
//!
//! Git does the matching, because a process can be metered and stopped.

use std::fmt::Write as _;
use std::sync::LazyLock;

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Look};
use trued_model::wire::content::Search;

pub(super) const TOO_COMPLEX: &str = "the pattern or the tree is too complex to search";
/// Below the limit of Linux on one argument.
const MAX_PCRE_BYTES: usize = 100_000;
const ASCII_WORD: &str = "[0-9A-Za-z_]";
const UNICODE_WORD: &str = r"[\p{L}\p{M}\p{Nd}\p{Nl}\p{Pc}]";

/// As lists of ranges, a dozen `\w` would exceed the size of a compiled pattern.
static PROPERTIES: LazyLock<Vec<(&str, ClassUnicode)>> = LazyLock::new(|| {
    let parse = |name: &'static str| match regex_syntax::parse(name).ok()?.into_kind() {
        HirKind::Class(Class::Unicode(class)) => Some((name, class)),
        _ => None,
    };
    [r"\p{L}", r"\p{Lu}", r"\p{Ll}", r"\p{M}", r"\p{Nd}"].into_iter().filter_map(parse).collect()
});

pub(super) struct Pcre {
    pub(super) text: String,
    /// Whether it matches characters. Matching bytes is faster.
    pub(super) is_unicode: bool,
}

/// Blocks, because a pattern can have hundreds of large classes.
pub(super) fn translate(search: &Search) -> Result<Pcre, String> {
    let mut source = String::new();
    for chunk in search.pattern.0.utf8_chunks() {
        if search.is_fixed {
            regex_syntax::escape_into(chunk.valid(), &mut source);
        } else {
            source.push_str(chunk.valid());
        }
        for byte in chunk.invalid() {
            let _ = write!(source, r"(?-u:\x{byte:02x})");
        }
    }
    let mut parser = ParserBuilder::new().utf8(false).case_insensitive(search.ignores_case).build();
    let hir = parser.parse(&source).map_err(|error| format!("invalid pattern: {error}"))?;
    let mut pcre = Pcre { text: String::new(), is_unicode: needs_unicode(&hir) };
    // Ripgrep skips a byte order mark, which a class such as `\W` would match.
    if pcre.is_unicode && !hir.properties().look_set().contains(Look::Start) {
        pcre.text.push_str(r"(?!^\x{feff})");
    }
    pcre.add(&hir)?;
    Ok(pcre)
}

fn needs_unicode(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Class(Class::Unicode(class)) => !class.is_ascii(),
        HirKind::Look(_) => hir.properties().look_set().contains_word_unicode(),
        other => other.subs().iter().any(needs_unicode),
    }
}

impl Pcre {
    fn add(&mut self, hir: &Hir) -> Result<(), String> {
        match hir.kind() {
            HirKind::Empty => {}
            HirKind::Literal(literal) => self.add_literal(&literal.0)?,
            HirKind::Class(Class::Unicode(class)) => self.add_class(class.clone()),
            HirKind::Class(Class::Bytes(class)) => {
                if self.is_unicode && !class.is_ascii() {
                    return Err(mixes_bytes());
                }
                let ranges = class.iter();
                self.add_class(ClassUnicode::new(ranges.map(|range| {
                    ClassUnicodeRange::new(range.start().into(), range.end().into())
                })));
            }
            HirKind::Look(look) => self.add_look(*look),
            HirKind::Capture(capture) => self.add(&capture.sub)?,
            HirKind::Concat(parts) => parts.iter().try_for_each(|part| self.add(part))?,
            HirKind::Alternation(options) => self.add_group(options)?,
            HirKind::Repetition(repetition) => {
                // A repeated group needs stack for each repetition, and a class does not.
                match repetition.sub.kind() {
                    HirKind::Class(_) => self.add(&repetition.sub)?,
                    HirKind::Literal(byte) if byte.0.len() == 1 => self.add(&repetition.sub)?,
                    _ => self.add_group(hir.kind().subs())?,
                }
                let max = repetition.max.map(|max| max.to_string()).unwrap_or_default();
                let _ = write!(self.text, "{{{},{max}}}", repetition.min);
            }
        }
        if self.text.len() > MAX_PCRE_BYTES { Err(TOO_COMPLEX.to_owned()) } else { Ok(()) }
    }

    fn add_group(&mut self, options: &[Hir]) -> Result<(), String> {
        for (index, option) in options.iter().enumerate() {
            self.text.push_str(if index == 0 { "(?:" } else { "|" });
            self.add(option)?;
        }
        self.text.push(')');
        Ok(())
    }

    fn add_literal(&mut self, bytes: &[u8]) -> Result<(), String> {
        if bytes.contains(&b'\n') {
            return Err("invalid pattern: it must match within one line".to_owned());
        }
        if self.is_unicode {
            let text = str::from_utf8(bytes).map_err(|_| mixes_bytes())?;
            text.chars().for_each(|character| self.add_char(character));
        } else {
            for byte in bytes {
                self.add_char(char::from(*byte));
            }
        }
        Ok(())
    }

    fn add_char(&mut self, character: char) {
        if character.is_ascii_alphanumeric() {
            self.text.push(character);
        } else {
            let _ = write!(self.text, r"\x{{{:x}}}", u32::from(character));
        }
    }

    fn add_class(&mut self, mut class: ClassUnicode) {
        // Git first searches the whole file, where a class must not run on into the next line.
        class.difference(&ClassUnicode::new([ClassUnicodeRange::new('\n', '\n')]));
        let Some(last) = class.ranges().last() else {
            return self.text.push_str(r"[^\s\S]");
        };
        let is_negated = last.end() == char::MAX;
        if is_negated {
            class.negate();
        }
        self.text.push_str(if is_negated { "[^" } else { "[" });
        for (name, property) in PROPERTIES.iter() {
            let mut lacking = property.clone();
            lacking.difference(&class);
            if lacking.ranges().is_empty() {
                class.difference(property);
                self.text.push_str(name);
            }
        }
        for range in class.iter() {
            self.add_char(range.start());
            if range.end() != range.start() {
                self.text.push('-');
                self.add_char(range.end());
            }
        }
        self.text.push(']');
    }

    fn add_look(&mut self, look: Look) {
        let template = match look {
            // Like ripgrep, this skips a byte order mark.
            Look::Start | Look::StartLF | Look::StartCRLF if self.is_unicode => r"^\x{feff}?+",
            Look::Start | Look::StartLF | Look::StartCRLF => r"^(?:\xef\xbb\xbf)?+",
            Look::End | Look::EndLF => "$",
            Look::EndCRLF => r"(?=\r|$)",
            Look::WordAscii | Look::WordUnicode => "(?:(?<=W)(?!W)|(?<!W)(?=W))",
            Look::WordAsciiNegate | Look::WordUnicodeNegate => "(?:(?<=W)(?=W)|(?<!W)(?!W))",
            Look::WordStartAscii | Look::WordStartUnicode => "(?<!W)(?=W)",
            Look::WordEndAscii | Look::WordEndUnicode => "(?<=W)(?!W)",
            Look::WordStartHalfAscii | Look::WordStartHalfUnicode => "(?<!W)",
            Look::WordEndHalfAscii | Look::WordEndHalfUnicode => "(?!W)",
        };
        let word = if needs_unicode(&Hir::look(look)) { UNICODE_WORD } else { ASCII_WORD };
        self.text.push_str(&template.replace('W', word));
    }
}

fn mixes_bytes() -> String {
    "invalid pattern: one with bytes that are not UTF-8 must start with (?-u)".to_owned()
}
