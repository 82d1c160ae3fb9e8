//! When a node's list of routers can be trusted, and what follows from it.

use std::sync::Weak;
use std::time::{Duration, UNIX_EPOCH};

use cairn_proto::FORGET_ROUTER;
use cairn_proto::v1::RoutersRequest;
use tonic::Status;

use crate::node::Node;
use crate::peers::forwarded;

/// A node has heard of all routers this long after its start.
const ROUTERS_HEARD_AFTER: Duration = Duration::from_millis(3_500);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two copies of the leader's list.
const COMPARED_EVERY: Duration = Duration::from_secs(10);

impl Node {
    /// Waits until all routers that reach the index have reported to this node.
    pub(crate) async fn await_routers(&self) {
        tokio::time::sleep_until((self.started + ROUTERS_HEARD_AFTER).into()).await;
    }

    /// Waits while a router has a later version than the index. The index has then lost revocations, as when its data directories are
    /// replaced by older copies.
    pub(crate) async fn await_version_of_routers(&self) {
        let present_ms = || {
            self.consensus.read(|state| {
                let present = state.registry().configurations.present();
                present.map(|(version, _)| version.stamp.at_ms)
            })
        };
        if present_ms().is_some() {
            self.await_routers().await;
        }
        while present_ms().is_some_and(|at_ms| self.loads.has_router_beyond(at_ms)) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Forgets the routers that the history calls gone. So a node that was down or cut off forgets them too.
    pub(crate) fn forget_gone_routers(&self) {
        let history = self.consensus.read(|state| state.registry().history.clone());
        for change in history.iter().filter(|change| change.action == FORGET_ROUTER) {
            let ago = (UNIX_EPOCH + Duration::from_millis(change.at_ms)).elapsed();
            self.loads.forget_router(&change.detail, ago.unwrap_or_default());
        }
    }

    async fn take_leaders_routers(&self) -> Result<(), Status> {
        let leadership = self.current_leadership();
        if !leadership.leads {
            let (_, address) = leadership
                .leader
                .ok_or_else(|| Status::unavailable("no leader is known"))?;
            let reply = self
                .peers
                .admin(&address)?
                .routers(forwarded(RoutersRequest {}))
                .await?;
            self.loads.adopt_routers(reply.into_inner());
        }
        Ok(())
    }
}

/// Learns which routers have come and gone while this node was down or cut off.
pub(crate) async fn run(node: Weak<Node>) {
    while let Some(node) = node.upgrade().filter(|node| !node.stopping.is_cancelled()) {
        let taken = node.stopping.run_until_cancelled(node.take_leaders_routers()).await;
        drop(node);
        let pause = match taken {
            None => break,
            Some(Ok(())) => COMPARED_EVERY,
            Some(Err(_)) => RETRY_INTERVAL * 10,
        };
        tokio::time::sleep(pause).await;
    }
}
