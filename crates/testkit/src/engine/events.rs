//! The mock engine's KV events. The ZeroMQ sockets are a library's, and so share no code with the agent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::HeldPort;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use zeromq::{PubSocket, RouterSocket, Socket, SocketRecv, SocketSend};

use super::payload::{Value, ints, list, map, pack, positional, text};
use super::{Engine, State};

/// Settings that are fixed at the start of an engine.
#[derive(Clone)]
pub struct Options {
    pub ranks: usize,
    /// Number of the first rank. Above 0 behind an external load balancer.
    pub first_rank: usize,
    /// Hosts of the ranks' event sockets; empty: 127.0.0.1.
    pub hosts: Vec<&'static str>,
    pub block_size: u32,
    pub replay: bool,
    /// Number of messages that the replay socket keeps.
    pub kept: usize,
    pub topic: &'static str,
    /// As in older versions of vLLM: events are arrays instead of maps, and replayed messages have no topic.
    pub old_format: bool,
    /// The engine's event socket connects to this endpoint instead of listening.
    pub connect_to: Option<String>,
}

impl Options {
    /// The defaults with some changes.
    pub fn with(change: impl FnOnce(&mut Self)) -> Self {
        let mut options = Self::default();
        change(&mut options);
        options
    }

    pub fn without_replay() -> Self {
        Self::with(|options| options.replay = false)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ranks: 1,
            first_rank: 0,
            hosts: Vec::new(),
            block_size: 16,
            replay: true,
            kept: 10_000,
            topic: "",
            old_format: false,
            connect_to: None,
        }
    }
}

/// Tokens of a prompt with this many blocks. Prompts with different `salt` have no common block.
pub fn tokens(salt: u32, blocks: u32) -> Vec<u32> {
    (0..blocks * 16).map(|i| salt * 1_000_003 + i).collect()
}

/// The engine's hashes for that many blocks.
pub fn hashes(salt: u32, blocks: u32) -> Vec<u64> {
    (1..=u64::from(blocks)).map(|i| (u64::from(salt) << 32) + i).collect()
}

/// The sockets of a rank.
pub(super) struct Rank {
    publisher: PubSocket,
    _replays: Option<AbortOnDropHandle<()>>,
}

/// The ports and messages of a rank, which outlive the sockets.
pub(super) struct Log {
    pub live: HeldPort,
    pub replay: HeldPort,
    /// By sequence number.
    payloads: Vec<Bytes>,
    replayed_from: Vec<u64>,
}

impl Engine {
    /// Starts an engine for the model `tiny`, with event sockets.
    pub async fn with_events(options: Options) -> Self {
        let mut engine = Self::start("tiny").await;
        {
            let (mut state, zeros) = (engine.state.lock(), vec![0; options.ranks]);
            (state.queries, state.hits, state.prompts) = (zeros.clone(), zeros.clone(), zeros);
            (state.root, state.max_model_len, state.options) = (Some("/models/tiny".into()), 8192, options);
        }
        engine.restart_elsewhere().await;
        engine
    }

    /// The ports of a rank's live events and replays.
    pub fn event_ports(&self, rank: usize) -> (u16, u16) {
        let log = &self.state.lock().logs[rank];
        (log.live.port(), log.replay.port())
    }

    /// First sequence numbers of all replay requests so far.
    pub fn replays(&self, rank: usize) -> Vec<u64> {
        self.state.lock().logs[rank].replayed_from.clone()
    }

    /// Publishes that a rank has stored [`Engine::prompt`].
    pub async fn store(&mut self, rank: usize, salt: u32, blocks: u32) {
        self.publish(rank, vec![self.prompt(salt, blocks)]).await;
    }

    /// Publishes a message with these events.
    pub async fn publish(&mut self, rank: usize, events: Vec<Value>) {
        let frames = self.lose(rank, events);
        self.send_raw(rank, frames).await;
    }

    /// Simulates a lost message, which is kept for replays and not published. Returns the frames.
    pub fn lose(&self, rank: usize, events: Vec<Value>) -> Vec<Bytes> {
        let mut state = self.state.lock();
        let named = state.named_rank.unwrap_or(rank + state.options.first_rank);
        let seq = state.logs[rank].payloads.len();
        let payload = pack(&list(&[(1.7e9 + seq as f64).into(), events.into(), named.into()]));
        state.logs[rank].payloads.push(payload.into());
        state.frames(rank, seq)
    }

    /// Publishes a message with these frames.
    pub async fn send_raw(&mut self, rank: usize, frames: Vec<Bytes>) {
        let message = frames.try_into().unwrap();
        self.ranks[rank].publisher.send(message).await.unwrap();
    }

    /// Restarts the engine: the cache is empty, the ports stay the same, and the process start changes.
    pub async fn restart(&mut self) {
        self.restart_sockets().await;
        self.state.lock().start_time += 100.0;
    }

