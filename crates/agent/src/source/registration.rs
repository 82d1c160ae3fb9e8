//! Keeps one source registered with the index: registers, resumes after a lost connection, and retries after a
//! rejection.

use std::sync::Arc;
use std::time::Duration;

use cairn_index::{HolderId, Incarnation, RegisterOutcome, Seq, SourceId, SourceSpec};
use cairn_ingest::Registration;
use cairn_proto::RegisterAnswer;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clock::Backoff;
use crate::uplink::{CallError, IndexMessage, SourceGuard, StreamState, Uplink};

/// Delays between attempts if the call fails.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_LAST: Duration = Duration::from_secs(2);
/// Delay if another agent owns the source. Short, because that agent's lease may expire soon.
const RETRY_HELD: Duration = Duration::from_millis(500);
/// Delay after another agent has taken over the source. Long enough for that agent to renew the lease first.
const RETRY_FENCED: Duration = Duration::from_secs(5);
/// Delay if the registration contradicts the pool. Only a change by the operator or another engine configuration can
/// help.
const RETRY_INVALID: Duration = Duration::from_secs(10);
/// The same for a store, which a new cluster rejects until it has raised its feature level.
const RETRY_STORE: Duration = Duration::from_secs(1);

/// A reply of the index to this source.
pub(crate) enum IndexReply {
    /// Result of a registration; `None` if the task panicked.
    Registration(Option<RegisterResult>),
    /// A message on the stream.
    Message(IndexMessage),
}

pub(crate) type RegisterResult = Result<RegisterAnswer, CallError>;

enum Phase {
    /// Not registered; the next attempt is at this time.
    Waiting(Instant),
    /// The call is running.
    Registering(JoinHandle<RegisterResult>),
    Registered,
}

pub(crate) struct SourceRegistration {
    uplink: Uplink,
    phase: Phase,
    backoff: Backoff,
    /// Timeouts of the next attempts.
    timeouts: Backoff,
    stream: StreamState,
    /// Result of the last successful registration, kept while the stream is down.
    registered: Option<(SourceId, Incarnation)>,
    /// Receives this source's messages while the guard exists.
    messages: Option<(SourceGuard, mpsc::Receiver<IndexMessage>)>,
    /// The next registration must start a new incarnation.
    new_incarnation: bool,
    /// The description in the last registration.
    registered_spec: Option<Arc<SourceSpec>>,
    state: &'static str,
    last_error: Option<String>,
}

impl SourceRegistration {
    pub(crate) fn new(uplink: Uplink) -> Self {
        Self {
            uplink,
            phase: Phase::Waiting(Instant::now()),
            backoff: Backoff::new(RETRY_FIRST, RETRY_LAST),
            timeouts: Uplink::register_timeouts(),
            stream: StreamState::default(),
            registered: None,
            messages: None,
            new_incarnation: false,
            registered_spec: None,
            state: "unregistered",
            last_error: None,
        }
    }

    pub(crate) fn is_registered(&self) -> bool {
        matches!(self.phase, Phase::Registered)
    }

    /// The state as named on the status page, with the registration if valid now.
    pub(crate) fn state(&self) -> (&'static str, Option<(SourceId, Incarnation)>) {
        (self.state, self.registered.filter(|_| self.is_registered()))
    }

    /// Whether the source is registered in this incarnation.
    pub(crate) fn is_current(&self, incarnation: Incarnation) -> bool {
        self.state().1.is_some_and(|(_, current)| current == incarnation)
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.clone()
    }

    /// Number of the current stream, with which batches are marked.
    pub(crate) fn stream(&self) -> u64 {
        self.stream.number
    }

    /// Registers again with a new incarnation, because the engine has restarted.
    pub(crate) fn start_new_incarnation(&mut self) {
        self.new_incarnation = true;
        self.register_again();
    }

    /// Another agent has taken over the source. This agent sends nothing for the source, and tries to register again
    /// later in case the other agent's lease expires.
    pub(crate) fn fenced(&mut self) {
        self.start_new_incarnation();
        self.phase = Phase::Waiting(Instant::now() + RETRY_FENCED);
        self.state = "fenced";
        self.last_error = Some("another agent has taken over this source".to_owned());
    }

    /// Registers again, in the same incarnation, if the description has changed. Returns `true` after a change: batches
    /// without an acknowledgement must then be sent again.
    pub(crate) fn spec_changed(&mut self, spec: &Arc<SourceSpec>) -> bool {
        let changed = self.is_registered() && self.registered_spec.as_ref().is_some_and(|old| old != spec);
        if changed {
            self.register_again();
        }
        changed
    }

    /// Takes the new state of the stream. Returns whether batches without an acknowledgement must be sent again.
    pub(crate) fn stream_changed(&mut self, stream: StreamState) -> bool {
        let interrupted = stream.number != self.stream.number || !stream.up;
        self.stream = stream;
        if interrupted && self.is_registered() {
            // The reply contains the last batch that the index has applied.
            self.register_again();
        }
        interrupted
    }

