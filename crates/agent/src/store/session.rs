//! One session with a store: subscribes to the events of all its nodes, lists their keys, and passes both on.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_net::redis::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::connection::{Access, Connection, StoreError};
use crate::config::StoreAddress;

/// Keys per page of a listing. The store handles one page in less than a millisecond.
const PAGE_KEYS: &[u8] = b"1000";
/// Messages that wait to be processed, each with a page of keys at most. When this and the socket's buffers are full, the store
/// closes the connection, and everything is listed again.
const QUEUE_MESSAGES: usize = 256;
/// Interval at which the nodes' numbers of keys are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The events that are needed: of all keys, for generic commands, strings, expired and evicted keys.
const WANTED_EVENTS: &str = "E$gxe";

/// What a node has sent.
#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    /// A key was written.
    Stored(Vec<u8>),
    /// A key is gone.
    Removed(Vec<u8>),
    /// Keys that a listing found.
    Listed(Vec<Vec<u8>>),
    /// The listing of a node is complete.
    ListingEnded,
    /// Number of keys of a node, also those that aren't chunks.
    Size {
        /// Position of the node.
        node: usize,
        /// Number of its keys.
        keys: u64,
    },
}

/// A session. Dropping it closes all connections.
pub struct Session {
    messages: mpsc::Receiver<Message>,
    /// One sender for each node.
    list_again: Vec<mpsc::Sender<()>>,
    tasks: JoinSet<StoreError>,
}

impl Session {
    /// Connects to all nodes and subscribes to their events. The listing begins at once.
    ///
    /// # Errors
    /// [`StoreError`] if a node can't be used.
    pub async fn open(access: &Access, address: &StoreAddress) -> Result<Self, StoreError> {
        let mut first = Connection::open(access, &address.host, address.port).await?;
        let slots = slots(&mut first).await?;
        let nodes = match &slots {
            Some(slots) => primaries(slots, &first.node)?,
            None => BTreeSet::from([(address.host.clone(), address.port)]),
        };
        let (sender, messages) = mpsc::channel(QUEUE_MESSAGES);
        let (mut list_again, mut tasks) = (Vec::new(), JoinSet::new());
        let mut opened = Vec::new();
        for (host, port) in nodes {
            let mut commands = Connection::open(access, &host, port).await?;
            check_events(&mut commands, &host, port).await?;
            let mut events = Connection::open(access, &host, port).await?;
            // The pattern ends with `:*`, for all kinds of events.
            let pattern = format!("__keyevent@{}__:*", access.database());
            events.call(&[b"PSUBSCRIBE", pattern.as_bytes()]).await?;
            opened.push((commands, events));
        }
        // No node is listed before all are subscribed: a key may move from one to another.
        for (node, (commands, events)) in opened.into_iter().enumerate() {
            tasks.spawn(read_events(events, sender.clone()));
            let (again, wanted) = mpsc::channel(1);
            list_again.push(again);
            tasks.spawn(list(commands, node, wanted, sender.clone()));
        }
        if let Some(slots) = slots {
            tasks.spawn(watch_slots(first, slots));
        }
        Ok(Self {
            messages,
            list_again,
            tasks,
        })
    }

    /// Number of nodes. Each sends [`Message::ListingEnded`].
    pub fn nodes(&self) -> usize {
        self.list_again.len()
    }

    /// Lists all keys once more.
    pub fn list_again(&self) {
        for node in &self.list_again {
            // A full queue means that the next listing is already requested.
            let _ = node.try_send(());
        }
    }

    /// Waits for messages, and returns all that have arrived.
    ///
    /// # Errors
    /// [`StoreError`] that ended the session.
    pub async fn next(&mut self) -> Result<Vec<Message>, StoreError> {
        let mut messages = Vec::new();
        tokio::select! {
            1..=QUEUE_MESSAGES = self.messages.recv_many(&mut messages, QUEUE_MESSAGES) => Ok(messages),
            Some(ended) = self.tasks.join_next() => Err(ended.unwrap_or_else(|error| StoreError::Protocol {
                node: "the store's task".to_owned(),
                fault: error.to_string(),
            })),
        }
    }
}

