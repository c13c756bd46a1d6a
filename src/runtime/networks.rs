//! Sets of IP addresses, as the configuration writes them.

use ipnet::IpNet;
use std::net::IpAddr;
use std::str::FromStr;

/// Parsed from addresses and CIDR blocks separated by whitespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl FromStr for Networks {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |word: &str| {
            let network =
                word.parse::<IpNet>().or_else(|_| word.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| format!("{word:?} is not an address or a block such as 10.0.0.0/8"))
        };
        text.split_whitespace().map(parse).collect::<Result<_, _>>().map(Self)
    }
}

impl Networks {
    /// Whether any network contains `address`. An IPv4-mapped address counts as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }
}
