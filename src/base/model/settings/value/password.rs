//! Sets and masks the password in a URL, which may list several hosts and so cannot be parsed.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the URL with its password set or replaced.
pub fn with_password(url: &str, password: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (authority, path_and_query) = split_authority(rest);
    let (user_info, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let user = user_info.split(':').next().unwrap_or_default();
    let escaped = utf8_percent_encode(password, ESCAPED);
    format!("{scheme}://{user}:{escaped}@{hosts}{path_and_query}")
}

/// Masks the password in a URL.
pub fn mask_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let masked = mask_user_info(&mask_parameters(rest));
    format!("{scheme}://{masked}")
}

/// Splits a URL without its scheme into the authority and what follows it.
fn split_authority(rest: &str) -> (&str, &str) {
    rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()))
}

/// Masks the password in `user:password@hosts`.
fn mask_user_info(rest: &str) -> String {
    // A password may contain an unescaped `@`, `/` or `?`. Such a URL is invalid, and therefore
    // likely to appear in an error, so mask too much rather than too little.
    let Some((user_info, hosts)) = rest.rsplit_once('@') else { return rest.to_owned() };
    let Some((user, _)) = user_info.split_once(':') else { return rest.to_owned() };
    format!("{user}:…@{hosts}")
}

/// Masks every query parameter whose name ends in `password`, such as `sslpassword`.
fn mask_parameters(rest: &str) -> String {
    let mask = |part: &str| match part.split_once("password=") {
        Some((before, _)) => format!("{before}password=…"),
        None => part.to_owned(),
    };
    rest.split('&').map(mask).collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_password_escapes_special_characters() {
        assert_eq!(
            with_password("postgres://me@h/db", "a/b@c%"),
            "postgres://me:a%2Fb%40c%25@h/db"
        );
        assert_eq!(
            with_password("postgres://me:old@h,i/db?x=1", "new"),
            "postgres://me:new@h,i/db?x=1"
        );
        assert_eq!(with_password("sqlite:trued.db", "new"), "sqlite:trued.db");
    }

    #[test]
    fn mask_url_hides_passwords() {
        assert_eq!(mask_url("postgres://me:se@cret@host/db"), "postgres://me:…@host/db");
        assert_eq!(
            mask_url("postgres://me@host/db?password=secret&x=1"),
            "postgres://me@host/db?password=…&x=1"
        );
        assert_eq!(mask_url("sqlite:trued.db"), "sqlite:trued.db");
    }

    #[test]
    fn mask_url_hides_repeated_and_unescaped_passwords() {
        assert_eq!(
            mask_url("postgres://host/db?sslpassword=a&password=b@c"),
            "postgres://host/db?sslpassword=…&password=…"
        );
        assert_eq!(mask_url("postgres://me:a/b?c@host/db"), "postgres://me:…@host/db");
    }
}
