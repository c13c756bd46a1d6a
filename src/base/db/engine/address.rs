//! Parsing of multi-host PostgreSQL URLs.

/// Splits a multi-host URL such as `postgres://me@one:5432,two:5433/trued` into one URL per host,
/// in order. Other URLs are returned unchanged.
pub fn split_hosts(url: &str) -> Vec<String> {
    let (scheme, rest) = match url.split_once("://") {
        Some((scheme, rest)) if scheme.starts_with("postgres") => (scheme, rest),
        _ => return vec![url.to_owned()],
    };
    let (userinfo, hosts, path) = split_authority(rest);
    hosts.split(',').map(|host| format!("{scheme}://{userinfo}{host}{path}")).collect()
}

/// Splits a URL without its scheme into `user:password@`, the hosts and the remainder. The password
/// may contain an unescaped `@`, so the last `@` before the path is the separator.
fn split_authority(rest: &str) -> (&str, &str, &str) {
    let hosts_end = rest.find(['/', '?']).unwrap_or(rest.len());
    let hosts_start = rest[..hosts_end].rfind('@').map_or(0, |at| at + 1);
    (&rest[..hosts_start], &rest[hosts_start..hosts_end], &rest[hosts_end..])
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
