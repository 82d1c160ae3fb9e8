//! SGLang's bootstrap rooms. Neither half of a split request succeeds before the other half has reached its engine.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

/// The rooms in which one half waits. Room numbers are random, so all engines of a process can share the map.
static WAITING: Mutex<BTreeMap<u64, oneshot::Sender<()>>> = Mutex::new(BTreeMap::new());

/// Enters the room of a request. For the first half, returns a receiver that closes when the second half enters.
pub(super) fn enter(request: &Value) -> Option<oneshot::Receiver<()>> {
    let (room, mut waiting) = (request["bootstrap_room"].as_u64()?, WAITING.lock());
    waiting.remove(&room).is_none().then(|| {
        let (sender, receiver) = oneshot::channel();
        waiting.insert(room, sender);
        receiver
    })
}
