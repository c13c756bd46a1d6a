//! Validates goal and parameter names and suggests corrections.

use super::stem;
use crate::header::is_valid_param_name;
use std::path::Path;

/// Returns an error if `name` is invalid or does not match the file name.
pub(super) fn name_error(name: &str, path: &Path) -> Option<String> {
    if !is_valid_name(name) {
        let write = suggest_name(name).map_or_else(String::new, |near| format!("; write {near}"));
        return Some(format!("invalid goal name \"{name}\": use lower case letters, digits and -{write}"));
    }
    let file = stem(path).map(|(stem, _)| stem);
    if file == Some(name) {
        return None;
    }
    let hint = match file {
        // The file may be a copy of an existing goal, so suggest changing the header first.
        Some(file) if is_valid_name(file) => {
            format!("write `-- goal: {file}`, or rename the file to {name}.sql if that does not exist yet")
        }
        Some(file) => match suggest_name(file).filter(|near| near != name) {
            Some(near) => format!("rename the file to {near}.sql, and write `-- goal: {near}`"),
            None => format!("rename the file to {name}.sql"),
        },
        None => format!("rename the file to {name}.sql"),
    };
    Some(format!("goal \"{name}\" must have the name of its file: {hint}"))
}

/// Returns the error for a header without a `goal` key. It lists all missing required lines.
pub(super) fn missing_keys_error(path: &Path, has: impl Fn(&str) -> bool) -> String {
    let name = stem(path).map_or("NAME", |(name, _)| name);
    let goal = format!("`-- goal: {name}`");
    let lines = [
        ("goal", goal.as_str()),
        ("summary", "`-- summary: A sentence that is true when the goal is met.`"),
        ("subject", "`-- subject: repository` (or replica, fileserver, key)"),
    ];
    let lines: Vec<_> = lines.iter().filter(|(key, _)| !has(key)).map(|(_, line)| *line).collect();
    format!("the header has no goal: begin the file with {}", lines.join(", "))
}

/// Whether `text` is a valid goal name.
#[must_use]
pub fn is_valid_name(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=100).contains(&text.len()) && text.chars().all(is_plain)
}

/// Normalizes `text` to a valid goal name, if possible.
#[must_use]
pub fn suggest_name(text: &str) -> Option<String> {
    let plain = text.trim().to_lowercase().replace(['_', '.', ' '], "-");
    is_valid_name(&plain).then_some(plain)
}

/// Suggests a fix for a malformed parameter line, such as `size: 1GiB` or `:size = 1GiB`.
pub(super) fn param_hint(value: &str) -> String {
    let value = value.trim_start_matches(':');
    let parts = value.split_once('=').or_else(|| value.split_once([':', ' ']));
    let Some((name, given)) = parts else { return String::new() };
    let name = name.trim().to_lowercase().replace(['-', ' '], "_");
    let given = given.trim_start_matches([':', ' ']);
    if is_valid_param_name(&name) && !given.is_empty() {
        format!("; write `-- param: {name} = {given}`")
    } else {
        String::new()
    }
}

/// Explains trailing text after a value, such as `1GiB # a comment` or `1GiB, other = 2`.
pub(super) fn trailing_text_hint(value: &str) -> Option<&'static str> {
    if value.contains(" #") || value.contains(" --") {
        return Some("a comment cannot follow a value: put it on its own line below the header");
    }
    let more = value.split_once([',', ';']).is_some_and(|(_, more)| more.contains('='));
    more.then_some("each parameter needs its own `-- param:` line")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_mismatch_suggests_fix() {
        let error = |name: &str, path: &str| name_error(name, Path::new(path)).unwrap_or_default();
        assert_eq!(error("small", "goals/small.sql"), "");
        assert_eq!(error("small", "goals/small.sqlite.sql"), "");
        for (name, path, hint) in [
            ("small", "small-too.sql", ": write `-- goal: small-too`, or rename the file to small.sql if"),
            ("small-four", "small four.sql", "the name of its file: rename the file to small-four.sql"),
            (
                "small",
                "small four.sql",
                ": rename the file to small-four.sql, and write `-- goal: small-four`",
            ),
            ("small_x", "small_x.sql", "use lower case letters, digits and -; write small-x"),
            ("Small", "Small.sql", "; write small"),
        ] {
            assert!(error(name, path).contains(hint), "{}", error(name, path));
        }
        assert!(error("größe", "größe.sql").ends_with("digits and -"));
    }

    #[test]
    fn lists_all_missing_required_keys() {
        let path = Path::new("goals/small.sql");
        let all = missing_keys_error(path, |_| false);
        assert!(all.contains("with `-- goal: small`, `-- summary: A sentence"), "{all}");
        assert!(all.ends_with(", `-- subject: repository` (or replica, fileserver, key)"), "{all}");
        assert!(missing_keys_error(path, |key| key != "goal").ends_with("begin the file with `-- goal: small`"));
    }
}
