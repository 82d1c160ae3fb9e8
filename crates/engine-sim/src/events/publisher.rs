//! Publishes the event batches of a rank. Sequence numbers start at 0 after every engine start.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_fleet::engine_model::CacheEvent;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use zeromq::{PubSocket, RouterSocket, Socket, SocketEvent, SocketSend, ZmqMessage};

use super::encode::Encoder;
use super::gate::{self, AdmittedHosts};
use super::replay::{self, ReplayBuffer};
use crate::config::EventsConfig;
use crate::engine::unix_seconds;

/// Maximum number of batches that wait for the socket, as vLLM's `max_queue_size`. Further batches are dropped and
/// counted. The `zeromq` crate has no high-water-mark option.
const QUEUE_MAX: usize = 100_000;
/// Attempts to bind a fixed port. After a restart, the previous socket may still be closing.
const BIND_TRIES: u32 = 100;
/// Pause between these attempts.
const BIND_PAUSE: Duration = Duration::from_millis(20);
/// Pause between attempts to connect to a subscriber.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Parameters of one rank's publisher that aren't in the configuration.
pub(crate) struct PublisherSetup {
    /// Endpoint of the live stream. After a restart the endpoint has the port that was bound before.
    pub(crate) endpoint: String,
    /// Endpoint of the replay socket. `None`: no replay.
    pub(crate) replay_endpoint: Option<String>,
    /// Encodes the payloads.
    pub(crate) encoder: Encoder,
    /// Injected event losses, shared with the control endpoints.
    pub(crate) losses: Arc<Losses>,
    /// Which hosts may connect.
    pub(crate) hosts: AdmittedHosts,
}

/// Event losses that the control endpoints inject.
#[derive(Default)]
pub(crate) struct Losses {
    /// Number of batches still to drop. Negative: all, until changed.
    pub(crate) drop_live: AtomicI64,
    /// Whether dropped batches are also missing from the replay buffer (1) or only from the live stream (0).
    pub(crate) drop_from_replay: AtomicU64,
    /// Number of batches dropped so far, for any reason.
    pub(crate) dropped: AtomicU64,
}

impl Losses {
    fn should_drop(&self) -> bool {
        let drop = self.drop_live.load(Ordering::Relaxed);
        if drop > 0 {
            self.drop_live.store(drop - 1, Ordering::Relaxed);
        }
        drop != 0
    }
}

/// The event stream of one rank.
pub(crate) struct Publisher {
    encoder: Encoder,
    topic: Bytes,
    seq: u64,
    buffer: ReplayBuffer,
    queue: mpsc::Sender<ZmqMessage>,
    losses: Arc<Losses>,
    hosts: AdmittedHosts,
    endpoint: String,
    replay_endpoint: Option<String>,
    /// Closes only the live socket.
    live: CancellationToken,
    /// Closes both sockets. Cancelled when the publisher is dropped.
    all: CancellationToken,
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.all.cancel();
    }
}

impl Publisher {
    /// Opens the sockets. Errors name the endpoint.
    pub(crate) async fn open(config: &EventsConfig, setup: PublisherSetup) -> Result<Self, String> {
        let all = CancellationToken::new();
        let live = all.child_token();
        let (queue, batches) = mpsc::channel(QUEUE_MAX);
        let hosts = setup.hosts;
        let endpoint = open_live(config.bind, &setup.endpoint, batches, &hosts, live.clone()).await?;
        let buffer = ReplayBuffer::new(config.buffer_steps);
        let topic = Bytes::from(config.topic.clone());
        let mut replay_endpoint = None;
        if let Some(endpoint) = &setup.replay_endpoint {
            let mut socket = RouterSocket::new();
            replay_endpoint = Some(bind(&mut socket, endpoint, &hosts, &all).await?);
            let reply_topic = config.event_format.replay_has_topic().then(|| topic.clone());
            let (buffer, all) = (buffer.clone(), all.clone());
            tokio::spawn(async move {
                tokio::select! {
                    () = replay::serve(socket, buffer, reply_topic) => {}
                    () = all.cancelled() => {}
                }
            });
        }
        let (encoder, losses) = (setup.encoder, setup.losses);
        Ok(Self {
            encoder,
            topic,
            seq: 0,
            buffer,
            queue,
            losses,
            hosts,
            endpoint,
            replay_endpoint,
            live,
            all,
        })
    }

    /// Endpoint of the live stream.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Endpoint of the replay socket.
    pub(crate) fn replay_endpoint(&self) -> Option<&str> {
        self.replay_endpoint.as_deref()
    }

    /// Sequence number of the next batch.
    pub(crate) fn next_seq(&self) -> u64 {
        self.seq
    }

    /// The replay buffer.
    pub(crate) fn buffer(&self) -> &ReplayBuffer {
        &self.buffer
    }

    /// Closes the live socket. Replay remains available.
    pub(crate) fn kill_live(&self) {
        self.live.cancel();
    }

    /// Reopens the live socket on the same endpoint.
    pub(crate) async fn reopen_live(&mut self, bind: bool) -> Result<(), String> {
        self.live.cancel();
        self.live = self.all.child_token();
        let (queue, batches) = mpsc::channel(QUEUE_MAX);
        open_live(bind, &self.endpoint, batches, &self.hosts, self.live.clone()).await?;
        self.queue = queue;
        Ok(())
    }

