//! The limits of all HTTP and gRPC listeners, and the reason for each number.
//!
//! The defaults of hyper and h2 assume that a connection has one user. A gateway sends the requests of a thousand users over one
//! HTTP/2 connection. So no limit here ends or blocks a connection for what a single request does, and both HTTP versions accept
//! the same requests. The limits of bodies are the services' own, and a router has settings for them.
//!
//! Three limits of h2 keep their defaults:
//!
//! - h2 remembers 50 streams that it has reset, for 1 s. Late data of another stream costs one more reset.
//! - h2 ends a connection after 100 empty DATA frames that end no body. Envoy sends none.
//! - h2 ends a connection if its unread DATA frames below 256 bytes need more memory than half of the connection's window.
//!   A router takes all frames out of h2 in each turn, so its clients don't reach that limit.
//!
//! h2 also ends a connection for a path that isn't UTF-8, because it can't decode the head. Gateways have to reject such a path.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use tokio::net::{TcpListener, TcpSocket};
use tonic::transport::Server;

/// Largest head of a request in bytes, as HTTP/1.1 writes it. Gateways allow less: Envoy 60 KiB, unless configured.
pub const HEAD_BYTES_MAX: usize = 408 << 10;
/// Most headers of a request. Envoy accepts 100, and each proxy on the way adds some.
pub const HEADERS_MAX: usize = 512;
/// Pause after a failed accept, for example without free file descriptors, so that the loop doesn't spin.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Most bytes that a router reads from an HTTP/2 connection before it starts the requests in them, and serves other connections.
pub const TURN_BYTES: usize = 64 << 10;

/// Connections that the system holds until a router accepts them: Linux's default maximum. tokio asks for 128, and each further
/// client of a burst then repeats its SYN after a second.
const BACKLOG: u32 = 4_096;
/// Most requests at once on one HTTP/2 connection. Envoy assumes this number before it has our settings, and opens another
/// connection for more.
const STREAMS_MAX: u32 = 1_024;
/// Most requests that are cancelled before the server has started them; one more ends the connection. A request with its reset
/// has at least 22 bytes, and h2 holds the frames of at most two turns. So no client of a router reaches this limit.
const UNSTARTED_RESETS_MAX: usize = 2 * TURN_BYTES / 16;
/// Largest HTTP/2 frame: the smallest that the protocol allows. A token waits behind whole frames of other streams.
const FRAME_BYTES_MAX: u32 = 16 << 10;
/// Size of the table that compresses request headers: the protocol's default. It holds a key and the usual headers of an SDK.
const HEADER_TABLE_BYTES: u32 = 4 << 10;
/// Bytes of a response that wait for a slow reader, before the server stops reading the source. More would only add memory,
/// because the socket has its own buffer.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Largest head of a gRPC call, which has a token and a trace context.
const GRPC_HEAD_BYTES_MAX: u32 = 16 << 10;

/// A router's port for clients, operators and scrapers. The settings `max_connections` and `idle_timeout_ms` also apply.
pub const CLIENT_PORT: Http2Limits = Http2Limits {
    // Includes slow mobile networks.
    handshake_timeout: Duration::from_secs(10),
    // A body arrives at up to 20 MB/s over 50 ms. The windows of all streams together must stay below 2 GiB.
    stream_window: 1 << 20,
    // h2 ends the connection for a head of 1.25 times this size. Below that, the router rejects only the request.
    header_list_bytes: 2 << 20,
    // The router pings before a load balancer's idle timeout, which is 60 s for most. A reply may wait behind an upload.
    ping_interval: Duration::from_secs(30),
    ping_timeout: Duration::from_secs(20),
};

/// The endpoint picker's ports. The setting `max_connections` also applies.
pub const PICKER_PORT: Http2Limits = Http2Limits {
    handshake_timeout: CLIENT_PORT.handshake_timeout,
    // A stream carries the bodies of the request and of the response.
    stream_window: 256 << 10,
    // A client's headers arrive in a message.
    header_list_bytes: GRPC_HEAD_BYTES_MAX,
    // The requests of a gateway that has vanished stay reserved until a ping fails.
    ping_interval: Duration::from_secs(10),
    ping_timeout: CLIENT_PORT.ping_timeout,
};

/// An index node's gRPC port, and Cairn's channels to it. Only the limit of open files bounds the connections, because each
/// agent and router needs one.
pub(crate) const INDEX_PORT: Http2Limits = Http2Limits {
    // All peers are in one data centre.
    handshake_timeout: Duration::from_secs(5),
    // Several chunks of a snapshot are in flight.
    stream_window: 4 << 20,
    header_list_bytes: GRPC_HEAD_BYTES_MAX,
    // Agents and routers move to another node within seconds.
    ping_interval: Duration::from_secs(2),
    ping_timeout: Duration::from_secs(3),
};
/// Unread bytes on one connection of [`INDEX_PORT`]. A connection has only one process of Cairn as its user, and a node has
/// thousands. So memory matters more here than a window for every stream.
pub(crate) const INDEX_CONNECTION_WINDOW: u32 = 2 * INDEX_PORT.stream_window;
/// Most unfinished handshakes at [`INDEX_PORT`]: enough for all agents of a large fleet at once, with some 10 KiB each.
pub(crate) const INDEX_HANDSHAKES_MAX: usize = 2_048;
/// Most resets for a peer's errors on one connection of [`INDEX_PORT`]; one more ends the connection. Each keeps memory until it is
/// written. Cairn's processes cause few, and connect again.
const INDEX_ERROR_RESETS_MAX: usize = 1_024;

