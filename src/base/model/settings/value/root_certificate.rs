//! Gives a PostgreSQL URL a default file of certificate authorities.

use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

/// Adds `file` as `sslrootcert` to a URL that verifies the server but names no such file.
pub fn with_root_certificate(url: &str, file: &Path) -> String {
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let parameters = || query.split('&').filter_map(|parameter| parameter.split_once('='));
    // The driver accepts several spellings.
    let verifies = parameters()
        .any(|(key, mode)| matches!(key, "sslmode" | "ssl-mode") && mode.starts_with("verify-"));
    let has_file =
        parameters().any(|(key, _)| matches!(key, "sslrootcert" | "ssl-root-cert" | "ssl-ca"));
    if !verifies || has_file {
        return url.to_owned();
    }
    let escaped = percent_encode(file.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC);
    format!("{url}&sslrootcert={escaped}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_file_only_where_one_is_needed() {
        let add = |url| with_root_certificate(url, Path::new("/a&b"));
        assert_eq!(
            add("postgres://h,i/db?sslmode=verify-full"),
            "postgres://h,i/db?sslmode=verify-full&sslrootcert=%2Fa%26b"
        );
        for url in ["", "sqlite:a.db", "postgres://h/db?sslmode=verify-ca&sslrootcert=/own"] {
            assert_eq!(add(url), url);
        }
    }
}
