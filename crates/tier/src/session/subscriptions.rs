//! What a connection has subscribed to, and the resulting messages.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

use crate::events::Event;
use crate::pattern;
use crate::resp::{Protocol, Reply};

/// Maximum number of channels and patterns of a connection.
const SUBSCRIPTIONS_MAX: usize = 256;
/// Longest channel or pattern.
pub const PATTERN_BYTES_MAX: usize = 1_024;

/// The subscriptions of a connection.
#[derive(Default)]
pub struct Subscriptions {
    channels: Vec<Bytes>,
    patterns: Vec<Bytes>,
    /// Events of the user's keys, while there are subscriptions.
    events: Option<mpsc::Receiver<Event>>,
}

impl Subscriptions {
    /// Whether there are any.
    pub fn is_active(&self) -> bool {
        self.events.is_some()
    }

    /// The next event; `None`: the connection was too slow and missed some. Never returns without subscriptions.
    pub async fn next(&mut self) -> Option<Event> {
        match &mut self.events {
            Some(events) => events.recv().await,
            None => std::future::pending().await,
        }
    }

    /// An event that is there already.
    pub fn try_next(&mut self) -> Option<Event> {
        self.events.as_mut()?.try_recv().ok()
    }

    /// Handles `SUBSCRIBE` or `PSUBSCRIBE`. `subscribe` starts the events.
    ///
    /// # Errors
    /// A limit is reached.
    pub fn add(
        &mut self,
        command: &str,
        wanted: &[Bytes],
        subscribe: impl FnOnce() -> Option<mpsc::Receiver<Event>>,
        protocol: Protocol,
        output: &mut BytesMut,
    ) -> Result<(), &'static str> {
        let count = self.channels.len() + self.patterns.len() + wanted.len();
        if count > SUBSCRIPTIONS_MAX || wanted.iter().any(|name| name.len() > PATTERN_BYTES_MAX) {
            return Err("ERR too many or too long subscriptions; use a pattern such as __keyevent@0__:*");
        }
        if self.events.is_none() {
            self.events = Some(subscribe().ok_or("ERR too many subscribers; close other ones")?);
        }
        for name in wanted {
            let list = self.list(command);
            if !list.contains(name) {
                // Not a part of the received command, which would stay in memory.
                list.push(Bytes::copy_from_slice(name));
            }
            self.confirm(command, Some(name), protocol, output);
        }
        Ok(())
    }

    /// Handles `UNSUBSCRIBE` or `PUNSUBSCRIBE`; without names, for all.
    pub fn remove(&mut self, command: &str, names: &[Bytes], protocol: Protocol, output: &mut BytesMut) {
        let names = match names {
            [] => std::mem::take(self.list(command)),
            names => names.to_vec(),
        };
        if names.is_empty() {
            self.confirm(command, None, protocol, output);
        }
        for name in names {
            self.list(command).retain(|other| *other != name);
            self.confirm(command, Some(&name), protocol, output);
        }
        if self.channels.is_empty() && self.patterns.is_empty() {
            self.events = None;
        }
    }

    fn list(&mut self, command: &str) -> &mut Vec<Bytes> {
        if command.starts_with('p') {
            &mut self.patterns
        } else {
            &mut self.channels
        }
    }

    fn confirm(&self, command: &str, name: Option<&Bytes>, protocol: Protocol, output: &mut BytesMut) {
        output.message(3, protocol);
        output.bulk(command.as_bytes());
        match name {
            Some(name) => output.bulk(name),
            None => output.nil(protocol),
        }
        output.integer(i64::try_from(self.channels.len() + self.patterns.len()).unwrap_or(i64::MAX));
    }

    /// Writes the messages about an event: one for each subscription that fits.
    pub fn write(&self, event: &Event, protocol: Protocol, output: &mut BytesMut) {
        let change = event.change.name().as_bytes();
        let by_change = [b"__keyevent@0__:", change].concat();
        self.write_channel(&by_change, &event.name, protocol, output);
        let name: &Arc<[u8]> = &event.name;
        let by_key = [b"__keyspace@0__:", &name[..]].concat();
        self.write_channel(&by_key, change, protocol, output);
    }

    fn write_channel(&self, channel: &[u8], message: &[u8], protocol: Protocol, output: &mut BytesMut) {
        if self.channels.iter().any(|wanted| wanted == channel) {
            output.message(3, protocol);
            output.bulk(b"message");
            output.bulk(channel);
            output.bulk(message);
        }
        for pattern in self.patterns.iter().filter(|wanted| pattern::matches(wanted, channel)) {
            output.message(4, protocol);
            output.bulk(b"pmessage");
            output.bulk(pattern);
            output.bulk(channel);
            output.bulk(message);
        }
    }
}
