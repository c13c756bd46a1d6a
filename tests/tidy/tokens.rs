//! Splits Rust source into words and punctuation. The source must compile.

const TEST_ATTRIBUTES: [&[&str]; 2] =
    [&["#", "[", "cfg", "(", "test", ")"], &["#", "[", "cfg", "(", "any", "(", "test", ","]];

/// Returns the tokens outside comments, literals and items that only tests compile.
pub fn production_tokens(text: &str) -> Vec<&str> {
    let all = tokenize(text);
    let mut rest = all.as_slice();
    let mut kept = Vec::new();
    while let [token, after @ ..] = rest {
        if TEST_ATTRIBUTES.iter().any(|attribute| rest.starts_with(attribute)) {
            rest = &rest[item_len(rest)..];
        } else {
            kept.push(*token);
            rest = after;
        }
    }
    kept
}

/// Returns the length of the first item, statement or field.
pub fn item_len(tokens: &[&str]) -> usize {
    let mut depth = 0_usize;
    // A comma ends a field, but not the generics of a signature.
    let mut is_signature = false;
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", 0) => return index,
            ("}", 1) | (";", 0) => return index + 1,
            (")" | "]" | "}", _) => depth -= 1,
            ("fn" | "impl", 0) => is_signature = true,
            (",", 0) if !is_signature => return index + 1,
            _ => {}
        }
    }
    tokens.len()
}

pub fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn tokenize(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while !text.is_empty() {
        if let Some(rest) = skip_comment(text).or_else(|| skip_literal(text)) {
            text = rest.trim_start();
            continue;
        }
        let word_len = text.len() - text.trim_start_matches(is_word_character).len();
        let (token, rest) = text.split_at(if text.starts_with("::") { 2 } else { word_len.max(1) });
        tokens.push(token);
        text = rest.trim_start();
    }
    tokens
}

fn skip_comment(text: &str) -> Option<&str> {
    let end = match text.get(..2)? {
        "//" => "\n",
        "/*" => "*/",
        _ => return None,
    };
    Some(text.split_once(end).map_or("", |(_, rest)| rest))
}

fn skip_literal(text: &str) -> Option<&str> {
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br")) {
        let quoted = raw.trim_start_matches('#');
        let content = quoted.strip_prefix('"')?;
        let hashes = &raw[..raw.len() - quoted.len()];
        return Some(content.split_once(&format!("\"{hashes}"))?.1);
    }

    let mut characters = text.chars();
    let quote = characters.next().filter(|first| matches!(first, '"' | '\''))?;
    let is_lifetime = quote == '\'' && !text.starts_with("'\\") && text.chars().nth(2)? != quote;
    if is_lifetime {
        return None;
    }
    loop {
        let character = characters.next()?;
        if character == quote {
            return Some(characters.as_str());
        }
        if character == '\\' {
            characters.next();
        }
    }
}
