//! The cluster's other routers, as seen in load frames.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::pages::routers::GoneRouter;
use crate::trial::Router;

/// A router has gone after this time without a frame. Routers send notes every two seconds.
const GONE_AFTER: Duration = Duration::from_secs(5);
/// More than an index relays the frames of.
const ROUTERS_MAX: usize = 4_096;

/// The time of the latest frame and the URL, by router name.
#[derive(Default)]
pub(crate) struct Routers(Mutex<BTreeMap<String, (Instant, String)>>);

impl Routers {
    /// Records a frame's arrival. Only frames with notes have the router's `url`.
    pub(crate) fn heard(&self, name: &str, url: Option<&str>, now: Instant) {
        let mut all = self.0.lock();
        if !all.contains_key(name) {
            if all.len() == ROUTERS_MAX {
                all.retain(|_, (heard, _)| now < *heard + GONE_AFTER);
            }
            if all.len() < ROUTERS_MAX {
                all.insert(name.to_owned(), (now, String::new()));
            }
        }
        if let Some((heard, known)) = all.get_mut(name) {
            *heard = now;
            url.inspect(|url| (*url).clone_into(known));
        }
    }

    pub(crate) fn list(&self, now: Instant) -> Vec<Router> {
        let all = self.0.lock();
        let present = all.iter().filter(|(_, (heard, _))| now < *heard + GONE_AFTER);
        let describe = |(name, (_, url)): (&String, &(Instant, String))| Router {
            name: name.clone(),
            url: url.clone(),
        };
        present.map(describe).collect()
    }

    /// The routers that have stopped or died, and whose figures are therefore lost.
    pub(crate) fn gone(&self, now: Instant) -> Vec<GoneRouter> {
        let all = self.0.lock();
        let gone = all.iter().filter(|(_, (heard, _))| now >= *heard + GONE_AFTER);
        let describe = |(name, (heard, url)): (&String, &(Instant, String))| GoneRouter {
            name: name.clone(),
            url: url.clone(),
            silent_s: now.duration_since(*heard).as_secs(),
        };
        gone.map(describe).collect()
    }
}

/// The base URL of a router that listens at `bound`. For a wildcard address, the URL has the address from which this
/// host reaches an index node. Blocks while that node's name is resolved.
pub(crate) fn own_url(bound: SocketAddr, has_tls: bool, index: &[String]) -> Option<String> {
    let towards = |node: &String| {
        let authority = node.rsplit("://").next()?.trim_end_matches('/');
        let mut addresses = authority.to_socket_addrs().ok()?;
        let node = addresses.find(|node| node.is_ipv4() == bound.is_ipv4())?;
        // Connecting a UDP socket only looks the route up, and sends nothing.
        let socket = UdpSocket::bind((bound.ip(), 0)).ok()?;
        socket.connect(node).and_then(|()| socket.local_addr()).ok()
    };
    let ip = match bound.ip().is_unspecified() {
        true => index.iter().find_map(towards)?.ip(),
        false => bound.ip(),
    };
    let scheme = if has_tls { "https" } else { "http" };
    Some(format!("{scheme}://{}", SocketAddr::new(ip, bound.port())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_keeps_its_url_until_it_falls_silent() {
        let (routers, start) = (Routers::default(), Instant::now());
        routers.heard("a", Some("http://a:1"), start);
        routers.heard("a", None, start + GONE_AFTER / 2);
        assert_eq!(routers.list(start + GONE_AFTER)[0].url, "http://a:1");
        assert_eq!(routers.gone(start + GONE_AFTER), []);
        routers.heard("b", None, start + 2 * GONE_AFTER);
        assert_eq!(routers.list(start + 2 * GONE_AFTER).len(), 1);
        assert_eq!(routers.gone(start + 2 * GONE_AFTER)[0].url, "http://a:1");
    }

    #[test]
    fn wildcard_becomes_the_address_towards_the_index() {
        let index = ["http://127.0.0.1:7400/".to_owned()];
        let url = |bound: &str, index| own_url(bound.parse().unwrap(), true, index);
        assert_eq!(url("0.0.0.0:80", &index).unwrap(), "https://127.0.0.1:80");
        assert_eq!(url("[::1]:80", &index).unwrap(), "https://[::1]:80");
        assert_eq!(url("0.0.0.0:80", &[]), None);
    }
}
