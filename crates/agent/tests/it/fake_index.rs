//! A fake index node: the real state machine behind the real gRPC services, without Raft.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_blocks::{BlockSize, Chain, ClusterSeed, Namespace, Token};
use cairn_index::{
    Batch, BatchOutcome, Command, Incarnation, IndexState, LeaseState, LogIndex, Op, Overlap, Query, RegisterOutcome,
    Reply, SourceId, SourceSpec, WorkerOverlap,
};
use cairn_proto::v1::ingest_server::{Ingest, IngestServer};
use cairn_proto::v1::soft_server::{Soft, SoftServer};
use cairn_proto::{BatchAnswer, RegisterAnswer, v1};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

pub const SEED: ClusterSeed = ClusterSeed(0x5eed);

/// The state of the index, which several fake nodes can share, and the faults to simulate.
#[derive(Default)]
pub struct World {
    pub state: IndexState,
    pub log: u64,
    pub loads: BTreeMap<String, v1::LoadReport>,
    /// Successful registrations: description, incarnation to resume, whether it was resumed.
    pub registrations: Vec<(SourceSpec, Option<Incarnation>, bool)>,
    /// All received batches, with `traceparent` and outcome.
    pub batches: Vec<(Batch, String, BatchOutcome)>,
    /// Number of lease renewals per source.
    pub renewals: BTreeMap<SourceId, u64>,
    /// Batches are applied but not acknowledged.
    pub drop_acks: bool,
    /// New push streams fail.
    pub reject_push: bool,
    /// Number of audits.
    pub audits: u64,
    /// Renewals don't restore an expired lease, as if the agent were cut off.
    pub ignore_renewals: bool,
    /// Length of leases in milliseconds, as registrations report it.
    pub lease_ms: u32,
    /// Registrations are processed after this time.
    pub register_delay: Duration,
    /// Acknowledgements are sent after this time.
    pub ack_delay: Duration,
    /// The next batch is acknowledged but its stored blocks are left out.
    pub corrupt_next: bool,
}

impl World {
    pub fn apply(&mut self, command: &Command) -> Reply {
        self.log += 1;
        self.state.apply(LogIndex(self.log), command)
    }

    pub fn source(&self, name: &str) -> Option<(SourceId, Incarnation)> {
        self.state
            .registry()
            .sources
            .iter()
            .find(|(_, s)| s.name == name)
            .map(|(id, s)| (*id, s.incarnation))
    }

    /// Number of blocks in each holder of a source: GPU, CPU, shared.
    pub fn blocks(&self, name: &str) -> Vec<u64> {
        let Some((id, _)) = self.source(name) else {
            return Vec::new();
        };
        self.state
            .audit(id)
            .map(|a| a.holders.iter().map(|(_, d)| d.blocks).collect())
            .unwrap_or_default()
    }

    pub fn sync_state(&self, name: &str) -> Option<cairn_index::SyncState> {
        self.state
            .registry()
            .sources
            .values()
            .find(|s| s.name == name)
            .map(|s| s.sync_state)
    }
}

#[derive(Clone)]
pub struct FakeIndex {
    pub world: Arc<Mutex<World>>,
    pub addr: SocketAddr,
    /// A change closes all open streams.
    close: watch::Sender<u64>,
    cut_off: Arc<AtomicBool>,
    /// Stops the node when dropped.
    _stop: Arc<tokio_util::task::AbortOnDropHandle<()>>,
}

impl FakeIndex {
    pub async fn start() -> Self {
        let mut world = World {
            lease_ms: 1000,
            ..World::default()
        };
        world.apply(&Command::InitCluster {
            cluster: "test".into(),
            seed: SEED,
        });
        Self::serve(Arc::new(Mutex::new(world))).await
    }

    /// Starts another node with the same state.
    pub async fn second_node(&self) -> Self {
        Self::serve(self.world.clone()).await
    }

    /// Starts a node that requires TLS and the cluster token.
    pub async fn start_secured(security: &cairn_net::security::Security) -> Self {
        let mut world = World {
            lease_ms: 1000,
            ..World::default()
        };
        world.apply(&Command::InitCluster {
            cluster: "test".into(),
            seed: SEED,
        });
        Self::serve_with(Arc::new(Mutex::new(world)), security.load().unwrap()).await
    }

    async fn serve(world: Arc<Mutex<World>>) -> Self {
        Self::serve_with(world, cairn_net::security::Credentials::default()).await
    }

