//! Reads one engine rank's event and replay sockets, decodes the messages and passes them to the ingest core.

use cairn_facts::{HashedSalts, dialect};
use cairn_ingest::{EngineEvent, EventBatch, Millis, ReplayEnd, Source};

use super::{SourceContext, SourcePlan};
use crate::config::Limits;
use crate::discovery::EventSource;
use crate::events::{BoundSockets, ReplayClient, ReplayEvent, SocketEvent, Subscription, connect};
use crate::metrics::SourceLabel;
use crate::wire;
use crate::zmtp::SKIPPED_FRAME;

/// One input of the reader.
pub(super) enum Input {
    /// From the event socket.
    Live(SocketEvent),
    /// From the replay socket.
    Replay(ReplayEvent),
    /// Result of binding an event socket.
    Bound(std::io::Result<Subscription>),
    /// The event socket's task has ended.
    Closed,
}

impl Input {
    /// Whether the input contains events of the engine.
    fn is_message(&self) -> bool {
        matches!(
            self,
            Self::Live(SocketEvent::Message(_)) | Self::Replay(ReplayEvent::Message { .. })
        )
    }
}

pub(super) struct EventReader {
    events: Option<EventSource>,
    hashed_salts: Option<&'static HashedSalts>,
    limits: Limits,
    bound_sockets: BoundSockets,
    live: Option<Subscription>,
    binding: Option<tokio::task::JoinHandle<std::io::Result<Subscription>>>,
    /// Time of the next attempt after binding failed.
    bind_retry_at: Option<tokio::time::Instant>,
    replay: Option<ReplayClient>,
    connected: bool,
    last_error: Option<String>,
}

/// Delay between attempts to bind an endpoint that is in use.
const BIND_RETRY: std::time::Duration = std::time::Duration::from_secs(2);

