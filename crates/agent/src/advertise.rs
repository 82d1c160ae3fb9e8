//! Determines the URL at which routers reach an engine. The engine is registered under that URL.
//!
//! A loopback address means another engine on every host, and so is only used if the index is on loopback, too: then
//! everything runs on this machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use cairn_net::security::is_link_local;
use cairn_telemetry::ConfigWarning;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use url::Url;

use crate::config::{Config, EngineConfig};

/// Timeout of the connection that checks whether an engine listens on this host's own address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why no URL can be advertised for an engine.
#[derive(Debug, thiserror::Error)]
pub enum AdvertiseError {
    /// The engine is on loopback, and this host has no other address towards the index.
    #[error(
        "{url} is a loopback address, which routers on other hosts can't reach, and this host's own address isn't known: {cause}; \
         set advertise = \"ADDRESS\" under [agent]"
    )]
    NoAddress {
        /// URL of the engine.
        url: String,
        /// Why the address isn't known.
        cause: String,
    },
}

/// Finds the URLs to advertise.
#[derive(Debug)]
pub struct Advertiser {
    /// The configured address of this host; empty if there is none.
    configured: String,
    /// Host and port of each configured index node.
    index: Vec<(String, u16)>,
    /// The same with the learned members, for when the configured names no longer resolve.
    members: Vec<(String, u16)>,
    /// This host's own addresses towards the index, once known. Empty if the whole index is on loopback.
    own: OnceCell<Vec<IpAddr>>,
}

impl Advertiser {
    /// Takes the addresses from a valid configuration, and those of all known `members` of the index.
    #[must_use]
    pub fn new(config: &Config, members: &[String]) -> Self {
        let address = |url: &String| {
            let scheme = if url.contains("://") { "" } else { "http://" };
            let url = Url::parse(&[scheme, url].concat()).ok()?;
            Some((bare_host(&url)?, url.port_or_known_default()?))
        };
        Self {
            configured: config.agent.advertise.clone(),
            index: config.index.iter().filter_map(address).collect(),
            members: members.iter().filter_map(address).collect(),
            own: OnceCell::new(),
        }
    }

    /// The URL of an engine for routers, without a trailing slash. Sends nothing but requests for the names of index nodes.
    ///
    /// # Errors
    /// When the engine is on loopback, the index isn't, and this host's own address isn't known.
    pub async fn url(&self, engine: &EngineConfig) -> Result<String, AdvertiseError> {
        let configured = engine.url.trim_end_matches('/').to_owned();
        if let Some(advertised) = &engine.advertise {
            return Ok(advertised.trim_end_matches('/').to_owned());
        }
        let Some((url, loopback)) = on_loopback(&configured) else {
            return Ok(configured);
        };
        if !self.configured.is_empty() {
            return Ok(with_host(url, &self.configured));
        }
        let find = || async {
            match Self::find_own(&self.index).await {
                Err(_) if self.members != self.index => Self::find_own(&self.members).await,
                found => found,
            }
        };
        let own = self.own.get_or_try_init(find).await;
        let own = own.map_err(|cause| AdvertiseError::NoAddress {
            url: configured.clone(),
            cause,
        })?;
        // An engine that listens on all addresses of one family can't be reached at one of the other.
        let same_family = own.iter().find(|address| address.is_ipv4() == loopback.is_ipv4());
        match same_family.or(own.first()) {
            Some(address) => Ok(with_host(url, &address.to_string())),
            None => Ok(configured),
        }
    }

    /// Like [`Advertiser::url`] for a running engine. An engine that listens on loopback only keeps its URL, with a
    /// warning.
    ///
    /// # Errors
    /// As [`Advertiser::url`].
    pub async fn reachable_url(&self, engine: &EngineConfig) -> Result<String, AdvertiseError> {
        let (url, advertised) = (engine.url.trim_end_matches('/'), self.url(engine).await?);
        let setting = format!("engine {url}");
        let is_derived = engine.advertise.is_none() && self.configured.is_empty() && advertised != url;
        // An engine that has just stopped refuses both.
        if is_derived && refuses(&advertised).await && !refuses(url).await {
            let problem = "listens on loopback only, so routers on other hosts can't reach it";
            let remedy = format!(
                "start it with --host 0.0.0.0, or, if all routers run on this host, set advertise = \"{url}\" under its [[engine]]"
            );
            ConfigWarning::new(setting, problem, remedy).costly().report();
            return Ok(url.to_owned());
        }
        ConfigWarning::withdraw(&setting);
        Ok(advertised)
    }

    /// This host's addresses on the routes to the index nodes; none if all of these are on loopback. The error says why
    /// the addresses aren't known.
    async fn find_own(nodes: &[(String, u16)]) -> Result<Vec<IpAddr>, String> {
        let mut own = Vec::new();
        let mut problem = None;
        for (host, port) in nodes {
            match lookup_host((host.as_str(), *port)).await {
                Ok(addresses) => {
                    for address in addresses.filter(|address| !address.ip().is_loopback()) {
                        match source_address(address) {
                            Ok(source) if source.is_loopback() => {}
                            Ok(source) if is_link_local(source) => {
                                problem = Some(format!("it has only the link-local address {source} towards {host}"));
                            }
                            Ok(source) if own.contains(&source) => {}
                            Ok(source) => own.push(source),
                            Err(error) => problem = Some(format!("no route to the index node {address} ({error})")),
                        }
                    }
                }
                Err(error) => problem = Some(format!("the index node {host} can't be found ({error})")),
            }
        }
        match problem {
            Some(problem) if own.is_empty() => Err(problem),
            Some(_) | None => Ok(own),
        }
    }
}

