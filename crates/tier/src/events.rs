//! Keyspace events: what happened to a key, for subscribers that follow the content of the tier.

use std::sync::Arc;

use tokio::sync::mpsc;

/// Maximum number of queued events per subscriber. A subscriber that falls further behind is disconnected, and must
/// list the keys again.
const QUEUE_MAX: usize = 1 << 16;
/// Maximum number of subscribers per user.
pub const SUBSCRIBERS_MAX: usize = 64;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key's value was stored.
    Set,
    /// A client deleted the key.
    Del,
    /// The key was removed to make space.
    Evicted,
}

impl Change {
    /// The name of the event in Redis.
    pub fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Del => "del",
            Self::Evicted => "evicted",
        }
    }
}

/// A change of a key.
#[derive(Clone, Debug)]
pub struct Event {
    /// What happened.
    pub change: Change,
    /// The key.
    pub name: Arc<[u8]>,
}

/// The subscribers to the keys of one user.
#[derive(Debug, Default)]
pub struct Subscribers(Vec<mpsc::Sender<Event>>);

impl Subscribers {
    /// Sends all events from now on to a new subscriber. `None`: there are too many.
    pub fn add(&mut self) -> Option<mpsc::Receiver<Event>> {
        self.0.retain(|subscriber| !subscriber.is_closed());
        if self.0.len() >= SUBSCRIBERS_MAX {
            return None;
        }
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.0.push(sender);
        Some(receiver)
    }

    /// Sends an event. Drops subscribers that have left or are too slow; the latter see the end of the event stream.
    pub fn send(&mut self, change: Change, name: &Arc<[u8]>) {
        self.0.retain(|subscriber| {
            let name = name.clone();
            subscriber.try_send(Event { change, name }).is_ok()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_subscriber_is_dropped_after_the_queued_events() {
        let mut subscribers = Subscribers::default();
        let mut slow = subscribers.add().unwrap();
        let name: Arc<[u8]> = Arc::from(&b"key"[..]);
        for _ in 0..=QUEUE_MAX {
            subscribers.send(Change::Set, &name);
        }
        let mut received = 0;
        while slow.recv().await.is_some() {
            received += 1;
        }
        assert_eq!(received, QUEUE_MAX);
        assert!(subscribers.0.is_empty());
    }

    #[test]
    fn number_of_subscribers_is_bounded() {
        let mut subscribers = Subscribers::default();
        let mut receivers: Vec<_> = (0..SUBSCRIBERS_MAX).map(|_| subscribers.add().unwrap()).collect();
        assert!(subscribers.add().is_none());
        receivers.pop();
        assert!(subscribers.add().is_some());
    }
}
