//! Encodes and decodes ZMTP frames, without I/O. The decoder allocates no memory for bytes that haven't arrived.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::ZmtpError;

/// Messages with more frames are skipped. Engines use at most 4: an empty delimiter, topic, sequence number and
/// payload.
pub const MAX_FRAMES_PER_MESSAGE: usize = 8;
/// A longer command ends the connection. Commands consist of a name and small properties.
pub const MAX_COMMAND_BYTES: usize = 4096;
/// A message that is too large is skipped up to this size in bytes. A larger message ends the connection.
pub const MAX_SKIPPED_BYTES: u64 = 256 << 20;
/// Stands in for a last frame that is too large. The frames before it say which message of which stream was lost. No
/// msgpack begins with this byte.
pub const SKIPPED_FRAME: &[u8] = b"\xc1skipped";

const FLAG_MORE: u8 = 1;
const FLAG_LONG: u8 = 2;
const FLAG_COMMAND: u8 = 4;

/// What a peer sends.
#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// A message as a list of frames. The last one may be [`SKIPPED_FRAME`].
    Message(Vec<Bytes>),
    /// The body of a protocol command.
    Command(Bytes),
    /// A message that was skipped, because it has too many frames, or is too large before its last frame.
    Oversized {
        /// Size of the message in bytes.
        bytes: u64,
    },
}

#[derive(Clone, Copy, Debug)]
enum State {
    Header,
    Body { flags: u8, length: usize },
    Skip { flags: u8, left: u64 },
}

/// Decodes the bytes of one connection after the greeting.
#[derive(Debug)]
pub struct Decoder {
    max_message_bytes: usize,
    state: State,
    frames: Vec<Bytes>,
    message_bytes: u64,
    oversized: bool,
}

impl Decoder {
    /// Makes a decoder that skips messages of more than `max_message_bytes`.
    #[must_use]
    pub fn new(max_message_bytes: usize) -> Self {
        Self {
            max_message_bytes,
            state: State::Header,
            frames: Vec::new(),
            message_bytes: 0,
            oversized: false,
        }
    }

    /// Takes the next item from `buffer`; `None` if more bytes are needed.
    ///
    /// # Errors
    /// When the peer violates the protocol. The connection must be closed.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Item>, ZmtpError> {
        loop {
            match self.state {
                State::Header => match Self::header(buffer)? {
                    Some((flags, length)) => self.begin_frame(flags, length)?,
                    None => return Ok(None),
                },
                State::Body { flags, length } => {
                    if buffer.len() < length {
                        return Ok(None);
                    }
                    let body = buffer.split_to(length).freeze();
                    self.state = State::Header;
                    if flags & FLAG_COMMAND != 0 {
                        return Ok(Some(Item::Command(body)));
                    }
                    self.frames.push(body);
                    if let Some(item) = self.end_frame(flags) {
                        return Ok(Some(item));
                    }
                }
                State::Skip { flags, left } => {
                    let step = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
                    buffer.advance(step);
                    let left = left - step as u64;
                    if left > 0 {
                        self.state = State::Skip { flags, left };
                        return Ok(None);
                    }
                    self.state = State::Header;
                    if let Some(item) = self.end_frame(flags) {
                        return Ok(Some(item));
                    }
                }
            }
        }
    }

    fn header(buffer: &mut BytesMut) -> Result<Option<(u8, u64)>, ZmtpError> {
        let Some(&flags) = buffer.first() else { return Ok(None) };
        if flags & !(FLAG_MORE | FLAG_LONG | FLAG_COMMAND) != 0 {
            return Err(ZmtpError::Malformed("reserved frame flags are set"));
        }
        let header = if flags & FLAG_LONG != 0 { 9 } else { 2 };
        if buffer.len() < header {
            return Ok(None);
        }
        buffer.advance(1);
        let length = if flags & FLAG_LONG != 0 {
            buffer.get_u64()
        } else {
            u64::from(buffer.get_u8())
        };
        Ok(Some((flags, length)))
    }

    fn begin_frame(&mut self, flags: u8, length: u64) -> Result<(), ZmtpError> {
        if flags & FLAG_COMMAND != 0 {
            let short = usize::try_from(length).ok().filter(|l| *l <= MAX_COMMAND_BYTES);
            let length = short.ok_or(ZmtpError::Malformed("a command has more than 4 KiB"))?;
            self.state = State::Body { flags, length };
            return Ok(());
        }
        self.message_bytes = self.message_bytes.saturating_add(length);
        if self.message_bytes > MAX_SKIPPED_BYTES {
            return Err(ZmtpError::FrameTooLong {
                claimed: length,
                limit: MAX_SKIPPED_BYTES,
            });
        }
        let fits = self.message_bytes <= self.max_message_bytes as u64 && self.frames.len() < MAX_FRAMES_PER_MESSAGE;
        if self.oversized || !fits {
            let is_payload = flags & FLAG_MORE == 0 && (1..MAX_FRAMES_PER_MESSAGE).contains(&self.frames.len());
            if is_payload {
                self.frames.push(Bytes::from_static(SKIPPED_FRAME));
            } else {
                self.oversized = true;
                self.frames.clear();
            }
            self.state = State::Skip { flags, left: length };
        } else {
            let length = usize::try_from(length).map_err(|_| ZmtpError::Malformed("a frame length is out of range"))?;
            self.state = State::Body { flags, length };
        }
        Ok(())
    }

    fn end_frame(&mut self, flags: u8) -> Option<Item> {
        if flags & FLAG_MORE != 0 {
            return None;
        }
        let bytes = std::mem::take(&mut self.message_bytes);
        if std::mem::take(&mut self.oversized) {
            return Some(Item::Oversized { bytes });
        }
        Some(Item::Message(std::mem::take(&mut self.frames)))
    }
}

