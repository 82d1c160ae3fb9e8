//! One source of block changes: registers with the index and pushes batches within a window, as an agent does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_index::{HolderId, Op, RegisterOutcome};
use cairn_net::security::AuthChannel;
use cairn_proto::{RegisterAnswer, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::measure::{STEP_TIMEOUT, Shared, SourceBatches};

/// Maximum number of unacknowledged batches of a source; an agent has the same limit.
const WINDOW_BATCHES: u64 = 16;
/// Maximum number of push requests of a source that wait to be sent.
const SEND_QUEUE: usize = 16;

/// Pool of all sources.
pub const POOL: &str = "bench";

/// What the sources push.
#[derive(Clone)]
pub enum Content {
    /// Generated chains of `blocks` blocks. Each source keeps the newest `kept` chains and removes older chains, like a
    /// full cache.
    Chains { blocks: usize, kept: u64 },
    /// The batches of a trace.
    Trace(Arc<SourceBatches>),
}

/// Options of one phase, equal for all sources.
#[derive(Clone)]
pub struct PushOptions {
    pub channel: AuthChannel,
    pub shared: Arc<Shared>,
    pub content: Content,
    /// Stop once the source has stored its chains, or all batches of the trace.
    pub fill: bool,
    /// Time between two batches of a source; `None`: as fast as possible.
    pub interval: Option<Duration>,
}

/// One source, with registration and stream position.
pub struct Source {
    /// Number among the sources of the same name.
    pub number: usize,
    name: &'static str,
    registration: Option<Registration>,
    /// Batches sent so far; the sequence number of the last batch.
    sent: u64,
}

/// Ids that the index gave to a source and its cache.
#[derive(Clone, Copy)]
struct Registration {
    source: u32,
    incarnation: u64,
    holder: u32,
}

fn spec(name: &str, number: usize) -> v1::SourceSpec {
    let host = format!("{name}-{number}");
    let url = format!("http://{host}:8000");
    v1::SourceSpec {
        name: format!("{url}#0"),
        agent: host.clone(),
        pool: Some(v1::PoolSpec {
            name: POOL.to_owned(),
            models: vec!["bench".to_owned()],
            block_size: 16,
            ..v1::PoolSpec::default()
        }),
        worker: Some(v1::WorkerSpec {
            engine_url: url,
            ranks: 1,
            host,
            engine_kind: "vllm".to_owned(),
            engine_block_size: 16,
            ..v1::WorkerSpec::default()
        }),
        holders: vec![v1::HolderSpec {
            tier: v1::Tier::Gpu.into(),
            fetch_unit: 16,
            reach: Some(v1::holder_spec::Reach::Worker(true)),
        }],
    }
}

/// A well-distributed block key.
fn key(source: u32, seq: u64, block: u64) -> u64 {
    cairn_numbers::mix((u64::from(source) << 44) ^ (seq << 20) ^ block)
}

/// Registers one source, so that the pool exists.
pub async fn register_one(channel: &AuthChannel) -> anyhow::Result<()> {
    let mut client = v1::ingest_client::IngestClient::new(channel.clone());
    Source::new("failover", 0).register(&mut client).await.map(|_| ())
}

impl Source {
    /// A source that isn't registered yet.
    pub fn new(name: &'static str, number: usize) -> Self {
        Self {
            number,
            name,
            registration: None,
            sent: 0,
        }
    }

    async fn register(
        &mut self,
        client: &mut v1::ingest_client::IngestClient<AuthChannel>,
    ) -> anyhow::Result<Registration> {
        if let Some(registration) = self.registration {
            return Ok(registration);
        }
        let request = v1::RegisterRequest {
            spec: Some(spec(self.name, self.number)),
            resume_incarnation: 0,
        };
        let reply = client.register(request).await.context("cannot register a source")?;
        match RegisterAnswer::try_from(reply.into_inner())?.outcome {
            RegisterOutcome::Registered {
                source,
                incarnation,
                holders,
                ..
            } => {
                let holder = holders.first().context("a source was registered without a cache")?;
                Ok(*self.registration.insert(Registration {
                    source: source.0,
                    incarnation: incarnation.0,
                    holder: holder.0,
                }))
            }
            rejected @ (RegisterOutcome::HeldBy { .. } | RegisterOutcome::Invalid { .. }) => {
                bail!("the index rejected a source: {rejected:?}")
            }
        }
    }

    /// Pushes until the phase ends and the index has acknowledged all batches.
    pub async fn push(mut self, options: PushOptions) -> anyhow::Result<Self> {
        let mut client = v1::ingest_client::IngestClient::new(options.channel.clone());
        let registration = self.register(&mut client).await?;
        let (requests, receiver) = mpsc::channel(SEND_QUEUE);
        let pushing = client.push(ReceiverStream::new(receiver)).await;
        let mut replies = pushing.context("cannot open a push stream")?.into_inner();
        let mut acked = self.sent;
        let mut due = tokio::time::Instant::now();
        if let Some(interval) = options.interval {
            // Sources start at different times within an interval, as independent engines would.
            due += interval.mul_f64((self.number % 64) as f64 / 64.0);
        }
        loop {
            let stopped = options.shared.stop.load(Ordering::Relaxed)
                || options.fill && self.sent >= options.content.batches_to_fill(self.number);
            if stopped && acked == self.sent {
                return Ok(self);
            }
            if !stopped && self.sent < acked + WINDOW_BATCHES && tokio::time::Instant::now() >= due {
                self.sent += 1;
                if let Some(interval) = options.interval {
                    let batch = (registration.source, self.sent);
                    options.shared.due.lock().insert(batch, due.into_std());
                    due += interval;
                }
                let batch = v1::Batch {
                    source: registration.source,
                    incarnation: registration.incarnation,
                    seq: self.sent,
                    ops: options.content.ops(self.number, registration, self.sent),
                    ..v1::Batch::default()
                };
                let request = v1::PushRequest {
                    batches: vec![batch],
                    renew: Vec::new(),
                };
                requests.send(request).await.context("the index closed a push stream")?;
                continue;
            }
            let reply = if stopped || self.sent >= acked + WINDOW_BATCHES {
                tokio::time::timeout(STEP_TIMEOUT, replies.message())
                    .await
                    .with_context(|| format!("the index acknowledged no batch within {STEP_TIMEOUT:?}"))?
            } else {
                match tokio::time::timeout_at(due, replies.message()).await {
                    Ok(reply) => reply,
                    Err(_) => continue,
                }
            };
            let reply = reply
                .context("a push stream failed")?
                .context("the index closed a push stream")?;
            for ack in reply.acks {
                acked = acked.max(ack.seq);
                let changes = options.content.changes(ack.seq);
                options.shared.acked_changes.fetch_add(changes, Ordering::Relaxed);
            }
        }
    }
}

impl Content {
    /// Number of batches after which a source has stored its chains, or the whole trace.
    fn batches_to_fill(&self, number: usize) -> u64 {
        match self {
            Self::Chains { kept, .. } => *kept,
            Self::Trace(batches) => batches[number].len() as u64,
        }
    }

    /// Block changes of a batch of chains. The changes of a trace are counted by the view instead.
    fn changes(&self, seq: u64) -> u64 {
        match self {
            // Once `kept` chains are stored, each new chain replaces an older chain.
            Self::Chains { blocks, kept } => *blocks as u64 * if seq > *kept { 2 } else { 1 },
            Self::Trace(_) => 0,
        }
    }

    /// Ops of the batch `seq` of the source `number`.
    fn ops(&self, number: usize, registration: Registration, seq: u64) -> Vec<v1::Op> {
        match self {
            Self::Chains { blocks, kept } => chain_ops(*blocks as u64, *kept, registration, seq),
            Self::Trace(batches) => {
                let batch = &batches[number][seq as usize - 1];
                let holder = HolderId(registration.holder);
                let convert = |op: &Op| v1::Op::from(with_holder(op.clone(), holder));
                batch.iter().map(convert).collect()
            }
        }
    }
}

/// The same op for another cache.
fn with_holder(mut op: Op, new: HolderId) -> Op {
    match &mut op {
        Op::Store { holder, .. } | Op::Remove { holder, .. } | Op::Clear { holder } => *holder = new,
        Op::SyncState(_) => {}
    }
    op
}

/// Stores a new chain, and removes the oldest chain if there are too many.
fn chain_ops(blocks: u64, kept: u64, registration: Registration, seq: u64) -> Vec<v1::Op> {
    let Registration { source, holder, .. } = registration;
    let mut ops = Vec::with_capacity(2);
    if let Some(old) = seq.checked_sub(kept).filter(|old| *old > 0) {
        let cut = v1::Cut {
            holder,
            key: key(source, old, blocks),
            depth: blocks as u32,
            count: blocks as u32,
        };
        ops.push(v1::Op {
            op: Some(v1::op::Op::Remove(cut)),
        });
    }
    let store = v1::Store {
        holder,
        anchor: key(source, seq, 0),
        anchor_depth: 0,
        skip: 0,
        keys: (1..=blocks).map(|block| key(source, seq, block)).collect(),
    };
    ops.push(v1::Op {
        op: Some(v1::op::Op::Store(store)),
    });
    ops
}
