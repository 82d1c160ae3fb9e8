//! A ZMTP connection after the handshake.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use super::codec::{Decoder, Item, encode_command, encode_message};
use super::{Endpoint, ZmtpError};

/// Timeout for connecting and the handshake together. Engines need milliseconds, even while a scheduler step blocks
/// their thread.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Free space in the buffer before each read, in bytes.
const READ_CHUNK: usize = 64 << 10;
const GREETING_BYTES: usize = 64;
/// After this time without data, the operating system checks that the peer's host still has the connection. A host that
/// vanishes doesn't close connections, and an idle engine sends nothing.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(5);
/// Interval between the checks, and how many may fail.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_RETRIES: u32 = 3;

/// ZeroMQ socket type of this side.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SocketType {
    /// SUB: receives the messages of a PUB socket.
    Sub,
    /// DEALER: sends requests to a ROUTER socket.
    Dealer,
}

impl SocketType {
    fn name(self) -> &'static str {
        match self {
            Self::Sub => "SUB",
            Self::Dealer => "DEALER",
        }
    }

    fn accepts(self, peer: &[u8]) -> bool {
        match self {
            Self::Sub => matches!(peer, b"PUB" | b"XPUB"),
            Self::Dealer => matches!(peer, b"ROUTER" | b"REP" | b"DEALER"),
        }
    }

    fn peer_name(self) -> &'static str {
        match self {
            Self::Sub => "PUB",
            Self::Dealer => "ROUTER",
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// A connection for sending and receiving messages.
pub struct Connection {
    stream: Box<dyn Stream>,
    buffer: BytesMut,
    decoder: Decoder,
}

impl Connection {
    /// Connects to `endpoint` and performs the handshake.
    ///
    /// # Errors
    /// When the connection fails, or the peer isn't a ZeroMQ socket of the matching type.
    pub async fn connect(endpoint: &Endpoint, socket: SocketType, max_message_bytes: usize) -> Result<Self, ZmtpError> {
        let connecting = async {
            let stream: Box<dyn Stream> = match endpoint {
                Endpoint::Tcp { host, port } => {
                    let stream = TcpStream::connect((host.as_str(), *port)).await?;
                    set_tcp_options(&stream)?;
                    Box::new(stream)
                }
                Endpoint::Ipc { path } => Box::new(UnixStream::connect(path).await?),
            };
            Self::handshake(stream, socket, max_message_bytes).await
        };
        timeout(HANDSHAKE_TIMEOUT, connecting).await.map_err(|_| timed_out())?
    }

    /// Performs the handshake on an accepted connection.
    ///
    /// # Errors
    /// When the peer isn't a ZeroMQ socket of the matching type.
    pub async fn accept<S>(stream: S, socket: SocketType, max_message_bytes: usize) -> Result<Self, ZmtpError>
    where
        S: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static,
    {
        let handshake = Self::handshake(Box::new(stream), socket, max_message_bytes);
        timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| timed_out())?
    }

    async fn handshake(mut stream: Box<dyn Stream>, socket: SocketType, max: usize) -> Result<Self, ZmtpError> {
        let mut hello = BytesMut::new();
        hello.extend_from_slice(&greeting());
        stream.write_all(&hello).await?;
        let mut theirs = [0u8; GREETING_BYTES];
        stream.read_exact(&mut theirs[..1]).await.map_err(closed_early)?;
        if theirs[0] != 0xff {
            return Err(ZmtpError::NotZmtp(theirs[0]));
        }
        // A peer with an older protocol version sends its version and then waits, so the version must be checked before
        // reading on.
        stream.read_exact(&mut theirs[1..11]).await.map_err(closed_early)?;
        if theirs[10] < 3 {
            return Err(ZmtpError::OldPeer(theirs[10]));
        }
        stream.read_exact(&mut theirs[11..]).await.map_err(closed_early)?;
        let mechanism = theirs[12..32].split(|b| *b == 0).next().unwrap_or_default();
        if mechanism != b"NULL" {
            return Err(ZmtpError::Mechanism(String::from_utf8_lossy(mechanism).into_owned()));
        }
        let mut connection = Self {
            stream,
            buffer: BytesMut::with_capacity(READ_CHUNK),
            decoder: Decoder::new(max),
        };
        let mut ready = BytesMut::new();
        encode_command(&ready_body(socket), &mut ready);
        connection.stream.write_all(&ready).await?;
        match connection.read_item().await? {
            Item::Command(body) => check_ready(&body, socket)?,
            Item::Message(_) | Item::Oversized { .. } => {
                return Err(ZmtpError::Malformed("a message came before the READY command"));
            }
        }
        Ok(connection)
    }

    /// Subscribes to all messages of a PUB socket whose topic starts with `prefix`.
    ///
    /// # Errors
    /// When the connection is lost.
    pub async fn subscribe(&mut self, prefix: &[u8]) -> Result<(), ZmtpError> {
        let mut body = Vec::with_capacity(prefix.len() + 1);
        body.push(1);
        body.extend_from_slice(prefix);
        self.send(&[&body]).await
    }

    /// Sends one message.
    ///
    /// # Errors
    /// When the connection is lost.
    pub async fn send(&mut self, frames: &[&[u8]]) -> Result<(), ZmtpError> {
        let mut bytes = BytesMut::new();
        encode_message(frames, &mut bytes);
        self.stream.write_all(&bytes).await?;
        Ok(())
    }

    /// Waits for the next message, and replies to heartbeats in the meantime. Cancel safe: no data is lost.
    ///
    /// # Errors
    /// When the connection is lost or the peer violates the protocol. The connection must be dropped.
    pub async fn next(&mut self) -> Result<Item, ZmtpError> {
        loop {
            match self.read_item().await? {
                Item::Command(body) => self.reply_to_ping(&body).await?,
                item @ (Item::Message(_) | Item::Oversized { .. }) => return Ok(item),
            }
        }
    }

    async fn read_item(&mut self) -> Result<Item, ZmtpError> {
        loop {
            if let Some(item) = self.decoder.decode(&mut self.buffer)? {
                return Ok(item);
            }
            self.buffer.reserve(READ_CHUNK);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(ZmtpError::Closed);
            }
        }
    }

    async fn reply_to_ping(&mut self, command: &Bytes) -> Result<(), ZmtpError> {
        // A PING has a time to live of two bytes and a context of up to 16 bytes, which the PONG must repeat.
        if let Some(rest) = command.strip_prefix(b"\x04PING") {
            let context = rest.get(2..).unwrap_or_default();
            let mut body = b"\x04PONG".to_vec();
            body.extend_from_slice(&context[..context.len().min(16)]);
            let mut bytes = BytesMut::new();
            encode_command(&body, &mut bytes);
            self.stream.write_all(&bytes).await?;
        }
        Ok(())
    }
}