    fn register_again(&mut self) {
        if let Phase::Registering(call) = &self.phase {
            call.abort();
        }
        // The index may start a new incarnation before the reply arrives here, and then report the old incarnation as
        // fenced. That message must not arrive, or the source would seem taken over by another agent.
        self.messages = None;
        self.phase = Phase::Waiting(Instant::now());
        self.state = "unregistered";
    }

    /// Starts a registration if the source isn't registered, the stream is up and the retry delay is over.
    pub(crate) fn register_if_needed(&mut self, spec: &Arc<SourceSpec>, resume: Option<Incarnation>) {
        let Phase::Waiting(at) = &self.phase else { return };
        if !self.stream.up || Instant::now() < *at {
            return;
        }
        let resume = resume.filter(|_| !self.new_incarnation);
        let (uplink, spec, limit) = (self.uplink.clone(), spec.clone(), self.timeouts.delay());
        self.registered_spec = Some(spec.clone());
        self.phase = Phase::Registering(tokio::spawn(async move {
            uplink.register((*spec).clone(), resume, limit).await
        }));
    }

    /// Waits for the next reply. Never returns while the source is neither registered nor registering.
    pub(crate) async fn next_reply(&mut self) -> IndexReply {
        let Self { phase, messages, .. } = self;
        tokio::select! {
            result = async {
                match phase {
                    Phase::Registering(call) => call.await.ok(),
                    Phase::Waiting(_) | Phase::Registered => std::future::pending().await,
                }
            } => IndexReply::Registration(result),
            Some(message) = async {
                match messages {
                    Some((_, receiver)) => receiver.recv().await,
                    None => std::future::pending().await,
                }
            } => IndexReply::Message(message),
        }
    }

    /// The next message, if one has already arrived.
    pub(crate) fn try_next_message(&mut self) -> Option<IndexMessage> {
        self.messages.as_mut()?.1.try_recv().ok()
    }

    /// Processes the result of a registration. On success, returns the registration for the core and the cluster's
    /// seed.
    pub(crate) fn finish(
        &mut self,
        name: &str,
        result: Option<RegisterResult>,
    ) -> Option<(Registration, cairn_blocks::ClusterSeed)> {
        let reply = match result {
            Some(Ok(reply)) => reply,
            None => {
                self.phase = Phase::Waiting(Instant::now() + self.backoff.delay());
                return None;
            }
            Some(Err(error)) => {
                tracing::debug!(source = name, %error, "registration failed; retrying");
                self.last_error = Some(error.to_string());
                self.phase = Phase::Waiting(Instant::now() + self.backoff.delay());
                return None;
            }
        };
        self.timeouts.reset();
        let seed = reply.seed;
        match reply.outcome {
            RegisterOutcome::Registered {
                source,
                incarnation,
                holders,
                seq,
                resumed,
                ..
            } => Some((self.accepted(source, incarnation, holders, seq, resumed), seed)),
            RegisterOutcome::HeldBy { agent } => {
                if self.state != "held" {
                    tracing::warn!(
                        source = name, %agent,
                        "another agent owns this source; waiting for its lease to expire"
                    );
                }
                self.state = "held";
                self.last_error = Some(format!("agent {agent} owns this source"));
                self.phase = Phase::Waiting(Instant::now() + RETRY_HELD);
                None
            }
            RegisterOutcome::Invalid { reason } => {
                let is_store = self.registered_spec.as_ref().is_some_and(|spec| spec.worker.is_store());
                let is_new = self.last_error.as_deref() != Some(reason.as_str());
                // A new cluster rejects stores until it has raised its feature level.
                if is_new && is_store {
                    tracing::warn!(source = name, %reason, "the index rejected this source; trying again");
                } else if is_new {
                    tracing::error!(source = name, %reason, "the index rejected this source");
                }
                self.state = "refused";
                self.last_error = Some(reason);
                let delay = if is_store { RETRY_STORE } else { RETRY_INVALID };
                self.phase = Phase::Waiting(Instant::now() + delay);
                None
            }
        }
    }

    fn accepted(
        &mut self,
        source: SourceId,
        incarnation: Incarnation,
        holders: Vec<HolderId>,
        seq: Seq,
        resumed: bool,
    ) -> Registration {
        self.backoff.reset();
        self.new_incarnation = false;
        self.last_error = None;
        self.state = "registered";
        self.phase = Phase::Registered;
        if self.registered != Some((source, incarnation)) || self.messages.is_none() {
            // Drops the old guard before the new one exists. A later drop could detach the source again.
            self.messages = None;
            self.messages = Some(self.uplink.attach_source(source, incarnation));
        }
        self.registered = Some((source, incarnation));
        Registration {
            source,
            incarnation,
            holders,
            seq,
            resumed,
        }
    }
}
