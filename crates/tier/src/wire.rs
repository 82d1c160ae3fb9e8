//! The connection of a client. Large values are read straight into value memory, and written from there.

use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf, BytesMut};
pub use cairn_net::Socket;
use cairn_net::within;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::memory::{Buffer, Value};
use crate::resp;

/// Space for input that isn't part of a value. At most this much of a value is copied.
const INPUT_BYTES: usize = 8 << 10;
/// Output that waits until all received commands are handled.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// A connection with its buffers.
pub struct Wire {
    socket: Socket,
    /// How long a value or reply may make no progress.
    stall_max: Duration,
    /// Received bytes that weren't handled yet.
    pub input: BytesMut,
    /// Replies that weren't sent yet.
    pub output: BytesMut,
}

impl Wire {
    /// Wraps a socket. An operation fails if nothing is received or sent for `stall_max`.
    pub fn new(socket: Socket, stall_max: Duration) -> Self {
        Self {
            socket,
            stall_max,
            input: BytesMut::new(),
            output: BytesMut::new(),
        }
    }

    /// Waits for more input, without a time limit. `false`: the other end closed the connection. Dropping the future loses
    /// nothing.
    pub async fn receive(&mut self) -> io::Result<bool> {
        self.input.reserve(INPUT_BYTES);
        Ok(self.socket.read_buf(&mut self.input).await? > 0)
    }

    /// Receives at least one more byte.
    pub async fn receive_more(&mut self) -> io::Result<()> {
        match within(self.stall_max, self.receive()).await? {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Receives a value that fills `buffer`, and the following line end.
    pub async fn receive_value(&mut self, mut buffer: Buffer) -> io::Result<Value> {
        let copied = buffer.copy(&self.input);
        self.input.advance(copied);
        while buffer.missing() > 0 {
            let received = self
                .socket
                .receive_into(&mut buffer.free_slices(), self.stall_max)
                .await?;
            buffer.advance(received);
        }
        self.receive_line_end().await?;
        buffer.finish().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    async fn receive_line_end(&mut self) -> io::Result<()> {
        while self.input.len() < 2 {
            self.receive_more().await?;
        }
        resp::line_end(&mut self.input).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Receives a value of `len` bytes and the following line end, and keeps nothing.
    pub async fn skip_value(&mut self, len: usize) -> io::Result<()> {
        let mut left = len;
        loop {
            let skipped = left.min(self.input.len());
            self.input.advance(skipped);
            left -= skipped;
            if left == 0 {
                return self.receive_line_end().await;
            }
            self.receive_more().await?;
        }
    }

    /// Sends the output.
    pub async fn flush(&mut self) -> io::Result<()> {
        if !self.output.is_empty() {
            within(self.stall_max, self.socket.write_all_buf(&mut self.output)).await?;
        }
        if let Socket::Tls(stream) = &mut self.socket {
            within(self.stall_max, stream.flush()).await?;
        }
        Ok(())
    }

    /// Sends the output if the buffer is full.
    pub async fn flush_if_full(&mut self) -> io::Result<()> {
        if self.output.len() > OUTPUT_BYTES_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    /// Sends the output and a value.
    pub async fn send_value(&mut self, value: &Value) -> io::Result<()> {
        self.output
            .extend_from_slice(format!("${}\r\n", value.len()).as_bytes());
        let mut slices = vec![IoSlice::new(&self.output)];
        slices.extend(value.slices());
        slices.push(IoSlice::new(b"\r\n"));
        let mut left = &mut slices[..];
        while !left.is_empty() {
            let sent = within(self.stall_max, self.socket.write_vectored(left)).await?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut left, sent);
        }
        drop(slices);
        self.output.clear();
        self.flush().await
    }

    /// Sends the output and closes the connection.
    pub async fn close(&mut self) {
        // The client may have left already.
        if self.flush().await.is_ok() {
            let _ = within(self.stall_max, self.socket.shutdown()).await;
        }
    }
}