/// Sets the options of a TCP connection to an engine.
///
/// # Errors
/// When the connection is closed already.
pub fn set_tcp_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

fn timed_out() -> ZmtpError {
    ZmtpError::Timeout(u64::try_from(HANDSHAKE_TIMEOUT.as_millis()).unwrap_or(u64::MAX))
}

fn closed_early(error: std::io::Error) -> ZmtpError {
    if error.kind() == std::io::ErrorKind::UnexpectedEof {
        ZmtpError::Closed
    } else {
        ZmtpError::Io(error)
    }
}

fn greeting() -> [u8; GREETING_BYTES] {
    let mut bytes = [0u8; GREETING_BYTES];
    bytes[0] = 0xff;
    bytes[9] = 0x7f;
    bytes[10] = 3;
    bytes[12..16].copy_from_slice(b"NULL");
    bytes
}

fn ready_body(socket: SocketType) -> Vec<u8> {
    let mut body = b"\x05READY".to_vec();
    for (name, value) in [("Socket-Type", socket.name()), ("Identity", "")] {
        body.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        body.extend_from_slice(name.as_bytes());
        body.extend_from_slice(&u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes());
        body.extend_from_slice(value.as_bytes());
    }
    body
}

fn check_ready(body: &[u8], socket: SocketType) -> Result<(), ZmtpError> {
    if let Some(reason) = body.strip_prefix(b"\x05ERROR") {
        let reason = reason.get(1..).unwrap_or_default();
        return Err(ZmtpError::Rejected(
            String::from_utf8_lossy(&reason[..reason.len().min(200)]).into_owned(),
        ));
    }
    let mut rest = body
        .strip_prefix(b"\x05READY")
        .ok_or(ZmtpError::Malformed("the first command isn't READY"))?;
    while let Some((&name_len, after)) = rest.split_first() {
        let (name, after) = after
            .split_at_checked(name_len as usize)
            .ok_or(ZmtpError::Malformed("the READY command has an incomplete property"))?;
        let (len, after) = after
            .split_first_chunk::<4>()
            .ok_or(ZmtpError::Malformed("the READY command has an incomplete property"))?;
        let (value, after) = after
            .split_at_checked(u32::from_be_bytes(*len) as usize)
            .ok_or(ZmtpError::Malformed("the READY command has an incomplete property"))?;
        if name.eq_ignore_ascii_case(b"socket-type") {
            return if socket.accepts(value) {
                Ok(())
            } else {
                let found = String::from_utf8_lossy(&value[..value.len().min(20)]).into_owned();
                Err(ZmtpError::PeerType {
                    found,
                    expected: socket.peer_name(),
                })
            };
        }
        rest = after;
    }
    Err(ZmtpError::Malformed("the READY command has no socket type"))
}
