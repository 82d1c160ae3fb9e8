//! The client for the protocol of Redis, with which agents follow stores and tiers read from siblings.
//!
//! A general client would buffer events without a limit while the caller is busy, and couldn't receive a large value
//! straight into the caller's memory.

mod resp;

use std::io::{self, IoSliceMut, Read};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Socket, within};
pub use resp::{Value, decode};

/// Free space in the buffer before each read, in bytes.
const READ_BYTES: usize = 16 << 10;
/// Longest line with the length of a value.
const LENGTH_LINE_MAX: usize = 32;
/// Time without data after which the kernel checks whether the other side still exists, and interval of these checks.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// A connection to a server. After an error, the connection is unusable.
pub struct Client {
    socket: Socket,
    input: BytesMut,
    /// Longest wait for each part of a reply.
    stall_max: Duration,
}

impl Client {
    /// Connects to one of the `addresses` of `host` within `stall_max`.
    pub async fn connect(
        addresses: &[SocketAddr],
        host: &str,
        tls: Option<Arc<ClientConfig>>,
        stall_max: Duration,
    ) -> io::Result<Self> {
        let connect = async {
            let stream = TcpStream::connect(addresses).await?;
            stream.set_nodelay(true)?;
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
            SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
            let Some(tls) = tls else {
                return Ok(Socket::Plain(stream));
            };
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(tls).connect(name, stream).await?;
            Ok(Socket::Tls(Box::new(stream.into())))
        };
        Ok(Self {
            socket: within(stall_max, connect).await?,
            input: BytesMut::new(),
            stall_max,
        })
    }

    /// Sends a command and waits for the reply, which may be a [`Value::Error`].
    pub async fn call(&mut self, command: &[&[u8]]) -> io::Result<Value> {
        self.send(command).await?;
        self.reply(resp::TEXT_BYTES_MAX).await
    }

    /// Sends a command.
    pub async fn send(&mut self, command: &[&[u8]]) -> io::Result<()> {
        within(self.stall_max, self.socket.write_all(&resp::command(command))).await?;
        within(self.stall_max, self.socket.flush()).await
    }

    /// Waits for a reply whose texts have up to `text_max` bytes.
    pub async fn reply(&mut self, text_max: usize) -> io::Result<Value> {
        loop {
            let is_large = self.input.len() > resp::TEXT_BYTES_MAX;
            if let Some(value) = resp::decode_up_to(&mut self.input, text_max).map_err(invalid)? {
                if is_large {
                    // An idle connection shouldn't keep that much memory.
                    self.input = BytesMut::from(&self.input[..]);
                }
                return Ok(value);
            }
            within(self.stall_max, self.receive()).await?;
        }
    }

    /// Waits for an event or reply, which may begin at any time. Dropping the future loses nothing.
    pub async fn event(&mut self) -> io::Result<Value> {
        if self.input.is_empty() {
            self.receive().await?;
        }
        self.reply(resp::TEXT_BYTES_MAX).await
    }

    /// Waits for the length of a value of up to `max` bytes; `None` if there is no value. Call [`Client::value_part`]
    /// for the bytes, and then [`Client::value_end`].
    pub async fn value_length(&mut self, max: usize) -> io::Result<Option<usize>> {
        while self.input.len() < LENGTH_LINE_MAX && !self.input.contains(&b'\n') {
            within(self.stall_max, self.receive()).await?;
        }
        if let (b'$', Some(end)) = (self.input[0], self.input.iter().position(|byte| *byte == b'\n')) {
            let length = resp::length(self.input.split_to(end + 1)[1..].trim_ascii_end(), max);
            return length.map_err(|_| invalid(&format!("the length of a value isn't a number up to {max}")));
        }
        Err(self.reply(0).await?.unexpected("a value"))
    }

    /// Receives at least one byte of a value, and returns the byte count. `slices` must not reach beyond the value's
    /// end.
    pub async fn value_part(&mut self, slices: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        if self.input.is_empty() {
            return self.socket.receive_into(slices, self.stall_max).await;
        }
        (&mut self.input).reader().read_vectored(slices)
    }

    /// Receives the line end behind a value.
    pub async fn value_end(&mut self) -> io::Result<()> {
        while self.input.len() < 2 {
            within(self.stall_max, self.receive()).await?;
        }
        match &self.input.split_to(2)[..] {
            b"\r\n" => Ok(()),
            _ => Err(invalid("a value has another length than it says")),
        }
    }

    async fn receive(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BYTES);
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::ConnectionReset.into()),
            _ => Ok(()),
        }
    }
}

impl Value {
    /// The error for this reply in place of the `expected` reply, with the server's message if any.
    pub fn unexpected(&self, expected: &str) -> io::Error {
        match self {
            Self::Error(message) => io::Error::other(message.clone()),
            _ => invalid(&format!("the reply isn't {expected}")),
        }
    }
}

fn invalid(fault: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, fault)
}
