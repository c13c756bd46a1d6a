//! Sets and masks the password in a URL, which may list several hosts and so cannot be parsed.

/// Returns the URL with its password set or replaced.
pub fn with_password(url: &str, password: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (user_info, hosts) = rest[..end].rsplit_once('@').unwrap_or(("", &rest[..end]));
    let user = user_info.split(':').next().unwrap_or_default();
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let escaped: String = password
        .bytes()
        .map(|byte| {
            if is_unreserved(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }
        })
        .collect();
    format!("{scheme}://{user}:{escaped}@{hosts}{}", &rest[end..])
}

/// Masks the password in a database URL.
pub fn mask_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    // A password may contain an unescaped @, so the last one before the path ends the user info.
    let masked = match rest[..end].rfind('@') {
        Some(at) => match rest[..at].split_once(':') {
            Some((user, _)) => format!("{user}:…{}", &rest[at..]),
            None => rest.to_owned(),
        },
        None => rest.to_owned(),
    };
    let masked = mask_parameter(&masked);
    format!("{scheme}://{masked}")
}

/// Masks the value of a `password=` query parameter.
fn mask_parameter(rest: &str) -> String {
    let Some(start) = rest.find("password=") else { return rest.to_owned() };
    let from = start + "password=".len();
    let end = rest[from..].find('&').map_or(rest.len(), |length| from + length);
    format!("{}…{}", &rest[..from], &rest[end..])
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
}