    async fn serve_with(world: Arc<Mutex<World>>, credentials: cairn_net::security::Credentials) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (close, closing) = watch::channel(0);
        let node = Node {
            world: world.clone(),
            closing,
            cut_off: Arc::default(),
        };
        let cut_off = node.cut_off.clone();
        let serving = credentials
            .server_builder()
            .add_service(credentials.guard(IngestServer::new(node.clone())))
            .add_service(credentials.guard(SoftServer::new(node)))
            .serve_with_incoming(credentials.incoming(listener));
        let task = tokio::spawn(async move { serving.await.unwrap() });
        Self {
            world,
            addr,
            close,
            cut_off,
            _stop: Arc::new(tokio_util::task::AbortOnDropHandle::new(task)),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    pub fn close_streams(&self) {
        self.close.send_modify(|n| *n += 1);
    }

    /// Cuts this node off from the others, as a leader that doesn't know it yet: it accepts everything, and nothing is
    /// committed.
    pub fn cut_off(&self) {
        self.cut_off.store(true, Ordering::Relaxed);
    }

    /// Cached prefix of a prompt in the worker of `source`.
    pub fn overlap(&self, pool: &str, source: &str, tokens: &[Token]) -> Overlap {
        let size = BlockSize::DEFAULT;
        let root = Namespace {
            seed: SEED,
            pool,
            block_size: size,
            adapter: "",
            salt: "",
        }
        .root();
        let chain = Chain::new(root, size, tokens, &[]);
        let world = self.world.lock();
        let mut found: Vec<WorkerOverlap> = Vec::new();
        let prompt_tokens = u32::try_from(tokens.len()).unwrap() + 1;
        world.state.overlap(
            &Query {
                pool,
                keys: &chain.keys,
                prompt_tokens,
                block_size: size,
                chunks: &[],
            },
            &mut found,
        );
        let worker = world
            .state
            .registry()
            .sources
            .values()
            .find(|s| s.name == source)
            .map(|s| s.worker);
        found
            .into_iter()
            .find(|o| Some(o.worker) == worker)
            .map(|o| o.overlap)
            .unwrap_or_default()
    }

    /// Lets the lease of a source expire.
    pub fn expire_lease(&self, name: &str) {
        let mut world = self.world.lock();
        let (source, incarnation) = world.source(name).unwrap();
        world.apply(&Command::LapseLease { source, incarnation });
    }
}

#[derive(Clone)]
struct Node {
    world: Arc<Mutex<World>>,
    closing: watch::Receiver<u64>,
    cut_off: Arc<AtomicBool>,
}

impl Node {
    fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Relaxed)
    }
}

type Replies = Pin<Box<dyn tokio_stream::Stream<Item = Result<v1::PushReply, Status>> + Send>>;

