//! Detects requests that a web page made a browser send: by DNS rebinding, which leaves the page's
//! own name in `Host`, or across sites. Listeners that trust loopback clients need both checks.

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{Uri, header};
use std::net::IpAddr;

/// Whether the request is addressed to a loopback name or address, or to `public_host`, on any
/// port. A request without a host passes, because browsers always send one.
pub fn has_local_host(request: &Request, public_host: Option<&str>) -> bool {
    let Some(authority) = host(request) else {
        // Browsers accept some host names that are not valid in a URI.
        return !request.headers().contains_key(header::HOST);
    };
    let name = authority.host();
    is_loopback(name) || public_host.is_some_and(|public| public.eq_ignore_ascii_case(name))
}

/// Whether browser headers mark the request as cross-site. Other clients do not send these headers.
pub fn is_cross_site(request: &Request) -> bool {
    let header_value =
        |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    if let Some(site) = header_value("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = header_value("origin") else { return false };
    let Ok(origin) = origin.parse::<Uri>() else { return true };
    match (origin.authority(), host(request)) {
        (Some(origin), Some(host)) => origin.as_str() != host.as_str(),
        _ => true,
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let name = host.to_ascii_lowercase();
    address.is_ok_and(|address| address.is_loopback())
        || name == "localhost"
        || name.ends_with(".localhost")
}

/// Returns the host from the `Host` header or the URI.
fn host(request: &Request) -> Option<Authority> {
    let from_header =
        request.headers().get(header::HOST).and_then(|host| host.to_str().ok()?.parse().ok());
    from_header.or_else(|| request.uri().authority().cloned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    #[test]
    fn only_loopback_and_public_hosts_are_local() {
        let is_local = |host: &str| {
            let request = Request::builder().header("host", host).body(Body::empty()).unwrap();
            has_local_host(&request, Some("git.example"))
        };
        for host in ["127.0.0.2:1", "[::1]:1", "LocalHost", "a.localhost", "GIT.example:443"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["evil.example", "localhost.evil.example", "a.git.example", "a{.example", ""] {
            assert!(!is_local(host), "{host}");
        }
        assert!(has_local_host(&Request::new(Body::empty()), None));
    }
}
