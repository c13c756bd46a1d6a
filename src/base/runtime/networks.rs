//! Sets of IP addresses: those that the configuration lists, and those of one host.

use ipnet::IpNet;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use trued_model::settings::format::{Format, list};

/// Parsed from addresses and CIDR blocks separated by whitespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl FromStr for Networks {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split_whitespace().map(parse_network).collect::<Result<_, _>>().map(Self)
    }
}

fn parse_network(word: &str) -> Result<IpNet, String> {
    let network = word.parse::<IpNet>().or_else(|_| word.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| format!("{word:?} is not an address or a block such as 10.0.0.0/8"))
}

impl Networks {
    /// The format of a setting of this type.
    pub fn format() -> Format<Self> {
        let network = Format::new("an address or CIDR block", parse_network, IpNet::to_string);
        list("addresses or CIDR blocks", network).wrapped(Self, |networks| networks.0.clone())
    }

    /// Whether any network contains `address`. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }
}

/// Returns an IPv4 address itself, or the /64 prefix of an IPv6 address, because one host can use
/// its whole prefix.
pub(crate) fn host_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}
