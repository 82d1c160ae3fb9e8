//! Event sockets for other hosts. The sockets' protocol has no authentication, so the gate before a socket admits only
//! hosts that have sent the engine's key over HTTP. Loopback connections don't need the key.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// The hosts that have sent the engine's key.
#[derive(Clone, Default)]
pub(crate) struct AdmittedHosts(Arc<RwLock<HashSet<IpAddr>>>);

impl AdmittedHosts {
    /// Admits a host that has sent the key.
    pub(crate) fn admit(&self, host: IpAddr) {
        let host = host.to_canonical();
        if !self.contains(host) {
            self.0.write().insert(host);
        }
    }

    fn contains(&self, host: IpAddr) -> bool {
        let host = host.to_canonical();
        host.is_loopback() || self.0.read().contains(&host)
    }
}

/// The address of an endpoint that other hosts can reach; `None` for a loopback endpoint.
pub(super) fn public_address(endpoint: &str) -> Option<SocketAddr> {
    let address: SocketAddr = endpoint.strip_prefix("tcp://")?.parse().ok()?;
    (!address.ip().is_loopback()).then_some(address)
}

/// Listens at `address` until `stop`, and connects admitted hosts with the socket at `inner`. Returns the bound address.
pub(super) async fn open(
    address: SocketAddr,
    inner: SocketAddr,
    hosts: AdmittedHosts,
    stop: CancellationToken,
) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(address).await?;
    let bound = listener.local_addr()?;
    tokio::spawn(async move {
        tokio::select! {
            () = serve(listener, inner, hosts, stop.clone()) => {}
            () = stop.cancelled() => {}
        }
    });
    Ok(bound)
}

async fn serve(listener: TcpListener, inner: SocketAddr, hosts: AdmittedHosts, stop: CancellationToken) {
    loop {
        let Ok((mut outside, peer)) = listener.accept().await else {
            // The usual cause is a lack of file descriptors.
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            continue;
        };
        if !hosts.contains(peer.ip()) {
            tracing::warn!(host = %peer.ip(), "closed a connection to the event socket: the host hasn't sent the engine's key");
            continue;
        }
        let stop = stop.clone();
        tokio::spawn(async move {
            let forward = async {
                let mut inside = TcpStream::connect(inner).await?;
                tokio::io::copy_bidirectional(&mut outside, &mut inside).await
            };
            tokio::select! {
                // Either side may close the connection at any time.
                _ = forward => {}
                () = stop.cancelled() => {}
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_hosts_with_the_key_are_admitted() {
        let hosts = AdmittedHosts::default();
        let host = |text: &str| text.parse::<IpAddr>().unwrap();
        assert!(hosts.contains(host("127.0.0.1")) && hosts.contains(host("::ffff:127.0.0.1")));
        assert!(!hosts.contains(host("192.0.2.1")));
        hosts.admit(host("::ffff:192.0.2.1"));
        assert!(hosts.contains(host("192.0.2.1")));
        assert!(!hosts.contains(host("192.0.2.2")));
    }

    #[test]
    fn only_sockets_for_other_hosts_have_a_gate() {
        assert_eq!(public_address("tcp://127.0.0.1:5557"), None);
        assert_eq!(public_address("tcp://[::1]:5557"), None);
        assert!(public_address("tcp://0.0.0.0:5557").is_some());
    }
}
