//! What was probably meant where a word cannot stand.

use super::places::words_at;
use crate::value::Unit;

/// What to write in the place of `{name}`.
pub const PARAMETER: &str = "; a parameter is declared with `-- param: name = …` and written :name";

/// Comparisons as they are said or mistyped, and as SQL has them; of two that begin alike the
/// longer one comes first.
const COMPARISONS: [(&str, &str); 24] = [
    ("=>", ">="),
    ("=<", "<="),
    ("> =", ">="),
    ("< =", "<="),
    ("gte", ">="),
    ("lte", "<="),
    ("gt", ">"),
    ("lt", "<"),
    ("is greater than", ">"),
    ("is larger than", ">"),
    ("is bigger than", ">"),
    ("is more than", ">"),
    ("is less than", "<"),
    ("is smaller than", "<"),
    ("greater than", ">"),
    ("larger than", ">"),
    ("bigger than", ">"),
    ("more than", ">"),
    ("less than", "<"),
    ("smaller than", "<"),
    ("greater", ">"),
    ("larger", ">"),
    ("less", "<"),
    ("smaller", "<"),
];

/// Words that begin a clause, and are mistaken for a name when they are misspelt.
const KEYWORDS: [&str; 8] = ["SELECT", "FROM", "WHERE", "GROUP", "ORDER", "HAVING", "LIMIT", "JOIN"];

/// Words that stand between names, and are none.
const JOINTS: [&str; 18] = [
    "select", "distinct", "all", "as", "and", "or", "not", "in", "is", "like", "between", "when", "then",
    "else", "from", "where", "on", "null",
];

/// What would be right, with a `; ` before it; empty: nothing is known to be. `at`: where the word
/// stands in the file.
pub fn hint(text: &str, word: &str, at: Option<usize>) -> String {
    if word.eq_ignore_ascii_case("ilike") {
        return "; SQLite has no ILIKE: write lower(x) LIKE 'text'".to_owned();
    }
    if word.starts_with('&') {
        return "; write AND where && stands".to_owned();
    }
    if word.starts_with(['{', '}']) {
        return PARAMETER.to_owned();
    }
    let before = at.and_then(|at| text.get(..at)).unwrap_or_default().trim_end();
    if word.eq_ignore_ascii_case("from") && before.ends_with(',') {
        return "; the comma before FROM is one too many".to_owned();
    }
    let (rest, previous) = last_word(before);
    if is_number(previous) && Unit::of(&format!("{previous}{word}")).is_some() {
        return no_unit(&format!("{previous}{word}"));
    }
    if rest.ends_with(':') && Unit::of(&format!("1{word}")).is_some() {
        return format!("; the unit stands where the value does, as in `-- param: {previous} = 1{word}`");
    }
    if let Some(meant) = at.and_then(|at| comparison(text, at).or_else(|| grouped(text, at, previous))) {
        return meant;
    }
    // A misspelt keyword is taken for the name that a column or table is given: the word after it
    // is the wrong one.
    let (_, earlier) = last_word(rest);
    let misspelt = [word, previous, earlier].into_iter().find_map(misspelt);
    misspelt
        .or_else(|| open_case(before))
        .or_else(|| comma(before, [earlier, previous, word]))
        .unwrap_or_default()
}

/// What is missing where a query ends too early, with a `; ` before it.
pub fn ended(query: &str) -> String {
    let last = query.split_whitespace().next_back().unwrap_or_default().to_uppercase();
    let missing = match last.as_str() {
        "WHERE" | "AND" | "OR" | "NOT" | "ON" | "HAVING" => "a condition",
        "FROM" | "JOIN" => "a table",
        "SELECT" | "BY" => "a column",
        "<" | ">" | "=" | "<=" | ">=" | "<>" | "!=" => "a value",
        _ => return String::new(),
    };
    format!("; the query ends after {last}: {missing} is missing")
}

/// What to write in the place of a size or a duration, such as this one.
pub fn no_unit(value: &str) -> String {
    format!("; SQL has no units: write :most here, and `-- param: most = {value}` in the header")
}

