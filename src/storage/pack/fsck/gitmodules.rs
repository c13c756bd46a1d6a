//! Recognizes a `.gitmodules` like those that `git submodule add` writes.
//!
//! Quotes, escapes and percent signs are not allowed in names and values, so git reads each of them
//! exactly as it is written.

pub(super) fn is_plain(content: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(content) else { return false };
    let mut is_in_section = false;
    text.lines().map(|line| line.trim_matches([' ', '\t'])).all(|line| {
        if line.is_empty() || line.starts_with(['#', ';']) {
            return !line.contains(char::is_control);
        }
        if let Some(rest) = line.strip_prefix("[submodule \"") {
            is_in_section = true;
            return rest
                .strip_suffix("\"]")
                .is_some_and(|name| is_word(name) && !name.contains(".."));
        }
        let Some((key, value)) = line.split_once('=') else { return false };
        let key = key.trim_end_matches(' ');
        let value = value.trim_start_matches(' ');
        is_in_section
            && !key.is_empty()
            && key.bytes().all(|byte| byte.is_ascii_alphabetic())
            && is_word(value)
            && (!key.eq_ignore_ascii_case("url") || is_plain_url(value))
    })
}

/// Excludes what git could take for an option, and the `!` of an update command.
fn is_word(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/:@+~".contains(&byte))
}

fn is_plain_url(url: &str) -> bool {
    let starts_with_name =
        |text: &str| text.starts_with(|first: char| first.is_ascii_alphanumeric());
    let relative = url.trim_start_matches("./").trim_start_matches("../");
    if !starts_with_name(relative) || relative.contains("..") || url.contains("::") {
        return false;
    }
    match url.split_once("://") {
        // Git normalizes these, which can fail on a port or on credentials.
        Some(("http" | "https", rest)) => {
            let host = rest.split_once('/').map_or(rest, |(host, _)| host);
            starts_with_name(host)
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        }
        Some(("ssh" | "git", _)) | None => true,
        Some(_) => false,
    }
}
