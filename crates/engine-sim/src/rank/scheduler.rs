//! The engine model of a rank, with clients and event publisher.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_fleet::engine_model::{
    CacheEvent, EngineModel, InvalidModel, Medium, Micros, ModelConfig, Output, StepOutcome, Timing, TransferStart,
};
use tokio::sync::mpsc;

use super::{Client, Clients, Command, Events, EventsCommand, Rank, Snapshot, Submission};
use crate::directory::Directory;
use crate::events::{Losses, Publisher};
use crate::histogram::Histograms;
use crate::transfer;

/// Parameters of a rank.
pub(crate) struct RankSetup {
    pub(crate) model: ModelConfig,
    pub(crate) events: Option<Publisher>,
    /// Whether a reopened live socket binds (`true`) or connects.
    pub(crate) bind_events: bool,
    pub(crate) losses: Arc<Losses>,
    /// Whether a request computes the prompt after a failed transfer.
    pub(crate) recomputes: bool,
    pub(crate) directory: Option<Directory>,
}

/// A rank inside its task.
pub(super) struct Scheduler {
    model: EngineModel,
    /// Model time for each second of real time.
    pace: f64,
    events: Events,
    bind_events: bool,
    losses: Arc<Losses>,
    recomputes: bool,
    directory: Option<Directory>,
    timing: Timing,
    clients: Clients,
    histograms: Histograms,
    commands: mpsc::WeakSender<(usize, Command)>,
    at: usize,
}

impl AsMut<EngineModel> for Scheduler {
    fn as_mut(&mut self) -> &mut EngineModel {
        &mut self.model
    }
}

impl Scheduler {
    /// The rank at position `at` of the task that gets `commands`, and the rank's handle.
    pub(super) fn new(
        setup: RankSetup,
        pace: f64,
        (commands, at): (mpsc::Sender<(usize, Command)>, usize),
    ) -> Result<(Self, Rank), InvalidModel> {
        let scheduler = Self {
            directory: setup.directory,
            timing: setup.model.timing,
            model: EngineModel::new(setup.model)?,
            pace,
            bind_events: setup.bind_events,
            losses: setup.losses,
            recomputes: setup.recomputes,
            clients: Clients::default(),
            histograms: Histograms::default(),
            commands: commands.downgrade(),
            at,
            events: setup.events,
        };
        let events = scheduler.events.as_ref();
        let rank = Rank {
            commands,
            at,
            in_flight: Arc::new(AtomicUsize::new(0)),
            endpoint: events.map(|events| events.endpoint().to_owned()),
            replay_endpoint: events.and_then(|events| events.replay_endpoint().map(str::to_owned)),
        };
        Ok((scheduler, rank))
    }

    /// Delivers what the model has produced.
    pub(super) fn dispatch(&mut self, outcome: StepOutcome) {
        if let Some(events) = &mut self.events {
            for batch in &outcome.batches {
                events.publish(&batch.events);
            }
        }
        for transfer in outcome.transfers {
            self.start_transfer(transfer);
        }
        for output in outcome.outputs {
            self.deliver(output);
        }
    }

    fn deliver(&mut self, output: Output) {
        let Some(client) = self.clients.waiting.get_mut(&output.id) else {
            return;
        };
        if let Some(remote) = client.remote.take() {
            // The local cache had all blocks, so no transfer started. Pull anyway, so that the prefill engine frees the
            // blocks.
            tokio::spawn(async move {
                if let Err(error) = transfer::pull(&remote, Duration::ZERO).await {
                    tracing::debug!(%error, "releasing unneeded blocks on the prefill engine failed");
                }
            });
        }
        if output.token.is_some() {
            match client.last_token_at {
                Some(last) => self
                    .histograms
                    .inter_token
                    .observe(output.at.since(last).as_seconds() / self.pace),
                None => self
                    .histograms
                    .first_token
                    .observe(output.at.since(client.arrived).as_seconds() / self.pace),
            }
            client.last_token_at = Some(output.at);
        }
        if let Some(finish) = &output.finish {
            if let Some(directory) = &self.directory
                && let Err(error) = directory.store(&client.files, finish.cached.gpu)
            {
                tracing::warn!(%error, "writing KV files failed");
            }
            // The simulated buffer keeps nothing.
            if let Some(events) = self.events.as_mut().filter(|_| !client.loaded.is_empty()) {
                let removed = client.loaded.iter().map(|hash| CacheEvent::Removed {
                    hashes: vec![*hash],
                    medium: Medium::Cpu,
                });
                events.publish(&Vec::from_iter(removed));
            }
            let span = |end: Micros| end.since(finish.arrived).as_seconds() / self.pace;
            self.histograms.queue.observe(span(finish.scheduled));
            if let Some(first_token) = finish.first_token {
                self.histograms
                    .prefill
                    .observe(span(first_token) - span(finish.scheduled));
            }
            self.histograms.request.observe(span(output.at));
        }
        let (id, choice, last) = (output.id, client.choice, output.finish.is_some());
        // Sending fails if the client disconnected; the guard cancels the request.
        let _ = client.outputs.send((choice, output));
        if last {
            self.clients.waiting.remove(&id);
        }
    }

