//! A mock index node: the real state machine behind the real gRPC services, without Raft.

mod feed;
mod ingest;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cairn_blocks::{BlockKey, BlockSize, Chain, ClusterSeed, Depth, Namespace};
use cairn_index::{
    Batch, Command, HolderId, Incarnation, IndexState, LogIndex, Op, Overlap, Reply, Role, Seq, SourceId, SourceSpec,
    SyncState, Tier, WorkerSpec, codec,
};
use cairn_net::security::Credentials;
use cairn_proto::v1::{self, feed_frame::Frame};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use crate::sources::Registered;
use crate::{ops, sources};

pub const SEED: ClusterSeed = ClusterSeed(99);

/// A running node. The port and streams close on drop.
pub struct Index {
    pub addr: SocketAddr,
    pub world: Arc<Mutex<World>>,
    pub node: Arc<Mutex<Node>>,
    server: AbortOnDropHandle<()>,
}

/// Data shared by all nodes of a cluster: the state, records of calls, and the faults to simulate.
#[derive(Default)]
pub struct World {
    pub state: IndexState,
    /// The last load report of each source.
    pub loads: BTreeMap<String, v1::LoadReport>,
    /// Successful registrations: description, incarnation to resume, whether the source was resumed.
    pub registrations: Vec<(SourceSpec, Option<Incarnation>, bool)>,
    /// All received batches, with each `traceparent`.
    pub batches: Vec<(Batch, String)>,
    /// Number of lease renewals per source.
    pub renewals: BTreeMap<SourceId, u64>,
    /// Batches are applied but not acknowledged.
    pub drop_acks: bool,
    /// New push streams fail.
    pub reject_push: bool,
    /// Renewals don't restore an expired lease, as if the agent were cut off.
    pub ignore_renewals: bool,
    /// Length of leases in milliseconds, as reported to registrations.
    pub lease_ms: u32,
    /// Registrations are processed after this time.
    pub register_delay: Duration,
    /// Acknowledgements are sent after this time.
    pub ack_delay: Duration,
    /// The next batch is acknowledged but the stored blocks are left out.
    pub corrupt_next: bool,
    subscribers: Vec<mpsc::UnboundedSender<Frame>>,
}

/// The state of one node.
#[derive(Default)]
pub struct Node {
    /// The node is a leader that hasn't noticed being cut off: everything is accepted, and nothing is committed.
    pub cut_off: bool,
    pub quorum_age_ms: u64,
    /// All subscriptions to the node's feed so far.
    pub follows: Vec<v1::FollowRequest>,
    /// Ends the open streams.
    closing: CancellationToken,
}

#[derive(Clone)]
struct Service {
    world: Arc<Mutex<World>>,
    node: Arc<Mutex<Node>>,
}

impl Index {
    pub async fn start() -> Self {
        Self::start_with(Credentials::default()).await
    }

    /// Starts a node that requires TLS and the cluster token if set in `credentials`.
    pub async fn start_with(credentials: Credentials) -> Self {
        let (index, cluster) = (Self::serve(Arc::default(), credentials).await, "test".into());
        index.commit(&Command::InitCluster { cluster, seed: SEED });
        index.world.lock().lease_ms = 1000;
        index
    }

    /// Starts another node of the same cluster.
    pub async fn second_node(&self) -> Self {
        Self::serve(self.world.clone(), Credentials::default()).await
    }