/// The address from which this host would connect to `to`. Connecting a UDP socket only looks up the route and sends nothing.
fn source_address(to: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// The host of a URL, as written before a port: an IPv6 address is in brackets.
#[must_use]
pub fn host(url: &str) -> Option<String> {
    Url::parse(url).ok()?.host_str().map(str::to_owned)
}

/// The parsed URL and address, if only processes on this host can connect there.
fn on_loopback(url: &str) -> Option<(Url, IpAddr)> {
    let url = Url::parse(url).ok()?;
    let host = bare_host(&url)?;
    if host == "localhost" || host.ends_with(".localhost") {
        return Some((url, Ipv4Addr::LOCALHOST.into()));
    }
    let address = host.parse::<IpAddr>().ok()?.to_canonical();
    (address.is_loopback() || address.is_unspecified()).then_some((url, address))
}

fn bare_host(url: &Url) -> Option<String> {
    let host = url.host_str()?;
    Some(host.trim_start_matches('[').trim_end_matches(']').to_owned())
}

fn with_host(mut url: Url, host: &str) -> String {
    let changed = match host.parse::<IpAddr>() {
        Ok(address) => url.set_ip_host(address).is_ok(),
        Err(_) => url.set_host(Some(host)).is_ok(),
    };
    debug_assert!(changed, "the configuration check accepts only hosts");
    url.as_str().trim_end_matches('/').to_owned()
}

/// Whether a connection to `url` is refused. A firewall may drop packets from a host to itself, so silence is no
/// evidence.
async fn refuses(url: &str) -> bool {
    let address = Url::parse(url)
        .ok()
        .and_then(|url| Some((bare_host(&url)?, url.port_or_known_default()?)));
    let Some(address) = address else { return false };
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advertiser(index: &[&str], configured: &str) -> Advertiser {
        let mut config = Config {
            index: index.iter().map(|&url| url.to_owned()).collect(),
            ..Config::default()
        };
        config.agent.advertise = configured.to_owned();
        Advertiser::new(&config, &config.index)
    }

    async fn url(advertiser: &Advertiser, engine: &str) -> String {
        advertiser.url(&EngineConfig::at(engine)).await.unwrap()
    }

    #[tokio::test]
    async fn loopback_stays_if_the_index_is_on_loopback() {
        for index in ["http://127.0.0.1:7400", "http://localhost:7400", "http://[::1]:7400"] {
            let advertiser = advertiser(&[index], "");
            assert_eq!(
                url(&advertiser, "http://127.0.0.1:8000/").await,
                "http://127.0.0.1:8000"
            );
        }
    }

    #[tokio::test]
    async fn configured_address_replaces_only_loopback() {
        let one = advertiser(&["http://127.0.0.1:7400"], "10.0.0.9");
        for (engine, expected) in [
            ("http://127.0.0.1:8000", "http://10.0.0.9:8000"),
            ("http://localhost:8000/", "http://10.0.0.9:8000"),
            ("http://0.0.0.0:8000", "http://10.0.0.9:8000"),
            ("https://[::1]:8443", "https://10.0.0.9:8443"),
            ("http://gpu-3:8000", "http://gpu-3:8000"),
            ("http://10.0.0.7:8000/", "http://10.0.0.7:8000"),
        ] {
            assert_eq!(url(&one, engine).await, expected, "{engine}");
        }
        let named = advertiser(&["http://127.0.0.1:7400"], "gpu-3.example");
        assert_eq!(url(&named, "http://127.0.0.1:8000").await, "http://gpu-3.example:8000");
        let v6 = advertiser(&["http://127.0.0.1:7400"], "fd00::9");
        assert_eq!(url(&v6, "http://127.0.0.1:8000").await, "http://[fd00::9]:8000");
        assert_eq!(host("http://[fd00::9]:8000").as_deref(), Some("[fd00::9]"));
        let mut engine = EngineConfig::at("http://127.0.0.1:8000");
        engine.advertise = Some("http://127.0.0.1:8000/".to_owned());
        assert_eq!(one.url(&engine).await.unwrap(), "http://127.0.0.1:8000");
    }

    #[tokio::test]
    async fn unknown_address_is_an_error_with_a_remedy() {
        // A link-local address without an interface has no route on any machine.
        let advertiser = advertiser(&["http://127.0.0.1:7400", "https://[fe80::1]:7400"], "");
        let error = advertiser
            .url(&EngineConfig::at("http://127.0.0.1:8000"))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("fe80::1") && error.contains("under [agent]"), "{error}");
        assert_eq!(url(&advertiser, "http://10.0.0.7:8000").await, "http://10.0.0.7:8000");
    }
}