    /// Restarts the engine with event sockets on other ports. Rank `r` publishes on the port of rank 0 plus `r`, as in real engines.
    pub async fn restart_elsewhere(&mut self) {
        let ranks = self.state.lock().options.ranks as u16;
        let adjacent = async || -> Option<Vec<HeldPort>> {
            let first = HeldPort::hold(0).unwrap();
            let others = (1..ranks).map(|rank| {
                let next = std::net::SocketAddr::new(first.address().ip(), first.port().checked_add(rank)?);
                // Unlike `hold`, this fails if another test holds the port.
                tokio::net::TcpSocket::new_v4().unwrap().bind(next).ok()?;
                HeldPort::hold(next.port()).ok()
            });
            let others: Vec<_> = others.collect();
            [Some(first)].into_iter().chain(others).collect()
        };
        let ports = crate::eventually("adjacent ports", adjacent).await;
        let logs = ports.into_iter().map(|live| Log {
            live,
            replay: HeldPort::hold(0).unwrap(),
            payloads: Vec::new(),
            replayed_from: Vec::new(),
        });
        self.ranks.clear();
        self.state.lock().logs = logs.collect();
        self.restart().await;
    }

    /// Restarts only the sockets. The metrics don't show this restart.
    pub async fn restart_sockets(&mut self) {
        self.ranks.clear();
        self.state.lock().logs.iter_mut().for_each(|log| log.payloads.clear());
        self.close_events().await;
    }

    /// Closes all event connections, and accepts new connections. Sequence numbers and kept messages stay.
    pub async fn close_events(&mut self) {
        self.ranks.clear();
        let options = self.state.lock().options.clone();
        for rank in 0..options.ranks {
            let ((live, replay), mut publisher) = (self.event_ports(rank), PubSocket::new());
            match &options.connect_to {
                Some(endpoint) => publisher.connect(endpoint).await.unwrap(),
                None => publisher = self.bind(rank, live).await,
            }
            let mut _replays = None;
            if options.replay {
                let serving = serve_replays(self.bind(rank, replay).await, self.state.clone(), rank);
                _replays = Some(AbortOnDropHandle::new(tokio::spawn(serving)));
            }
            self.ranks.push(Rank { publisher, _replays });
        }
    }

    /// Closes the connections for live events, and accepts new connections.
    pub async fn close_live_events(&mut self, rank: usize) {
        self.ranks[rank].publisher = PubSocket::new();
        self.ranks[rank].publisher = self.bind(rank, self.event_ports(rank).0).await;
    }

    /// Binds a socket as soon as an earlier socket has released the port.
    async fn bind<S: Socket>(&self, rank: usize, port: u16) -> S {
        let host = *self.state.lock().options.hosts.get(rank).unwrap_or(&"127.0.0.1");
        let (mut socket, endpoint) = (S::new(), format!("tcp://{host}:{port}"));
        crate::eventually(&endpoint, async || socket.bind(&endpoint).await).await;
        socket
    }

    /// The event that stores [`tokens`] under the matching [`hashes`].
    pub fn prompt(&self, salt: u32, blocks: u32) -> Value {
        self.stored(&hashes(salt, blocks), None, &tokens(salt, blocks))
    }

    pub fn stored(&self, hashes: &[u64], parent: Option<u64>, tokens: &[u32]) -> Value {
        let fields = [
            ("block_hashes", ints(hashes)),
            ("parent_block_hash", parent.map_or(Value::Nil, Value::from)),
            ("token_ids", tokens.iter().copied().collect()),
            ("block_size", self.state.lock().options.block_size.into()),
            ("lora_id", Value::Nil),
            ("medium", text("GPU")),
        ];
        self.event("BlockStored", &fields)
    }

    pub fn removed(&self, hashes: &[u64]) -> Value {
        let fields = [("block_hashes", ints(hashes)), ("medium", text("GPU"))];
        self.event("BlockRemoved", &fields)
    }

    pub fn cleared(&self) -> Value {
        self.event("AllBlocksCleared", &[])
    }

    fn event(&self, tag: &str, fields: &[(&str, Value)]) -> Value {
        match self.state.lock().options.old_format {
            true => positional(tag, &fields.iter().map(|(_, value)| value.clone()).collect::<Vec<_>>()),
            false => map(&[&[("type", text(tag))], fields].concat()),
        }
    }
}

impl State {
    /// Topic, sequence number and payload of a message.
    fn frames(&self, rank: usize, seq: usize) -> Vec<Bytes> {
        let number = Bytes::copy_from_slice(&(seq as u64).to_be_bytes());
        vec![self.options.topic.into(), number, self.logs[rank].payloads[seq].clone()]
    }

    fn replay(&mut self, rank: usize, from: u64) -> Vec<Vec<Bytes>> {
        self.logs[rank].replayed_from.push(from);
        let end = self.logs[rank].payloads.len();
        let first = end.saturating_sub(self.options.kept).max(from as usize);
        (first..end).map(|seq| self.frames(rank, seq)).collect()
    }
}

async fn serve_replays(mut socket: RouterSocket, state: Arc<Mutex<State>>, rank: usize) {
    let first_frame = usize::from(state.lock().options.old_format);
    let end = vec![Bytes::new(), Bytes::from_static(&[0xff; 8]), Bytes::new()];
    while let Ok(request) = socket.recv().await {
        // The client's identity, an empty frame, and the first sequence number.
        let request = request.into_vec();
        let from = u64::from_be_bytes(request[2][..].try_into().unwrap());
        let messages = state.lock().replay(rank, from);
        for frames in messages.iter().chain([&end]) {
            while *frames == end && state.lock().endless_replays {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let message = [&request[..2], &frames[first_frame..]].concat();
            let _ = socket.send(message.try_into().unwrap()).await;
        }
    }
}
