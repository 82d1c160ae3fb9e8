//! The setting `peer_address`: where other engines fetch an engine's cached blocks.

use super::is_host;

/// Stands for the host of each rank.
const OWN_HOST: &str = "*";
/// The address is a part of a registration, whose size is limited.
const BYTES_MAX: usize = 160;

/// A valid value of the setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerAddress<'a> {
    /// `None` for the host of each rank.
    pub host: Option<&'a str>,
    /// The port of rank 0.
    pub port: u16,
}

impl<'a> PeerAddress<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, String> {
        let parsed = text.rsplit_once(':').and_then(|(host, port)| {
            let port = port.parse().ok().filter(|port| *port > 0)?;
            let is_plain = host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            match host {
                OWN_HOST => Some(Self { host: None, port }),
                _ => (is_plain && is_host(host) && host != "0.0.0.0").then_some(Self { host: Some(host), port }),
            }
        });
        parsed.filter(|_| text.len() <= BYTES_MAX).ok_or_else(|| {
            format!(
                "{text:?} is invalid; write the IPv4 address or name at which other engines connect, and the port, such as \
                 \"10.0.0.5:5710\", or \"{OWN_HOST}:5710\" for the engine's own host"
            )
        })
    }

    /// The setting for a port on the engine's own host.
    pub(crate) fn on_own_host(port: u16) -> String {
        format!("{OWN_HOST}:{port}")
    }

    /// The address of a rank that runs on `own_host`. `rank` counts over all API servers of the engine.
    pub(crate) fn of_rank(self, own_host: &str, rank: u32) -> Option<String> {
        let port = self.port.checked_add(u16::try_from(rank).ok()?)?;
        Some(format!("{}:{port}", self.host.unwrap_or(own_host)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_has_its_port_on_the_named_or_its_own_host() {
        let of = |text, rank| PeerAddress::parse(text).unwrap().of_rank("own", rank);
        assert_eq!(of("gpu-1:5710", 0).as_deref(), Some("gpu-1:5710"));
        assert_eq!(of("*:5710", 3).as_deref(), Some("own:5713"));
        assert_eq!(of("*:65535", 1), None);
    }

    #[test]
    fn address_needs_a_host_that_peers_can_dial_and_a_port() {
        for text in [
            "",
            "5710",
            ":5710",
            "h",
            "h:0",
            "h:65536",
            "0.0.0.0:1",
            "tcp://h:1",
            "h;leaving:1",
        ] {
            assert!(PeerAddress::parse(text).is_err(), "{text}");
        }
    }
}