/// A comparison that SQL writes otherwise, where it spans a place.
fn comparison(text: &str, at: usize) -> Option<String> {
    let spans = |written: &str| {
        let start = words_at(text, written).find(|start| (*start..start + written.len()).contains(&at))?;
        let end = start + written.len();
        Some((text.get(..start)?, text.get(start..end)?, text.get(end..)?))
    };
    let ((before, written, after), right) =
        COMPARISONS.iter().find_map(|(written, right)| spans(written).map(|found| (found, *right)))?;
    // `is not larger than` is another comparison, and so is `<=>`.
    let denied = ["not", "no", "never"];
    if before.ends_with('<') || denied.iter().any(|word| last_word(before).1.eq_ignore_ascii_case(word)) {
        return None;
    }
    let after = after.trim_start();
    let equal = ["or equal to", "or equal"]
        .into_iter()
        .find(|tail| after.get(..tail.len()).is_some_and(|next| next.eq_ignore_ascii_case(tail)));
    Some(match equal {
        Some(tail) => format!("; did you mean {right}= where {written} {tail} stands?"),
        None => format!("; did you mean {right} where {written} stands?"),
    })
}

/// `1,073,741,824`: a number whose thousands are set apart. `at`: where its first comma stands,
/// behind `first`.
fn grouped(text: &str, at: usize, first: &str) -> Option<String> {
    let after = text.get(at..)?.strip_prefix(',')?;
    let end = after.find(|c: char| !c.is_ascii_digit() && c != ',').unwrap_or(after.len());
    let rest = after.get(..end)?;
    let (before, _) = last_word(text.get(..at)?);
    let is_range = last_word(before).1.eq_ignore_ascii_case("between");
    let is_one =
        !is_range && first.len() <= 3 && is_number(first) && rest.split(',').all(|part| part.len() == 3);
    is_one.then(|| format!("; a number has no commas: {first}{}", rest.replace(',', "")))
}

/// A CASE that has no END yet.
fn open_case(before: &str) -> Option<String> {
    let count =
        |word: &str| before.split(|c: char| !is_part(c)).filter(|one| one.eq_ignore_ascii_case(word)).count();
    (count("case") > count("end")).then(|| "; is the END of the CASE missing?".to_owned())
}

/// Two names side by side in a list of columns: the second is taken for what the first is called,
/// and the third is wrong. A text behind the name that a column is given is wrong at once.
fn comma(before: &str, [earlier, previous, word]: [&str; 3]) -> Option<String> {
    let words = || before.split(|c: char| !is_part(c)).rev();
    let clause = words().find(|one| ["select", "from"].iter().any(|word| one.eq_ignore_ascii_case(word)))?;
    let is_name = |word: &str| {
        let is_joint = JOINTS.iter().any(|joint| word.eq_ignore_ascii_case(joint));
        word.starts_with(|c: char| c.is_alphabetic() || c == '_') && !is_joint
    };
    if !clause.eq_ignore_ascii_case("select") || !is_name(previous) {
        return None;
    }
    match (is_name(word) || word.starts_with('\''), is_name(earlier)) {
        (true, _) => Some(format!("; is a comma missing before {word}?")),
        (false, true) => Some(format!("; is a comma missing before {previous}?")),
        _ => None,
    }
}

const fn is_part(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit())
}

/// What stands before the last word of a text, and the word; empty where something else stands
/// there.
fn last_word(text: &str) -> (&str, &str) {
    let text = text.trim_end();
    let start = text
        .char_indices()
        .rev()
        .take_while(|(_, c)| c.is_alphanumeric() || *c == '_')
        .last()
        .map_or(text.len(), |(at, _)| at);
    text.split_at(start)
}

fn misspelt(word: &str) -> Option<String> {
    let upper = word.to_ascii_uppercase();
    let near = KEYWORDS.iter().find(|keyword| strsim::osa_distance(&upper, keyword) == 1)?;
    Some(format!("; did you mean {near} where {word} stands?"))
}
