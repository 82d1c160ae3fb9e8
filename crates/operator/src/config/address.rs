//! The address at which a host is reached.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use cairn_net::security::is_link_local;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

/// An IP address or DNS name that other hosts can use. The text is safe as a file name, in TOML and in a shell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Address {
    Ip(IpAddr),
    Name(String),
}

impl Address {
    /// `HOST:PORT`, with brackets around an IPv6 address.
    pub fn with_port(&self, port: u16) -> String {
        match self {
            Self::Ip(ip) => SocketAddr::new(*ip, port).to_string(),
            Self::Name(name) => format!("{name}:{port}"),
        }
    }

    /// Where the host listens. With an IP address, the port stays closed on the host's other networks.
    pub fn listen(&self, port: u16) -> SocketAddr {
        match self {
            Self::Ip(ip) => SocketAddr::new(*ip, port),
            Self::Name(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unreachable = || format!("other hosts can't reach a host at {text}; use its address on their network");
        if let Ok(ip) = text.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            let is_usable = !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || is_link_local(ip));
            return is_usable.then_some(Self::Ip(ip)).ok_or_else(unreachable);
        }
        if DnsName::try_from(text).is_err() {
            return Err(format!(
                "{text:?} is neither an IP address nor a DNS name; write one such as 10.0.0.1 or gpu-1.example.com, without \
                 user, scheme or port"
            ));
        }
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        (name != "localhost")
            .then_some(Self::Name(name))
            .ok_or_else(unreachable)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => write!(f, "{ip}"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}
