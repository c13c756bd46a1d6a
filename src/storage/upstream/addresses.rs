//! Decides which addresses an upstream may send requests to, with its links and redirects.
//!
//! Without this check, an upstream could make a worker call services that trust the worker's
//! network, such as the API on loopback or a cloud's metadata service.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;

use ipnet::{Ipv4Net, Ipv6Net};
use reqwest::Url;
use trued_runtime::networks::Networks;

/// The blocks of IANA's special-purpose registry that are not globally reachable.
const SPECIAL_V4: [Ipv4Net; 15] = [
    v4([0, 0, 0, 0], 8),        // "this network"; 0.0.0.0 reaches loopback
    v4([10, 0, 0, 0], 8),       // private
    v4([100, 64, 0, 0], 10),    // carrier-grade NAT
    v4([127, 0, 0, 0], 8),      // loopback
    v4([168, 63, 129, 16], 32), // not in the registry: Azure's host agent
    v4([169, 254, 0, 0], 16),   // link-local
    v4([172, 16, 0, 0], 12),    // private
    v4([192, 0, 0, 0], 24),     // protocol assignments
    v4([192, 0, 2, 0], 24),     // documentation
    v4([192, 88, 99, 0], 24),   // 6to4 relays
    v4([192, 168, 0, 0], 16),   // private
    v4([198, 18, 0, 0], 15),    // benchmarking
    v4([198, 51, 100, 0], 24),  // documentation
    v4([203, 0, 113, 0], 24),   // documentation
    v4([224, 0, 0, 0], 3),      // multicast, reserved and broadcast
];
/// All public IPv6 addresses are in this block.
const GLOBAL_UNICAST: Ipv6Net = v6(0x2000, 0, 3);
/// The exceptions within [`GLOBAL_UNICAST`].
const SPECIAL_V6: [Ipv6Net; 4] = [
    v6(0x2001, 0, 23),     // protocol assignments, including Teredo
    v6(0x2001, 0xdb8, 32), // documentation
    v6(0x2002, 0, 16),     // 6to4, which embeds any IPv4 address
    v6(0x3fff, 0, 20),     // documentation
];
/// A gateway translates these to the IPv4 address in their last 32 bits.
const NAT64: Ipv6Net = v6(0x64, 0xff9b, 96);

const fn v4(octets: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::from_octets(octets), prefix)
}

const fn v6(first: u16, second: u16, prefix: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), prefix)
}

/// The addresses that one upstream may name.
#[derive(Debug)]
pub(crate) struct AddressPolicy {
    /// The host in the upstream's URL, which an operator chose.
    host: String,
    /// The port in the upstream's URL, unless it is an SSH URL.
    http_port: Option<u16>,
    /// The address that answered the first request. The upstream controls its name, and could
    /// later point it at any other address.
    answered: OnceLock<IpAddr>,
    allowed: Networks,
}

impl AddressPolicy {
    /// `host` has the form of [`Url::host_str`].
    pub(crate) fn new(host: &str, http_port: Option<u16>, allowed: Networks) -> Self {
        Self { host: host.to_ascii_lowercase(), http_port, answered: OnceLock::new(), allowed }
    }

    /// Records the address at which the upstream answered. Only the first call has an effect.
    pub(crate) fn pin(&self, address: IpAddr) {
        self.answered.get_or_init(|| address.to_canonical());
    }

    /// Whether `url` has the host and port of the upstream's URL.
    pub(crate) fn is_own_server(&self, url: &Url) -> bool {
        url.host_str() == Some(&self.host) && url.port_or_known_default() == self.http_port
    }

    /// Whether a request for `url` may go to `address`.
    pub(crate) fn allows(&self, url: &Url, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_own = if self.is_own_server(url) {
            self.answered.get().is_none_or(|answered| *answered == address)
        } else {
            // A certificate proves that another port belongs to the upstream's host. On loopback
            // that host is ours, and its other ports are other services.
            let is_ours = address.is_loopback() || address.is_unspecified();
            url.scheme() == "https" && url.host_str() == Some(&self.host) && !is_ours
        };
        is_own || is_public(address) || self.allowed.contains(address)
    }
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !SPECIAL_V4.iter().any(|block| block.contains(&address)),
        IpAddr::V6(address) if NAT64.contains(&address) => {
            address.octets().last_chunk::<4>().is_some_and(|octets| is_public((*octets).into()))
        }
        IpAddr::V6(address) => {
            GLOBAL_UNICAST.contains(&address)
                && !SPECIAL_V6.iter().any(|block| block.contains(&address))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::http::literal_address;

    fn allows(policy: &AddressPolicy, url: &str, address: &str) -> bool {
        policy.allows(&url.parse().unwrap(), address.parse().unwrap())
    }

    #[test]
    fn only_public_and_listed_addresses_are_allowed_in_any_spelling() {
        let policy = AddressPolicy::new("forge.example", None, "10.9.0.0/16".parse().unwrap());
        let allows = |host: &str| {
            let url = format!("http://{host}/").parse().unwrap();
            policy.allows(&url, literal_address(&url).unwrap())
        };
        let refused = "127.0.0.1 127.1 2130706433 0x7f.1 0177.0.0.1 127.0.0.1. %31%32%37.0.0.1 0 \
             0.0.0.0 10.0.0.1 172.31.255.255 192.168.1.1 169.254.169.254 100.100.100.200 \
             192.0.0.192 198.19.0.1 224.0.0.1 255.255.255.255 [::] [::1] [::ffff:127.0.0.1] \
             [::ffff:a9fe:a9fe] [::127.0.0.1] [::ffff:0:7f00:1] [64:ff9b::10.0.0.1] \
             [64:ff9b:1::1] [2002:7f00:1::] [2001::1] [fe80::1] [fec0::1] [fd00:ec2::254] \
             [ff02::1]";
        for host in refused.split(' ') {
            assert!(!allows(host), "{host}");
        }
        let allowed = "1.1.1.1 172.32.0.1 100.128.0.1 [2606:4700::1] [::ffff:1.1.1.1] \
             [64:ff9b::1.1.1.1] 10.9.1.1 [::ffff:10.9.1.1]";
        for host in allowed.split(' ') {
            assert!(allows(host), "{host}");
        }
    }

    #[test]
    fn own_server_cannot_be_rebound_to_another_private_address() {
        let policy = AddressPolicy::new("forge.example", Some(80), Networks::default());
        assert!(allows(&policy, "http://forge.example/", "10.0.0.1"));
        policy.pin("10.0.0.1".parse().unwrap());
        assert!(allows(&policy, "http://forge.example/", "10.0.0.1"));
        for address in ["10.0.0.2", "127.0.0.1", "169.254.169.254"] {
            assert!(!allows(&policy, "http://forge.example/", address), "{address}");
        }
        assert!(!allows(&policy, "http://other.example/", "10.0.0.1"));
    }

    #[test]
    fn other_ports_of_the_host_need_https_and_are_never_loopback() {
        let policy = AddressPolicy::new("Forge.example", None, Networks::default());
        assert!(allows(&policy, "https://forge.example:3000/", "10.0.0.1"));
        assert!(!allows(&policy, "http://forge.example/", "10.0.0.1"));
        assert!(!allows(&policy, "https://forge.example/", "127.0.0.1"));
        assert!(!allows(&policy, "https://other.example/", "10.0.0.1"));
    }
}
