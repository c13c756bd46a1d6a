//! Parsing of multi-host PostgreSQL URLs.

/// Splits a multi-host URL such as `postgres://me@one:5432,two:5433/trued` into one URL per host,
/// in order. Other URLs are returned unchanged.
pub fn split_hosts(url: &str) -> Vec<String> {
    let Some((scheme, rest)) =
        url.split_once("://").filter(|(scheme, _)| scheme.starts_with("postgres"))
    else {
        return vec![url.to_owned()];
    };
    let (userinfo, hosts, path) = split_authority(rest);
    hosts.split(',').map(|host| format!("{scheme}://{userinfo}{host}{path}")).collect()
}

/// Splits a URL without its scheme into `user:password@`, the hosts and the remainder. The password
/// may contain an unescaped `@`, so the last `@` before the path is the separator.
fn split_authority(rest: &str) -> (&str, &str, &str) {
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let hosts = rest[..end].rfind('@').map_or(0, |at| at + 1);
    (&rest[..hosts], &rest[hosts..end], &rest[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_multi_host_url() {
        assert_eq!(
            split_hosts("postgres://me:p,w@one:5432,two/trued?sslmode=require"),
            [
                "postgres://me:p,w@one:5432/trued?sslmode=require",
                "postgres://me:p,w@two/trued?sslmode=require"
            ]
        );
        assert_eq!(
            split_hosts("postgres:///trued?host=/run/pg"),
            ["postgres:///trued?host=/run/pg"]
        );
        assert_eq!(split_hosts("sqlite:a,b.db"), ["sqlite:a,b.db"]);
    }
}
