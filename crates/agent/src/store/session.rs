//! One session with a store: subscribes to the events of all nodes, lists the keys, and passes both on.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use cairn_ingest::EventProof;
use cairn_net::redis::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::cluster::{Node, Topology, slots};
use super::connection::{Access, Connection, StoreError, TIMEOUT};
use crate::status::UnsafeClients;

/// Keys per page of a listing. The store handles one page in less than a millisecond.
const PAGE_KEYS: &[u8] = b"1000";
/// Messages that wait to be processed, each with a page of keys at most. When this and the socket's buffers are full, the store
/// closes the connection, and everything is listed again.
const QUEUE_MESSAGES: usize = 256;
/// Interval at which the nodes' settings, numbers of keys and slots are read.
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
    /// The listing of a node is complete, and so are the events up to the listing's end.
    ListingEnded,
    /// The node at this position has announced a write for the first time.
    FirstEvent(usize),
    /// The result of a node's regular check.
    Checked {
        /// Position of the node.
        node: usize,
        /// Number of keys on the node, including keys that aren't chunks.
        keys: u64,
        /// The node's unsafe clients, if counted.
        clients: Option<UnsafeClients>,
    },
}

/// A task of a session ends only with an error.
type UntilError = Result<Infallible, StoreError>;

/// The connections to a store, which close on drop.
pub struct Session {
    messages: mpsc::Receiver<Message>,
    /// One sender for each node.
    list_again: Vec<mpsc::Sender<()>>,
    tasks: JoinSet<UntilError>,
    /// Whether the settings of all nodes can be read.
    has_settings: bool,
    /// Nodes whose settings can't be read, and that have sent no event yet.
    unproven: BTreeSet<usize>,
}

impl Session {
    /// Connects to all primaries and subscribes to their events. The listing begins at once.
    ///
    /// # Errors
    /// [`StoreError`] if a node can't be used.
    pub async fn open(access: &Access, topology: Topology) -> Result<Self, StoreError> {
        let (sender, messages) = mpsc::channel(QUEUE_MESSAGES);
        let (mut list_again, mut tasks, mut unproven) = (Vec::new(), JoinSet::new(), BTreeSet::new());
        let mut opened = Vec::new();
        for (position, node) in topology.nodes.into_iter().filter(|node| !node.is_replica).enumerate() {
            let mut connection = Connection::open(access, &node.host, node.port).await?;
            let has_settings = check_events(&mut connection, &node).await?;
            if !has_settings {
                tracing::info!(node = %connection.node, "can't read notify-keyspace-events; the store isn't exact until events arrive");
                unproven.insert(position);
            }
            let mut events = Connection::open(access, &node.host, node.port).await?;
            // The pattern ends with `:*`, for all kinds of events.
            let pattern = format!("__keyevent@{}__:*", access.database());
            events.call(&[b"PSUBSCRIBE", pattern.as_bytes()]).await?;
            let commands = Commands {
                connection,
                node,
                position,
                has_settings,
                counts_clients: true,
                messages: sender.clone(),
            };
            opened.push((commands, events));
        }
        if topology.is_partial {
            // Stands for the unknown nodes, whose events never arrive.
            unproven.insert(opened.len());
        }
        // No node is listed before all are subscribed: a key may move from one to another.
        for (commands, events) in opened {
            let ((again, wanted), (ended, listed)) = (mpsc::channel(1), mpsc::channel(1));
            list_again.push(again);
            tasks.spawn(read_events(events, commands.position, listed, sender.clone()));
            tasks.spawn(commands.run(wanted, ended));
        }
        if let Some(slots) = topology.slots {
            tasks.spawn(watch_slots(topology.connection, slots));
        }
        Ok(Self {
            messages,
            list_again,
            tasks,
            has_settings: unproven.is_empty(),
            unproven,
        })
    }

    /// Number of nodes. Each sends [`Message::ListingEnded`].
    pub fn nodes(&self) -> usize {
        self.list_again.len()
    }

    /// Notes a [`Message::FirstEvent`].
    pub fn has_event_of(&mut self, node: usize) {
        self.unproven.remove(&node);
    }

    /// The evidence that all nodes send events.
    pub fn proof(&self) -> EventProof {
        match (self.has_settings, self.unproven.is_empty()) {
            (true, _) => EventProof::Settings,
            (false, true) => EventProof::Received,
            (false, false) => EventProof::Missing,
        }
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
            Some(ended) = self.tasks.join_next() => Err(match ended {
                Ok(Err(error)) => error,
                Err(error) => StoreError::Protocol { node: "the store's task".to_owned(), fault: error.to_string() },
            }),
        }
    }
}