/// Appends a message with these frames to `out`.
pub fn encode_message(frames: &[&[u8]], out: &mut BytesMut) {
    for (i, frame) in frames.iter().enumerate() {
        let more = if i + 1 < frames.len() { FLAG_MORE } else { 0 };
        encode_frame(more, frame, out);
    }
}

/// Appends a command to `out`.
pub fn encode_command(body: &[u8], out: &mut BytesMut) {
    encode_frame(FLAG_COMMAND, body, out);
}

fn encode_frame(flags: u8, body: &[u8], out: &mut BytesMut) {
    if let Ok(short) = u8::try_from(body.len()) {
        out.put_u8(flags);
        out.put_u8(short);
    } else {
        out.put_u8(flags | FLAG_LONG);
        out.put_u64(body.len() as u64);
    }
    out.put_slice(body);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_all(decoder: &mut Decoder, bytes: &[u8], step: usize) -> Result<Vec<Item>, ZmtpError> {
        let mut buffer = BytesMut::new();
        let mut items = Vec::new();
        for chunk in bytes.chunks(step) {
            buffer.extend_from_slice(chunk);
            while let Some(item) = decoder.decode(&mut buffer)? {
                items.push(item);
            }
        }
        Ok(items)
    }

    #[test]
    fn messages_are_decoded_with_any_chunk_size() {
        let mut bytes = BytesMut::new();
        encode_message(&[b"topic", &[0; 8], &[7; 300]], &mut bytes);
        encode_command(b"\x04PING\0\0", &mut bytes);
        encode_message(&[b""], &mut bytes);
        for step in [1, 2, 3, 7, 64, 1000] {
            let items = decode_all(&mut Decoder::new(1024), &bytes, step).unwrap();
            assert_eq!(items.len(), 3);
            assert!(matches!(&items[0], Item::Message(f) if f.len() == 3 && f[2].len() == 300));
            assert!(matches!(&items[1], Item::Command(c) if c.starts_with(b"\x04PING")));
            assert!(matches!(&items[2], Item::Message(f) if f.len() == 1 && f[0].is_empty()));
        }
    }

    #[test]
    fn oversized_message_is_skipped_and_next_one_decoded() {
        let mut bytes = BytesMut::new();
        encode_message(&[b"t", &[1; 5000], b"tail"], &mut bytes);
        encode_message(&[b"t", b"ok"], &mut bytes);
        let items = decode_all(&mut Decoder::new(1024), &bytes, 100).unwrap();
        assert_eq!(items[0], Item::Oversized { bytes: 5005 });
        assert!(matches!(&items[1], Item::Message(f) if f[1].as_ref() == b"ok"));
    }

    #[test]
    fn frame_of_4_gib_fails_without_allocation() {
        let mut buffer = BytesMut::from(&[2u8, 0, 0, 0, 1, 0, 0, 0, 0][..]);
        let error = Decoder::new(1024).decode(&mut buffer).unwrap_err();
        assert!(matches!(error, ZmtpError::FrameTooLong { .. }));
        assert!(buffer.capacity() < 4096);
    }

    #[test]
    fn message_with_too_many_frames_is_skipped() {
        let mut bytes = BytesMut::new();
        let frames: Vec<&[u8]> = vec![b"x"; 100];
        encode_message(&frames, &mut bytes);
        let items = decode_all(&mut Decoder::new(1 << 20), &bytes, 50).unwrap();
        assert_eq!(items, vec![Item::Oversized { bytes: 100 }]);
    }

    #[test]
    fn reserved_flags_are_rejected() {
        let mut buffer = BytesMut::from(&[0x80u8, 0][..]);
        assert!(matches!(
            Decoder::new(10).decode(&mut buffer),
            Err(ZmtpError::Malformed(_))
        ));
    }
}
