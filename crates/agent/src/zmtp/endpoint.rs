//! Addresses of event and replay sockets in ZeroMQ's notation: `tcp://host:port` or `ipc://path`.

use std::fmt;
use std::net::IpAddr;

/// Address of an event or replay socket.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Endpoint {
    /// A TCP socket.
    Tcp {
        /// Host name or IP address without brackets, or `*` for all interfaces.
        host: String,
        /// Port. 0 when listening: any free port.
        port: u16,
    },
    /// A Unix socket.
    Ipc {
        /// Path of the socket file.
        path: String,
    },
}

/// Error for a string that is not a valid endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("endpoint {text:?} is invalid: {fault}; write tcp://HOST:PORT or ipc://PATH")]
pub struct InvalidEndpoint {
    /// The string, truncated to 200 characters.
    pub text: String,
    /// What is wrong.
    pub fault: &'static str,
}

impl Endpoint {
    /// Parses an endpoint.
    ///
    /// # Errors
    /// When the scheme, host, port or path is invalid.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        let fault = |fault| InvalidEndpoint {
            text: text.chars().take(200).collect(),
            fault,
        };
        if let Some(path) = text.strip_prefix("ipc://") {
            return if path.is_empty() {
                Err(fault("the path is empty"))
            } else {
                Ok(Self::Ipc { path: path.to_owned() })
            };
        }
        let rest = text
            .strip_prefix("tcp://")
            .ok_or_else(|| fault("it must begin with tcp:// or ipc://"))?;
        let (host, port) = rest.rsplit_once(':').ok_or_else(|| fault("it has no port"))?;
        let port = if port == "*" {
            0
        } else {
            port.parse().map_err(|_| fault("the port must be from 0 to 65535"))?
        };
        let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
        if host.is_empty() || host.contains(['/', ' ', '[', ']']) {
            return Err(fault("it has no valid host"));
        }
        Ok(Self::Tcp {
            host: host.to_owned(),
            port,
        })
    }

    /// Whether the host stands for all interfaces, as in an engine's own configuration.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        match self {
            Self::Tcp { host, .. } => host == "*" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()),
            Self::Ipc { .. } => false,
        }
    }

    /// The endpoint to connect to: a wildcard host is replaced by `engine_host`, the host of the engine's HTTP API.
    #[must_use]
    pub fn reached_by(&self, engine_host: &str) -> Self {
        match self {
            Self::Tcp { port, .. } if self.is_wildcard() => Self::Tcp {
                host: engine_host.to_owned(),
                port: *port,
            },
            Self::Tcp { .. } | Self::Ipc { .. } => self.clone(),
        }
    }

    /// The endpoint of a data-parallel rank, if `self` is that of rank 0: engines add the rank to the port. `None` if
    /// there is no such port.
    #[must_use]
    pub fn of_rank(&self, rank: u32) -> Option<Self> {
        match self {
            Self::Tcp { host, port } => {
                let port = u16::try_from(u32::from(*port) + rank).ok()?;
                Some(Self::Tcp {
                    host: host.clone(),
                    port,
                })
            }
            Self::Ipc { .. } => (rank == 0).then(|| self.clone()),
        }
    }

    /// Whether only processes on this machine can connect to the endpoint.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Tcp { host, .. } => host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()),
            Self::Ipc { .. } => true,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "tcp://[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "tcp://{host}:{port}"),
            Self::Ipc { path } => write!(f, "ipc://{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_in_zeromq_notation_are_parsed() {
        for (text, wildcard, shown) in [
            ("tcp://*:5557", true, "tcp://*:5557"),
            ("tcp://0.0.0.0:5557", true, "tcp://0.0.0.0:5557"),
            ("tcp://[::]:5557", true, "tcp://[::]:5557"),
            ("tcp://10.0.0.5:5557", false, "tcp://10.0.0.5:5557"),
            ("ipc:///run/kv.sock", false, "ipc:///run/kv.sock"),
        ] {
            let endpoint = Endpoint::parse(text).unwrap();
            assert_eq!(endpoint.is_wildcard(), wildcard, "{text}");
            assert_eq!(endpoint.to_string(), shown);
        }
        for text in [
            "",
            "udp://x:1",
            "tcp://x",
            "tcp://:1",
            "tcp://x:70000",
            "tcp://[[::1]]:1",
            "ipc://",
        ] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rank_is_added_to_port_and_wildcard_host_is_replaced() {
        let endpoint = Endpoint::parse("tcp://*:5557").unwrap();
        assert_eq!(
            endpoint.reached_by("::1").of_rank(3).unwrap().to_string(),
            "tcp://[::1]:5560"
        );
        assert!(Endpoint::parse("tcp://*:65535").unwrap().of_rank(1).is_none());
        assert!(Endpoint::parse("ipc:///x").unwrap().of_rank(1).is_none());
    }
}