    fn start_transfer(&mut self, start: TransferStart) {
        let remote = self
            .clients
            .waiting
            .get_mut(&start.id)
            .and_then(|client| client.remote.take());
        let Some(commands) = self.commands.upgrade() else {
            return;
        };
        // To the model, a load of files is a transfer.
        let loads_files = remote.is_none() && self.directory.is_some();
        let span = if loads_files {
            self.timing.shared_load(start.tokens.into())
        } else {
            start.span
        };
        let (at, span) = (self.at, Duration::from_secs_f64(span.as_seconds() / self.pace));
        tokio::spawn(async move {
            let succeeded = match remote {
                Some(remote) => match transfer::pull(&remote, span).await {
                    Ok(()) => true,
                    Err(error) => {
                        tracing::warn!(%error, "pulling KV blocks from the prefill engine failed");
                        false
                    }
                },
                None if loads_files => {
                    tokio::time::sleep(span).await;
                    true
                }
                None => false,
            };
            // Sending fails if the rank stopped meanwhile.
            let _ = commands
                .send((
                    at,
                    Command::TransferDone {
                        id: start.id,
                        succeeded,
                    },
                ))
                .await;
        });
    }

    /// Carries out a command at the model time `now`.
    pub(super) async fn apply(&mut self, now: Micros, command: Command) {
        match command {
            Command::Submit(submission) => self.submit(now, *submission),
            Command::Cancel(id) => {
                self.clients.waiting.remove(&id);
                self.model.cancel(now, id);
            }
            Command::TransferDone { id, succeeded: false } if self.recomputes => self.model.recompute(now, id),
            Command::TransferDone { id, succeeded } => {
                if let Some(output) = self.model.transfer_done(now, id, succeeded) {
                    self.deliver(output);
                }
            }
            Command::Pull { id, reply } => {
                let released = self.model.release_held(now, id);
                let _ = reply.send(released);
            }
            Command::Reset {
                external,
                preempt,
                reply,
            } => {
                if preempt {
                    self.model.preempt_running();
                }
                let _ = reply.send(self.model.reset_prefix_cache(external));
            }
            // The task stops the clock.
            Command::Pause(_) => {}
            Command::Slow(factor) => self.model.set_slowdown(factor),
            Command::Events(change) => self.change_events(change).await,
            Command::Snapshot(reply) => {
                let _ = reply.send(Snapshot {
                    counters: self.model.counters(),
                    gauges: self.model.gauges(),
                    running_adapters: self.model.listed_adapters(),
                    histograms: self.histograms.clone(),
                    next_seq: self.events.as_ref().map_or(0, Publisher::next_seq),
                    dropped_batches: self.losses.dropped.load(Ordering::Relaxed),
                });
            }
        }
    }

    fn submit(&mut self, arrived: Micros, submission: Submission) {
        let Submission {
            mut request,
            choice,
            outputs,
            remote,
            accepted,
        } = submission;
        let mut files = Vec::new();
        let mut loaded = Vec::new();
        if let Some(directory) = &self.directory
            && request.adapter.is_none()
        {
            let found;
            (files, found) = directory.find(request.salt.as_deref().unwrap_or_default(), &request.prompt);
            if remote.is_none() {
                request.remote_tokens = found;
                let prompt = &request.prompt[..found as usize];
                let blocks = self.model.block_hashes(prompt, request.salt.as_deref());
                let block_tokens = self.model.config().block_size;
                loaded = directory.announced(
                    &blocks,
                    block_tokens,
                    self.model.gpu_blocks_of(&blocks) as u32 * block_tokens,
                );
            }
        }
        let id = request.id;
        let result = self.model.submit(arrived, request);
        if result.is_ok() {
            // vLLM loads files into its buffer in CPU memory before it schedules the request, so these events precede the GPU's.
            if let Some(events) = self.events.as_mut().filter(|_| !loaded.is_empty()) {
                events.publish(&Vec::from_iter(loaded.iter().map(|hash| CacheEvent::Stored {
                    hashes: vec![*hash],
                    parent: None,
                    tokens: Vec::new(),
                    medium: Medium::Cpu,
                    adapter: None,
                    salt: None,
                })));
            }
            self.clients.waiting.insert(
                id,
                Client {
                    choice,
                    outputs,
                    remote,
                    files,
                    loaded,
                    arrived,
                    last_token_at: None,
                },
            );
        }
        let _ = accepted.send(result);
    }

    async fn change_events(&mut self, change: EventsCommand) {
        let Some(events) = &mut self.events else { return };
        match change {
            EventsCommand::Kill => events.kill_live(),
            EventsCommand::ClearReplay => events.buffer().clear(),
            EventsCommand::Reopen => {
                if let Err(error) = events.reopen_live(self.bind_events).await {
                    tracing::warn!(error, "reopening the event socket failed");
                }
            }
        }
    }
}
