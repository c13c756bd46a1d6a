//! Determines a client's address, from the TCP peer or from the header of a trusted proxy.

use crate::networks::{Networks, host_network};
use axum::http::HeaderMap;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use trued_model::settings::format::Format;

/// The address of the client that sent a request: the TCP peer, or the address that a trusted proxy
/// forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientAddress(pub IpAddr);

impl ClientAddress {
    /// Returns the address to which limits apply, which is the same for all addresses of a host.
    pub fn network(self) -> IpAddr {
        host_network(self.0)
    }
}

impl std::fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.0, f)
    }
}

/// The networks of proxies that append their client's address to `X-Forwarded-For`. Parsed from
/// addresses and CIDR blocks separated by whitespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Networks);

impl FromStr for TrustedProxies {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self)
    }
}

impl TrustedProxies {
    /// The format of a setting of this type.
    pub fn format() -> Format<Self> {
        Networks::format().wrapped(Self, |proxies| proxies.0.clone())
    }

    /// Returns the rightmost address that is not a proxy, starting with `peer`. The client controls
    /// every entry to the left of it. A malformed entry ends the search at the proxy that added it.
    pub(super) fn client_address(&self, peer: IpAddr, headers: &HeaderMap) -> ClientAddress {
        // Split bytes, not text: invalid UTF-8 from the client must not hide the proxy's entry.
        let mut forwarded = headers
            .get_all("x-forwarded-for")
            .into_iter()
            .rev()
            .flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
        let mut client = peer.to_canonical();
        while self.0.contains(client) {
            let Some(previous) = forwarded.next().and_then(parse_entry) else { break };
            client = previous.to_canonical();
        }
        ClientAddress(client)
    }
}

/// Parses an address. Some proxies add the port.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim();
    text.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|address| address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    fn client(peer: &str, values: &[&[u8]]) -> String {
        let proxies: TrustedProxies = "10.0.0.0/8 ::1".parse().unwrap();
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append("x-forwarded-for", HeaderValue::from_bytes(value).unwrap());
        }
        proxies.client_address(peer.parse().unwrap(), &headers).to_string()
    }

    #[test]
    fn client_is_the_rightmost_address_that_is_not_a_proxy() {
        assert_eq!(client("192.0.2.1", &[b"192.0.2.9"]), "192.0.2.1");
        assert_eq!(client("10.0.0.1", &[]), "10.0.0.1");
        assert_eq!(client("10.0.0.1", &[b"192.0.2.9, 192.0.2.1, 10.0.0.2"]), "192.0.2.1");
        assert_eq!(client("::ffff:10.0.0.1", &[b"192.0.2.9", b"192.0.2.1:443"]), "192.0.2.1");
        assert_eq!(client("::1", &[b"\xff, 2001:db8::1"]), "2001:db8::1");
        assert_eq!(client("10.0.0.1", &[b"192.0.2.9, unknown"]), "10.0.0.1");
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_prefix() {
        let network = |text: &str| ClientAddress(text.parse().unwrap()).network().to_string();
        assert_eq!(network("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
        assert_eq!(network("::ffff:192.0.2.1"), "192.0.2.1");
    }

    #[test]
    fn invalid_proxy_is_named() {
        let error = "10.0.0.0/8 proxy.example".parse::<TrustedProxies>().unwrap_err();
        assert!(error.starts_with("\"proxy.example\" is not an address"), "{error}");
    }
}