#[tonic::async_trait]
impl Ingest for Node {
    type PushStream = Replies;

    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        if self.is_cut_off() {
            return std::future::pending().await;
        }
        let (spec, resume): (SourceSpec, Option<Incarnation>) = request.into_inner().try_into()?;
        let delay = self.world.lock().register_delay;
        tokio::time::sleep(delay).await;
        let mut world = self.world.lock();
        let Reply::Register(outcome) = world.apply(&Command::RegisterSource {
            spec: spec.clone(),
            resume,
        }) else {
            return Err(Status::internal("unexpected reply to a registration"));
        };
        let resumed = matches!(&outcome, RegisterOutcome::Registered { resumed: true, .. });
        if matches!(&outcome, RegisterOutcome::Registered { .. }) {
            world.registrations.push((spec, resume, resumed));
        }
        Ok(Response::new(
            RegisterAnswer {
                outcome,
                seed: SEED,
                lease_ms: world.lease_ms,
            }
            .into(),
        ))
    }

    async fn push(&self, request: Request<Streaming<v1::PushRequest>>) -> Result<Response<Replies>, Status> {
        if self.world.lock().reject_push {
            return Err(Status::unavailable("rejected by the test"));
        }
        let mut pushes = request.into_inner();
        let node = self.clone();
        let mut closing = self.closing.clone();
        closing.mark_unchanged();
        let (sender, replies) = mpsc::channel(16);
        tokio::spawn(async move {
            loop {
                let push = tokio::select! {
                    push = pushes.message() => push,
                    _ = closing.changed() => return,
                };
                let Ok(Some(push)) = push else { return };
                if node.is_cut_off() {
                    continue;
                }
                let reply = apply_push(&node.world, push);
                let Some(reply) = reply.transpose() else { continue };
                let delay = node.world.lock().ack_delay;
                tokio::time::sleep(delay).await;
                if sender.send(reply).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }

    async fn audit(&self, request: Request<v1::AuditRequest>) -> Result<Response<v1::AuditReply>, Status> {
        let mut world = self.world.lock();
        world.audits += 1;
        let sources =
            request
                .into_inner()
                .sources
                .into_iter()
                .map(|lease| match world.state.audit(SourceId(lease.source)) {
                    Some(audit) => v1::SourceAudit {
                        source: lease.source,
                        incarnation: audit.incarnation.0,
                        seq: audit.seq.0,
                        holders: audit
                            .holders
                            .iter()
                            .map(|(h, d)| v1::HolderDigest {
                                holder: h.0,
                                blocks: d.blocks,
                                digest: d.digest,
                            })
                            .collect(),
                        found: true,
                    },
                    None => v1::SourceAudit {
                        source: lease.source,
                        found: false,
                        ..Default::default()
                    },
                });
        Ok(Response::new(v1::AuditReply {
            sources: sources.collect(),
            applied_index: world.log,
        }))
    }

    async fn remove(&self, request: Request<v1::RemoveRequest>) -> Result<Response<v1::RemoveReply>, Status> {
        let request = request.into_inner();
        let mut world = self.world.lock();
        let mut removed = vec![(SourceId(request.source), Incarnation(request.incarnation))];
        if !request.agent.is_empty() {
            let registry = world.state.registry();
            let own = registry.sources.iter().filter(|(_, source)| {
                let url = &registry.workers[&source.worker].spec.engine_url;
                source.agent == request.agent && !request.keep_engines.contains(url)
            });
            removed = own.map(|(id, source)| (*id, source.incarnation)).collect();
        }
        for (source, incarnation) in removed {
            world.apply(&Command::RemoveSource { source, incarnation });
        }
        Ok(Response::new(v1::RemoveReply {}))
    }
}

fn apply_push(world: &Mutex<World>, push: v1::PushRequest) -> Result<Option<v1::PushReply>, Status> {
    cairn_proto::check_push(&push)?;
    let mut world = world.lock();
    let mut acks = Vec::new();
    for lease in &push.renew {
        let (source, incarnation) = (SourceId(lease.source), Incarnation(lease.incarnation));
        let current = world
            .state
            .registry()
            .sources
            .get(&source)
            .map(|s| (s.incarnation, s.lease));
        let outcome = match current {
            None => BatchOutcome::UnknownSource,
            Some((current, _)) if current != incarnation => BatchOutcome::Fenced { current },
            Some((_, lease)) => {
                *world.renewals.entry(source).or_default() += 1;
                if matches!(lease, LeaseState::Lapsed(_)) && !world.ignore_renewals {
                    world.apply(&Command::RestoreLease { source, incarnation });
                }
                continue;
            }
        };
        acks.push(
            BatchAnswer {
                source,
                incarnation,
                seq: cairn_index::Seq(0),
                outcome,
            }
            .into(),
        );
    }
    let mut batches = Vec::new();
    let mut parents = Vec::new();
    for batch in push.batches {
        parents.push(batch.traceparent.clone());
        let mut batch = Batch::try_from(batch)?;
        if world.corrupt_next {
            world.corrupt_next = false;
            batch.ops.retain(|op| !matches!(op, Op::Store { .. }));
        }
        batches.push(batch);
    }
    if batches.is_empty() {
        let reply = v1::PushReply {
            acks,
            applied_index: world.log,
            reused: Vec::new(),
        };
        return Ok((!reply.acks.is_empty()).then_some(reply));
    }
    let Reply::Batches(outcomes) = world.apply(&Command::Batches(batches.clone())) else {
        return Err(Status::internal("unexpected reply to batches"));
    };
    for ((batch, parent), outcome) in batches.into_iter().zip(parents).zip(outcomes) {
        acks.push(
            BatchAnswer {
                source: batch.source,
                incarnation: batch.incarnation,
                seq: batch.seq,
                outcome: outcome.clone(),
            }
            .into(),
        );
        world.batches.push((batch, parent, outcome));
    }
    if world.drop_acks {
        return Ok(None);
    }
    Ok(Some(v1::PushReply {
        acks,
        applied_index: world.log,
        reused: Vec::new(),
    }))
}

#[tonic::async_trait]
impl Soft for Node {
    async fn publish(&self, request: Request<Streaming<v1::SoftFrames>>) -> Result<Response<v1::PublishReply>, Status> {
        let mut frames = request.into_inner();
        let mut closing = self.closing.clone();
        closing.mark_unchanged();
        loop {
            let message = tokio::select! {
                message = frames.message() => message?,
                _ = closing.changed() => return Err(Status::unavailable("closed")),
            };
            let Some(message) = message else {
                return Ok(Response::new(v1::PublishReply {}));
            };
            for frame in message.frames.into_iter().filter(|_| !self.is_cut_off()) {
                if let Some(v1::soft_frame::Frame::Load(load)) = frame.frame {
                    self.world.lock().loads.insert(load.source.clone(), load);
                }
            }
        }
    }
}

/// Number of received ops that match `wanted`, over all sources.
pub fn count_ops(world: &World, wanted: impl Fn(&Op) -> bool) -> usize {
    world
        .batches
        .iter()
        .flat_map(|(b, _, _)| &b.ops)
        .filter(|op| wanted(op))
        .count()
}