/// The slots of a cluster; `None` if the store isn't one.
async fn slots(connection: &mut Connection) -> Result<Option<Value>, StoreError> {
    match connection.call(&[b"CLUSTER", b"SLOTS"]).await {
        Ok(slots) => Ok(Some(slots)),
        // Other stores reject the command.
        Err(StoreError::Rejected { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Host and port of the nodes that own slots. Each entry is `[first, last, [host, port, ...], replicas...]`.
fn primaries(slots: &Value, node: &str) -> Result<BTreeSet<(String, u16)>, StoreError> {
    let own_host = node.rsplit_once(':').map_or(node, |(host, _)| host);
    let primary = |slot: &Value| {
        let primary = slot.list()?.get(2)?.list()?;
        let host = String::from_utf8(primary.first()?.text()?.to_vec()).ok()?;
        let Value::Number(port) = primary.get(1)? else {
            return None;
        };
        // An empty name stands for the node that replied.
        let host = if host.is_empty() { own_host.to_owned() } else { host };
        Some((host, u16::try_from(*port).ok()?))
    };
    let nodes: Option<BTreeSet<_>> = slots.list().and_then(|slots| slots.iter().map(primary).collect());
    match nodes {
        Some(nodes) if !nodes.is_empty() => Ok(nodes),
        Some(_) | None => Err(StoreError::Protocol {
            node: node.to_owned(),
            fault: "the cluster has no slots, or an unknown reply to CLUSTER SLOTS".to_owned(),
        }),
    }
}

/// Fails if the node sends no events.
async fn check_events(connection: &mut Connection, host: &str, port: u16) -> Result<(), StoreError> {
    let setting = match connection.call(&[b"CONFIG", b"GET", b"notify-keyspace-events"]).await {
        Ok(setting) => setting,
        // Some operators of managed stores forbid the command.
        Err(StoreError::Rejected { .. }) => {
            tracing::info!(node = %connection.node, "can't read notify-keyspace-events; assuming that it has {WANTED_EVENTS}");
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let value = setting.list().and_then(|pair| pair.get(1)?.text()).unwrap_or_default();
    let has = |flag: char| value.contains(&(flag as u8)) || flag != 'E' && value.contains(&b'A');
    if WANTED_EVENTS.chars().all(has) {
        return Ok(());
    }
    Err(StoreError::EventsOff {
        node: connection.node.clone(),
        host: host.to_owned(),
        port,
        wanted: WANTED_EVENTS,
    })
}

/// Passes on events until the connection fails.
async fn read_events(mut connection: Connection, messages: mpsc::Sender<Message>) -> StoreError {
    loop {
        let event = match connection.read().await {
            Ok(event) => event,
            Err(error) => return error,
        };
        if let Some(message) = message(event)
            && messages.send(message).await.is_err()
        {
            return connection.invalid("the session has ended");
        }
    }
}

/// What `[pmessage, pattern, channel, key]` means. The channel ends with the name of the event.
fn message(event: Value) -> Option<Message> {
    let Value::List(mut event) = event else { return None };
    let Value::Text(key) = event.pop()? else { return None };
    let channel = event.pop()?;
    let channel = channel.text()?;
    let name = channel
        .iter()
        .rposition(|byte| *byte == b':')
        .map(|at| &channel[at + 1..])?;
    match name {
        b"set" | b"restore" | b"rename_to" | b"copy_to" | b"setrange" | b"append" => Some(Message::Stored(key)),
        b"del" | b"evicted" | b"expired" | b"rename_from" | b"move_from" => Some(Message::Removed(key)),
        _ => None,
    }
}

/// Lists all keys of a node, then checks their number, until another listing is wanted.
async fn list(
    mut connection: Connection,
    node: usize,
    mut wanted: mpsc::Receiver<()>,
    messages: mpsc::Sender<Message>,
) -> StoreError {
    loop {
        let mut cursor = b"0".to_vec();
        loop {
            let page = match connection.call(&[b"SCAN", &cursor, b"COUNT", PAGE_KEYS]).await {
                Ok(page) => page,
                Err(error) => return error,
            };
            let Some((next, keys)) = page_of(page) else {
                return connection.invalid("an unknown reply to SCAN");
            };
            if messages.send(Message::Listed(keys)).await.is_err() {
                return connection.invalid("the session has ended");
            }
            if next == b"0" {
                break;
            }
            cursor = next;
        }
        if messages.send(Message::ListingEnded).await.is_err() {
            return connection.invalid("the session has ended");
        }
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                again = wanted.recv() => match again {
                    Some(()) => break,
                    None => return connection.invalid("the session has ended"),
                },
                _ = ticks.tick() => {}
            }
            let size = match connection.call(&[b"DBSIZE"]).await {
                Ok(size) => size,
                Err(error) => return error,
            };
            if let Value::Number(keys) = size {
                let keys = u64::try_from(keys).unwrap_or(0);
                // If the queue is full, the next number comes in a second.
                let _ = messages.try_send(Message::Size { node, keys });
            }
        }
    }
}

/// The next cursor, and the keys.
fn page_of(page: Value) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
    let Value::List(mut page) = page else { return None };
    let Value::List(keys) = page.pop()? else { return None };
    let Value::Text(next) = page.pop()? else { return None };
    let text = |key| match key {
        Value::Text(key) => Some(key),
        Value::Error(_) | Value::Number(_) | Value::Nil | Value::List(_) => None,
    };
    Some((next, keys.into_iter().map(text).collect::<Option<_>>()?))
}

/// Ends when the slots have changed.
async fn watch_slots(mut connection: Connection, known: Value) -> StoreError {
    loop {
        tokio::time::sleep(CHECK_INTERVAL * 5).await;
        match slots(&mut connection).await {
            Ok(Some(slots)) if slots == known => {}
            Ok(_) => return StoreError::SlotsMoved,
            Err(error) => return error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value {
        Value::Text(text.as_bytes().to_vec())
    }

    #[test]
    fn events_say_whether_a_key_exists() {
        let event = |name: &str| {
            let channel = text(&format!("__keyevent@0__:{name}"));
            message(Value::List(vec![text("pmessage"), text("p"), channel, text("a:b")]))
        };
        assert_eq!(event("set"), Some(Message::Stored(b"a:b".to_vec())));
        for name in ["del", "evicted", "expired"] {
            assert_eq!(event(name), Some(Message::Removed(b"a:b".to_vec())));
        }
        assert_eq!(event("expire"), None);
        assert_eq!(message(Value::Nil), None);
        let confirmation = Value::List(vec![text("psubscribe"), text("p:x"), Value::Number(1)]);
        assert_eq!(message(confirmation), None);
    }

    #[test]
    fn primaries_of_a_cluster_are_found_once() {
        let slot = |host: &str, port| {
            let node = Value::List(vec![text(host), Value::Number(port), text("id")]);
            let replica = Value::List(vec![text("replica"), Value::Number(1), text("id")]);
            Value::List(vec![Value::Number(0), Value::Number(99), node, replica])
        };
        let slots = Value::List(vec![slot("10.0.0.5", 7000), slot("", 7001), slot("10.0.0.5", 7000)]);
        let expected = [("10.0.0.5".to_owned(), 7000), ("10.0.0.9".to_owned(), 7001)];
        assert_eq!(primaries(&slots, "10.0.0.9:7001").unwrap(), BTreeSet::from(expected));
        assert!(primaries(&Value::List(vec![]), "x:1").is_err());
        assert!(primaries(&text("OK"), "x:1").is_err());
    }
}