    async fn serve(world: Arc<Mutex<World>>, credentials: Credentials) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (addr, node) = (listener.local_addr().unwrap(), Arc::default());
        let service = Service { world, node };
        let serving = credentials
            .server_builder()
            .add_service(credentials.guard(v1::ingest_server::IngestServer::new(service.clone())))
            .add_service(credentials.guard(v1::feed_server::FeedServer::new(service.clone())))
            .add_service(credentials.guard(v1::soft_server::SoftServer::new(service.clone())))
            .serve_with_incoming(credentials.incoming(listener));
        Self {
            addr,
            world: service.world,
            node: service.node,
            server: AbortOnDropHandle::new(tokio::spawn(async { serving.await.unwrap() })),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Closes all streams, and accepts new streams.
    pub fn close_streams(&self) {
        std::mem::take(&mut self.node.lock().closing).cancel();
    }

    /// Closes all streams and the port.
    pub fn kill(&self) {
        self.node.lock().closing.cancel();
        self.server.abort();
    }

    pub fn commit(&self, command: &Command) -> Reply {
        self.world.lock().apply(command)
    }

    /// Registers an engine in the pool `m`, with a GPU and a CPU cache.
    pub fn register(&self, url: &str, role: Role, rank: u32, ranks: u32) -> Registered {
        self.register_as(url, role, rank, ranks, |_| ())
    }

    /// Like [`Index::register`], with any changes to the worker.
    pub fn register_as(
        &self,
        url: &str,
        role: Role,
        rank: u32,
        ranks: u32,
        change: impl FnOnce(&mut WorkerSpec),
    ) -> Registered {
        let mut spec = sources::engine(url, "m", 16, &[Tier::Gpu, Tier::Cpu]);
        let (pool, worker) = (&mut spec.pool, &mut spec.worker);
        (spec.name, worker.role, worker.rank, worker.ranks) = (format!("{url}#{rank}"), role, rank, ranks);
        pool.models.push("alias/of-m".into());
        (pool.max_model_len, pool.model_root) = (Some(4096), Some("cairn:embedded".into()));
        (worker.capacity_blocks, worker.max_num_seqs, worker.max_batched_tokens) = (4096, 64, 2048);
        change(worker);
        let Reply::Register(outcome) = self.commit(&Command::RegisterSource { spec, resume: None }) else {
            panic!("no outcome of the registration");
        };
        let registered = sources::registered(outcome);
        self.ops(&registered, vec![Op::SyncState(SyncState::Exact)]);
        registered
    }

    /// Commits the worker's next batch.
    pub fn ops(&self, of: &Registered, ops: Vec<Op>) -> Reply {
        let batch = Batch {
            source: of.source,
            incarnation: of.incarnation,
            seq: Seq(self.world.lock().state.audit(of.source).unwrap().seq.0 + 1),
            ops,
        };
        self.commit(&Command::Batches(vec![batch]))
    }

    /// Stores the full blocks of `tokens` in the worker's GPU cache.
    pub fn store(&self, of: &Registered, tokens: &[u32], salt: &str) {
        self.store_in(of, of.holders[0], tokens, salt);
    }

    /// Stores the full blocks of `tokens` in one of the worker's caches. Returns the block keys.
    pub fn store_in(&self, of: &Registered, holder: HolderId, tokens: &[u32], salt: &str) -> Vec<BlockKey> {
        let (anchor, keys) = root_and_keys("m", salt, tokens);
        self.ops(of, vec![ops::store(holder, anchor, Depth(0), 0, keys.clone())]);
        keys
    }

    pub fn expire_lease(&self, source: &str) {
        let (source, incarnation) = self.world.lock().source(source).unwrap();
        self.commit(&Command::LapseLease { source, incarnation });
    }

    /// Cached prefix of a prompt in the worker of `source`.
    pub fn overlap(&self, pool: &str, source: &str, tokens: &[u32]) -> Overlap {
        let (world, keys) = (self.world.lock(), root_and_keys(pool, "", tokens).1);
        let found = sources::overlaps(&world.state, pool, BlockSize::DEFAULT, &keys, tokens.len() as u32 + 1);
        let sources = &world.state.registry().sources;
        let worker = world.source(source).map(|(id, _)| sources[&id].worker);
        let found = found.into_iter().find(|found| Some(found.worker) == worker);
        found.map(|found| found.overlap).unwrap_or_default()
    }

    /// All workers, by URL and rank.
    pub fn workers(&self) -> Vec<WorkerSpec> {
        let state = &self.world.lock().state;
        let mut workers: Vec<_> = state.registry().workers.values().map(|w| w.spec.clone()).collect();
        workers.sort_by_key(|worker| (worker.engine_url.clone(), worker.rank));
        workers
    }

    /// URLs of the draining workers, sorted.
    pub fn draining(&self) -> Vec<String> {
        let state = &self.world.lock().state;
        let draining = state.registry().workers.values().filter(|worker| worker.draining);
        let mut urls: Vec<_> = draining.map(|worker| worker.spec.engine_url.clone()).collect();
        urls.sort();
        urls
    }

    /// Waits until the last load report of `source` meets `condition`, and returns the report.
    pub async fn load_when(&self, source: &str, condition: impl Fn(&v1::LoadReport) -> bool) -> v1::LoadReport {
        let last = || self.world.lock().loads.get(source).cloned();
        crate::eventually("a load report", async || last().filter(&condition).ok_or_else(last)).await
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        self.kill();
    }
}

impl World {
    /// Commits a command and sends the entry to all subscribers.
    pub fn apply(&mut self, command: &Command) -> Reply {
        let index = self.state.applied().0 + 1;
        let reply = self.state.apply(LogIndex(index), command);
        let command = codec::encode_command(command).into();
        let entries = vec![v1::Entry { index, command }];
        self.send(&Frame::Entries(v1::Entries { entries }));
        reply
    }

    /// All frames of the feed from now on.
    pub fn subscribe(&mut self) -> mpsc::UnboundedReceiver<Frame> {
        let (sender, frames) = mpsc::unbounded_channel();
        self.subscribers.push(sender);
        frames
    }

    fn send(&mut self, frame: &Frame) {
        self.subscribers.retain(|sender| sender.send(frame.clone()).is_ok());
    }

    pub fn source(&self, name: &str) -> Option<(SourceId, Incarnation)> {
        let (id, source) = self.state.registry().sources.iter().find(|(_, s)| s.name == name)?;
        Some((*id, source.incarnation))
    }

    /// Number of blocks in each holder of a source: GPU, CPU, shared.
    pub fn blocks(&self, name: &str) -> Vec<u64> {
        let audit = self.source(name).and_then(|(id, _)| self.state.audit(id));
        audit.iter().flat_map(|a| &a.holders).map(|(_, d)| d.blocks).collect()
    }

    pub fn sync_state(&self, name: &str) -> Option<SyncState> {
        Some(self.state.registry().sources[&self.source(name)?.0].sync_state)
    }
}

fn root_and_keys(pool: &str, salt: &str, tokens: &[u32]) -> (BlockKey, Vec<BlockKey>) {
    let namespace = Namespace {
        seed: SEED,
        pool,
        block_size: BlockSize::DEFAULT,
        adapter: "",
        salt,
    };
    let root = namespace.root();
    (root, Chain::new(root, BlockSize::DEFAULT, tokens, &[]).keys)
}
