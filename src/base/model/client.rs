//! The Git client on whose behalf a router or an agent does work.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// Request header in which a router names the client to an agent. See [`Client::to_header`].
pub const CLIENT_HEADER: &str = "trued-client";

/// Longer user names are cut off, because they end up in logs and in the push log. This is the
/// limit on a subject in OIDC.
pub const MAX_USER_CHARS: usize = 255;

/// A user at an address. Agents trust this value, because routers are authenticated.
///
/// The default stands for work that no Git client requested, such as a ref update through the API.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Client {
    /// The name returned by the authorizer, or empty before authentication.
    pub user: String,
    /// The client's IPv4 address or IPv6 network.
    pub address: IpAddr,
}

impl Client {
    /// Creates a client. Removes control characters from `user` and truncates it.
    pub fn new(user: &str, address: IpAddr) -> Self {
        let user = user.chars().filter(|c| !c.is_control()).take(MAX_USER_CHARS).collect();
        Self { user, address }
    }

    /// Creates a client that is known only by its address.
    pub const fn unauthenticated(address: IpAddr) -> Self {
        Self { user: String::new(), address }
    }

    /// Returns the client of the reads that a controller makes for an operator.
    pub fn controller() -> Self {
        Self { user: "trued-ui".to_owned(), ..Self::default() }
    }

    /// Encodes the client as `user@address`.
    pub fn to_header(&self) -> String {
        format!("{}@{}", self.user, self.address)
    }

    /// Parses the result of [`Self::to_header`]. Returns `None` if it is malformed.
    pub fn from_header(value: &[u8]) -> Option<Self> {
        let (user, address) = std::str::from_utf8(value).ok()?.rsplit_once('@')?;
        Some(Self::new(user, address.parse().ok()?))
    }
}

impl Default for Client {
    fn default() -> Self {
        Self::unauthenticated(Ipv4Addr::UNSPECIFIED.into())
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.user.is_empty() {
            write!(f, "{}", self.address)
        } else {
            write!(f, "{} at {}", self.user, self.address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_is_bounded() {
        for user in ["", "ci", "ann@example.com", "zoë\r\n", &"x".repeat(10_000)] {
            let client = Client::new(user, "2001:db8::".parse().unwrap());
            let header = client.to_header();
            assert!(
                header.len() <= MAX_USER_CHARS + "@2001:db8::".len() && !header.contains('\n'),
                "{header}"
            );
            assert_eq!(Client::from_header(header.as_bytes()), Some(client));
        }
        assert_eq!(Client::from_header(b"ci@nowhere"), None);
    }
}
