//! Connects to an engine's event socket, and reconnects whenever the connection is lost.

use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use super::{EventSender, SocketEvent, Subscription};
use crate::clock::Backoff;
use crate::config::Limits;
use crate::zmtp::{Connection, Endpoint, Item, SocketType};

/// Delays between attempts. The longest is well below one second, because an engine restart must be detected within
/// that time.
const RECONNECT_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_LAST: Duration = Duration::from_millis(400);

/// Subscribes to the event socket at `endpoint` until the returned value is dropped.
#[must_use]
pub fn connect(endpoint: Endpoint, limits: Limits) -> Subscription {
    let (sender, events) = EventSender::new(limits.max_queued_bytes);
    let task = AbortOnDropHandle::new(tokio::spawn(run(endpoint, limits.max_message_bytes, sender)));
    Subscription {
        events,
        _guard: Box::new(task),
    }
}

async fn run(endpoint: Endpoint, max_message_bytes: usize, sender: EventSender) {
    let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_LAST);
    // Only the first of several failed attempts is reported.
    let mut reported = false;
    loop {
        let error = match Connection::connect(&endpoint, SocketType::Sub, max_message_bytes).await {
            Ok(mut connection) => match connection.subscribe(b"").await {
                Ok(()) => {
                    backoff.reset();
                    reported = false;
                    match read(&mut connection, &sender).await {
                        Some(error) => error,
                        None => return,
                    }
                }
                Err(error) => error,
            },
            Err(error) => error,
        };
        if !reported && !sender.event(SocketEvent::Lost(error)).await {
            return;
        }
        reported = true;
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Passes messages on until the connection fails, and returns the error; `None` if the source no longer exists.
async fn read(connection: &mut Connection, sender: &EventSender) -> Option<crate::zmtp::ZmtpError> {
    if !sender.event(SocketEvent::Connected).await {
        return None;
    }
    loop {
        let source_exists = match connection.next().await {
            Ok(Item::Message(frames)) => sender.message(frames).await,
            Ok(Item::Oversized { .. }) => {
                sender
                    .event(SocketEvent::Skipped("larger than limits.max_message_bytes"))
                    .await
            }
            Ok(Item::Command(_)) => true,
            Err(error) => return Some(error),
        };
        if !source_exists {
            return None;
        }
    }
}