/// Fails if the node's setting turns events off. `false` if the setting can't be read, as on many managed stores.
async fn check_events(connection: &mut Connection, node: &Node) -> Result<bool, StoreError> {
    let setting = connection
        .call_if_allowed(&[b"CONFIG", b"GET", b"notify-keyspace-events"])
        .await?;
    let Some(value) = setting.as_ref().and_then(|pair| pair.list()?.get(1)?.text()) else {
        return Ok(false);
    };
    let has = |flag: char| value.contains(&(flag as u8)) || flag != 'E' && value.contains(&b'A');
    if WANTED_EVENTS.chars().all(has) {
        return Ok(true);
    }
    Err(StoreError::EventsOff {
        node: connection.node.clone(),
        host: node.host.clone(),
        port: node.port,
        wanted: WANTED_EVENTS,
    })
}

/// Passes on the events of a node, and the end of each listing that `listed` reports.
///
/// The reply to a `PING` follows the events of all changes that the listing has seen. The reply also shows that the
/// connection works.
async fn read_events(
    mut connection: Connection,
    node: usize,
    mut listed: mpsc::Receiver<()>,
    messages: mpsc::Sender<Message>,
) -> UntilError {
    let (mut awaits_reply, mut is_first) = (false, true);
    loop {
        let value = if awaits_reply {
            let read = timeout(TIMEOUT, connection.read()).await;
            read.map_err(|_| connection.invalid("the connection for events doesn't respond"))??
        } else {
            tokio::select! {
                value = connection.read() => value?,
                Some(()) = listed.recv() => {
                    connection.send(&[b"PING"]).await?;
                    awaits_reply = true;
                    continue;
                }
            }
        };
        // Sending fails only once the session is dropped, which ends this task too.
        if value.list().and_then(|parts| parts.first()?.text()) != Some(b"pmessage") {
            // An error will do as well, from a store that forbids the command.
            if std::mem::take(&mut awaits_reply) {
                let _ = messages.send(Message::ListingEnded).await;
            }
        } else if let Some(message) = message(value) {
            if matches!(message, Message::Stored(_)) && std::mem::take(&mut is_first) {
                let _ = messages.send(Message::FirstEvent(node)).await;
            }
            let _ = messages.send(message).await;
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
        b"set" | b"restore" | b"rename_to" | b"copy_to" | b"move_to" | b"setrange" | b"append" => {
            Some(Message::Stored(key))
        }
        b"del" | b"evicted" | b"expired" | b"rename_from" | b"move_from" => Some(Message::Removed(key)),
        _ => None,
    }
}

/// The command connection to a node.
struct Commands {
    connection: Connection,
    node: Node,
    position: usize,
    /// What a node doesn't reveal isn't requested again, since stores log forbidden commands.
    has_settings: bool,
    counts_clients: bool,
    messages: mpsc::Sender<Message>,
}

impl Commands {
    /// Lists all keys, then checks the node until another listing is wanted.
    async fn run(mut self, mut wanted: mpsc::Receiver<()>, ended: mpsc::Sender<()>) -> UntilError {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.list().await?;
            let _ = ended.send(()).await;
            loop {
                tokio::select! {
                    Some(()) = wanted.recv() => break,
                    _ = ticks.tick() => self.check().await?,
                }
            }
        }
    }

    async fn list(&mut self) -> Result<(), StoreError> {
        let mut cursor = b"0".to_vec();
        loop {
            let page = self.connection.call(&[b"SCAN", &cursor, b"COUNT", PAGE_KEYS]).await?;
            let (next, keys) = page_of(page).ok_or_else(|| self.connection.invalid("an unknown reply to SCAN"))?;
            let _ = self.messages.send(Message::Listed(keys)).await;
            if next == b"0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    async fn check(&mut self) -> Result<(), StoreError> {
        if self.has_settings && !check_events(&mut self.connection, &self.node).await? {
            return Err(self.connection.invalid("its settings can't be read any more"));
        }
        let clients = match self.counts_clients {
            true => self.connection.unsafe_clients().await?,
            false => None,
        };
        self.counts_clients = clients.is_some();
        let Value::Number(keys) = self.connection.call(&[b"DBSIZE"]).await? else {
            return Err(self.connection.invalid("an unknown reply to DBSIZE"));
        };
        let (node, keys) = (self.position, u64::try_from(keys).unwrap_or(0));
        let _ = self.messages.send(Message::Checked { node, keys, clients }).await;
        Ok(())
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
async fn watch_slots(mut connection: Connection, known: Value) -> UntilError {
    while slots(&mut connection).await?.as_ref() == Some(&known) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Err(StoreError::SlotsMoved)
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
}