/// The metrics port of each role. Scrapers and probes need few connections, and send a head at once.
pub const METRICS_PORT: Http1Limits = Http1Limits {
    connections: 64,
    handshake_timeout: Duration::from_secs(5),
    head_timeout: Duration::from_secs(5),
};

/// An index node's port for LMCache's servers.
pub const LMCACHE_PORT: Http1Limits = Http1Limits {
    // Each server has two.
    connections: 4_096,
    handshake_timeout: Duration::from_secs(5),
    // LMCache closes unused connections after 5 s. The node must not do that first, because events in flight would be lost.
    head_timeout: Duration::from_secs(30),
};

/// A simulated engine's port.
pub const ENGINE_PORT: Http1Limits = Http1Limits {
    // Two routers with their default number of requests.
    connections: 16_384,
    // Tests stop and slow down an engine's clients.
    handshake_timeout: Duration::from_secs(75),
    // Routers close their idle connections first.
    head_timeout: Duration::from_secs(75),
};

/// The limits of a port that speaks only HTTP/1.1.
pub struct Http1Limits {
    /// Most open connections. Further ones wait to be accepted.
    pub connections: usize,
    /// Longest time for a TLS handshake.
    pub handshake_timeout: Duration,
    /// Longest time until the next request's head is complete.
    pub head_timeout: Duration,
}

/// The limits in which the ports with HTTP/2 differ.
pub struct Http2Limits {
    /// Longest time for a TLS handshake, and for the preface of HTTP/2.
    pub handshake_timeout: Duration,
    /// Bytes of a body that a client may send ahead. They wait in the server's memory while it doesn't read the body.
    pub stream_window: u32,
    /// Largest head that h2 decodes, with 32 further bytes for each header.
    pub header_list_bytes: u32,
    /// Silence after which the server sends a ping.
    pub ping_interval: Duration,
    /// Time for the reply to a ping. Then the connection is closed.
    pub ping_timeout: Duration,
}

/// Listens at a port that gets bursts of connections.
///
/// # Errors
/// The address is in use, or isn't one of this host.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// An HTTP/1.1 server. `head_timeout` also limits the time between two requests, so a client that sends a head slowly holds no
/// more than an idle client.
#[must_use]
pub fn http1_server(head_timeout: Duration) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_headers(HEADERS_MAX)
        .max_header_size(HEAD_BYTES_MAX)
        // The buffer has to hold a whole head.
        .max_buf_size(HEAD_BYTES_MAX);
    builder
}

impl Http2Limits {
    /// An HTTP/2 server for a connection with many users. The caller reads at most [`TURN_BYTES`] in each poll, stops reading
    /// from a client that doesn't read, and sends the pings.
    #[must_use]
    pub fn server(&self) -> h2::server::Builder {
        let mut builder = h2::server::Builder::new();
        builder
            .max_concurrent_streams(STREAMS_MAX)
            // Each stream has its own part of the connection's window, so unread bodies never hold up another one.
            .initial_window_size(self.stream_window)
            .initial_connection_window_size(self.stream_window * STREAMS_MAX)
            .max_pending_accept_reset_streams(UNSTARTED_RESETS_MAX)
            // This count never falls, so any limit would end a gateway's connection some day. A reset keeps memory until it is
            // written, which the caller's backpressure bounds.
            .max_local_error_reset_streams(None)
            .max_header_list_size(self.header_list_bytes)
            .header_table_size(HEADER_TABLE_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            // Otherwise a WebSocket handshake gets a reset instead of a response.
            .enable_connect_protocol();
        builder
    }
}

/// The server of [`INDEX_PORT`]. tonic leaves the send buffer at 400 KiB, which suits snapshots.
pub(crate) fn index_server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(INDEX_PORT.ping_interval))
        .http2_keepalive_timeout(Some(INDEX_PORT.ping_timeout))
        .max_concurrent_streams(STREAMS_MAX)
        .http2_adaptive_window(Some(false))
        .initial_stream_window_size(INDEX_PORT.stream_window)
        .initial_connection_window_size(INDEX_CONNECTION_WINDOW)
        // A node that has stalled reads calls together with the resets from their timeouts.
        .http2_max_pending_accept_reset_streams(Some(UNSTARTED_RESETS_MAX))
        .http2_max_local_error_reset_streams(Some(INDEX_ERROR_RESETS_MAX))
        .http2_max_header_list_size(INDEX_PORT.header_list_bytes)
        .max_frame_size(FRAME_BYTES_MAX)
}