impl EventReader {
    pub(super) fn new(plan: &SourcePlan, context: &SourceContext) -> Self {
        Self {
            events: plan.events.clone(),
            hashed_salts: plan.hashes_salts.and_then(|engine| dialect(engine).salt.in_hashes),
            limits: context.limits,
            bound_sockets: context.bound_sockets.clone(),
            live: None,
            binding: None,
            bind_retry_at: None,
            replay: None,
            connected: false,
            last_error: None,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.clone()
    }

    /// Opens the sockets that aren't open yet.
    pub(super) fn open(&mut self) {
        let Some(events) = &self.events else { return };
        if self.live.is_some() || self.binding.is_some() {
            return;
        }
        if !events.bind {
            self.live = Some(connect(events.endpoint.clone(), self.limits));
            return;
        }
        if self
            .bind_retry_at
            .is_some_and(|until| tokio::time::Instant::now() < until)
        {
            return;
        }
        let (sockets, endpoint, topic) = (
            self.bound_sockets.clone(),
            events.endpoint.clone(),
            events.topic.clone(),
        );
        self.binding = Some(tokio::spawn(async move { sockets.subscribe(&endpoint, &topic).await }));
    }

    /// Requests all messages from sequence number `from` on. Without a replay socket the core learns immediately that
    /// the replay failed.
    pub(super) fn request_replay(&mut self, core: &mut Source, from: u64, now: Millis) {
        let requested = self.replay.as_ref().is_some_and(|replay| replay.request(from));
        if !requested {
            core.replay_ended(now, ReplayEnd::Failed);
        }
    }

    /// Waits for the next input. Never returns while no socket is open.
    pub(super) async fn next(&mut self) -> Input {
        let Self {
            live, binding, replay, ..
        } = self;
        tokio::select! {
            // Replayed messages come first, being older than live messages.
            biased;
            Some(event) = async { match replay { Some(replay) => replay.next().await, None => std::future::pending().await } } => Input::Replay(event),
            event = async { match live { Some(live) => live.next().await, None => std::future::pending().await } } => match event {
                Some(event) => Input::Live(event),
                None => Input::Closed,
            },
            bound = async { match binding { Some(binding) => binding.await, None => std::future::pending().await } } => {
                Input::Bound(bound.unwrap_or_else(|error| Err(std::io::Error::other(error))))
            }
        }
    }

    /// Passes `first` and the further inputs that have already arrived to the core, at most `limit` in total. Returns
    /// whether any input was a message with events.
    pub(super) fn apply(
        &mut self,
        core: &mut Source,
        first: Input,
        context: &SourceContext,
        label: &SourceLabel,
        limit: usize,
    ) -> bool {
        let now = context.clock.now();
        let mut has_messages = first.is_message();
        self.apply_one(core, first, context, label, now);
        for _ in 1..limit {
            let next = match self.replay.as_mut().and_then(ReplayClient::try_next) {
                Some(event) => Input::Replay(event),
                None => match self.live.as_mut().and_then(Subscription::try_next) {
                    Some(event) => Input::Live(event),
                    None => return has_messages,
                },
            };
            has_messages |= next.is_message();
            self.apply_one(core, next, context, label, now);
        }
        has_messages
    }

    /// Decodes a message. The first event of a salted chain gets a salt, if the engine's events name none.
    fn decode(&self, seq: u64, payload: &[u8]) -> EventBatch {
        let mut batch = wire::decode(seq, payload);
        let Some(salts) = self.hashed_salts else { return batch };
        for event in &mut batch.events {
            if let EngineEvent::Stored(stored) = event
                && stored.parent.is_none()
                && let Some(hash) = stored.hashes.first()
                && let Some(block) = stored.tokens.get(..stored.block_size as usize)
            {
                stored.cache_salt = salts.of_event(hash.0, block).map(Into::into);
            }
        }
        batch
    }

    fn apply_one(
        &mut self,
        core: &mut Source,
        input: Input,
        context: &SourceContext,
        label: &SourceLabel,
        now: Millis,
    ) {
        match input {
            Input::Live(SocketEvent::Message(message)) => match wire::live_frames(&message.frames) {
                Ok(frames) => {
                    if frames.payload == SKIPPED_FRAME {
                        context.metrics.skipped.get_or_create(label).inc();
                    }
                    core.live(now, self.decode(frames.seq, frames.payload));
                }
                Err(error) => {
                    self.last_error = Some(error.to_string());
                    context.metrics.skipped.get_or_create(label).inc();
                }
            },
            Input::Live(SocketEvent::Skipped(reason)) | Input::Replay(ReplayEvent::Skipped(reason)) => {
                tracing::debug!(source = %label.source, reason, "skipped a message");
                context.metrics.skipped.get_or_create(label).inc();
            }
            Input::Live(SocketEvent::Connected) => {
                tracing::debug!(source = %label.source, "event socket connected");
                self.connected = true;
                self.last_error = None;
                // What an earlier request still gets must not be mistaken for the reply to the next request.
                let replay = self.events.as_ref().and_then(|events| events.replay.clone());
                self.replay = replay.map(|endpoint| ReplayClient::new(endpoint, self.limits));
                core.connected(now);
            }
            Input::Live(SocketEvent::Lost(error)) => {
                tracing::debug!(source = %label.source, %error, "event socket disconnected");
                self.connected = false;
                self.last_error = Some(format!("event socket: {error}"));
                core.disconnected(now);
            }
            Input::Replay(ReplayEvent::Message { seq, payload }) => core.replayed(now, self.decode(seq, &payload)),
            Input::Replay(ReplayEvent::Complete) => core.replay_ended(now, ReplayEnd::Complete),
            Input::Replay(ReplayEvent::Failed(error)) => {
                tracing::debug!(source = %label.source, %error, "replay failed");
                if self.last_error.is_none() {
                    self.last_error = Some(format!("replay socket: {error}"));
                }
                core.replay_ended(now, ReplayEnd::Failed);
            }
            Input::Bound(Ok(subscription)) => {
                self.binding = None;
                self.live = Some(subscription);
            }
            Input::Bound(Err(error)) => {
                self.binding = None;
                self.bind_retry_at = Some(tokio::time::Instant::now() + BIND_RETRY);
                tracing::warn!(source = %label.source, %error, "can't listen on the event endpoint; retrying");
                self.last_error = Some(format!("can't listen on the event endpoint: {error}"));
            }
            Input::Closed => {
                self.live = None;
                self.connected = false;
                core.disconnected(now);
            }
        }
    }
}