    /// Assigns the next sequence number to a batch, which is then stored for replay and sent.
    pub(crate) fn publish(&mut self, events: &[CacheEvent]) {
        let payload = Bytes::from(self.encoder.batch(unix_seconds(), events));
        let seq = self.seq;
        self.seq += 1;
        let lost = self.losses.should_drop();
        if !lost || self.losses.drop_from_replay.load(Ordering::Relaxed) == 0 {
            self.buffer.push(seq, payload.clone());
        }
        if lost {
            self.losses.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let frames = vec![self.topic.clone(), Bytes::copy_from_slice(&seq.to_be_bytes()), payload];
        let Ok(message) = ZmqMessage::try_from(frames) else {
            return;
        };
        if self.queue.try_send(message).is_err() {
            self.losses.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Opens the live socket and starts the sending task. Returns the endpoint with the port that was bound.
async fn open_live(
    bind_it: bool,
    endpoint: &str,
    batches: mpsc::Receiver<ZmqMessage>,
    hosts: &AdmittedHosts,
    shutdown: CancellationToken,
) -> Result<String, String> {
    let mut socket = PubSocket::new();
    if bind_it {
        let resolved = bind(&mut socket, endpoint, hosts, &shutdown).await?;
        tokio::spawn(async move {
            tokio::select! {
                () = feed(&mut socket, batches) => {}
                () = shutdown.cancelled() => {}
            }
            socket.close().await;
        });
        return Ok(resolved);
    }
    let target = endpoint.to_owned();
    tokio::spawn(async move {
        tokio::select! {
            () = feed_connecting(target, batches) => {}
            () = shutdown.cancelled() => {}
        }
    });
    Ok(endpoint.to_owned())
}

async fn feed(socket: &mut PubSocket, mut batches: mpsc::Receiver<ZmqMessage>) {
    while let Some(message) = batches.recv().await {
        if let Err(error) = socket.send(message).await {
            tracing::debug!(%error, "sending an event batch failed");
        }
    }
}

/// Sends batches to a subscriber that binds, and reconnects until `batches` closes. Batches are lost while there is no
/// connection, as with any PUB socket.
async fn feed_connecting(endpoint: String, mut batches: mpsc::Receiver<ZmqMessage>) {
    loop {
        let mut socket = PubSocket::new();
        let mut monitor = socket.monitor();
        {
            let connect = connect(&mut socket, &endpoint);
            tokio::pin!(connect);
            loop {
                tokio::select! {
                    () = &mut connect => break,
                    batch = batches.recv() => if batch.is_none() { return },
                }
            }
        }
        loop {
            tokio::select! {
                event = monitor.next() => match event {
                    Some(SocketEvent::Disconnected(_)) | None => break,
                    Some(_) => {}
                },
                batch = batches.recv() => match batch {
                    Some(message) => if let Err(error) = socket.send(message).await {
                        tracing::debug!(%error, "sending an event batch failed");
                    },
                    None => return,
                },
            }
        }
    }
}

async fn connect(socket: &mut PubSocket, endpoint: &str) {
    while let Err(error) = socket.connect(endpoint).await {
        tracing::debug!(%error, endpoint, "connecting to the event subscriber failed; retrying");
        tokio::time::sleep(CONNECT_PAUSE).await;
    }
}

/// Binds a socket to an endpoint. If other hosts can reach the endpoint, the socket is behind a gate until `stop`.
async fn bind<S: Socket>(
    socket: &mut S,
    endpoint: &str,
    hosts: &AdmittedHosts,
    stop: &CancellationToken,
) -> Result<String, String> {
    let endpoint = endpoint.replace("tcp://*:", "tcp://0.0.0.0:");
    let Some(address) = gate::public_address(&endpoint) else {
        return bind_itself(socket, &endpoint).await;
    };
    let inner = bind_itself(socket, "tcp://127.0.0.1:0").await?;
    let inner = inner.trim_start_matches("tcp://").parse();
    let inner = inner.map_err(|error| format!("can't read the address of the event socket: {error}"))?;
    let mut tries = 0;
    loop {
        match gate::open(address, inner, hosts.clone(), stop.clone()).await {
            Ok(bound) => return Ok(format!("tcp://{bound}")),
            Err(_) if address.port() != 0 && tries < BIND_TRIES => {
                tries += 1;
                tokio::time::sleep(BIND_PAUSE).await;
            }
            Err(error) => return Err(format!("can't bind {endpoint}: {error}")),
        }
    }
}

async fn bind_itself<S: Socket>(socket: &mut S, endpoint: &str) -> Result<String, String> {
    let fixed = !endpoint.ends_with(":0");
    let mut tries = 0;
    loop {
        match socket.bind(endpoint).await {
            Ok(resolved) => return Ok(resolved.to_string()),
            Err(_) if fixed && tries < BIND_TRIES => {
                tries += 1;
                tokio::time::sleep(BIND_PAUSE).await;
            }
            Err(error) => return Err(format!("can't bind {endpoint}: {error}")),
        }
    }
}
