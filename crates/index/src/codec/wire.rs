//! Encoder and decoder for varints, keys and strings.

use std::io::{self, Read, Write};

use cairn_blocks::BlockKey;

/// Why a command or snapshot can't be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Reading the input failed.
    #[error("reading the stored index data failed")]
    Io(#[source] io::Error),
    /// The input ends too early.
    #[error("the stored index data ends in the middle of {0}")]
    Truncated(&'static str),
    /// Bytes remain after the command.
    #[error("{0} unexpected bytes follow the end of the command")]
    Trailing(usize),
    /// The input isn't an index snapshot.
    #[error("the data is not an index snapshot")]
    NoSnapshot,
    /// The format has an unsupported version.
    #[error("the {what} has version {found}, and this version of Cairn supports versions up to {known}")]
    Version {
        /// `command` or `snapshot`.
        what: &'static str,
        /// Version of the input.
        found: u64,
        /// Version that this build supports.
        known: u64,
    },
    /// Unknown value of an enum or flag.
    #[error("{what} has the unknown value {tag}")]
    Tag {
        /// Name of the field.
        what: &'static str,
        /// The value.
        tag: u64,
    },
    /// A number exceeds its limit.
    #[error("{what} is {found}, more than the limit of {max}")]
    TooLong {
        /// Name of the field.
        what: &'static str,
        /// The number.
        found: u64,
        /// Largest allowed number.
        max: u64,
    },
    /// A value is invalid.
    #[error("{0} is invalid")]
    Invalid(&'static str),
    /// The snapshot's bytes don't match the checksum.
    #[error("the snapshot is corrupt: its checksum is {found:016x}, expected {written:016x}")]
    Checksum {
        /// Checksum of the bytes that were read.
        found: u64,
        /// Checksum in the snapshot.
        written: u64,
    },
    /// The decoded state doesn't match the digest of the state that was written.
    #[error("the snapshot was decoded to another state: its digest is {found:016x}, expected {written:016x}")]
    Digest {
        /// Digest of the decoded state.
        found: u64,
        /// Digest in the snapshot.
        written: u64,
    },
}

/// Writes primitive values.
pub(crate) struct Encoder<'a, W: Write> {
    to: &'a mut W,
}

impl<'a, W: Write> Encoder<'a, W> {
    pub(crate) fn new(to: &'a mut W) -> Self {
        Self { to }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.to.write_all(bytes)
    }

    pub(crate) fn byte(&mut self, byte: u8) -> io::Result<()> {
        self.to.write_all(&[byte])
    }

    pub(crate) fn varint(&mut self, number: impl Into<u64>) -> io::Result<()> {
        let mut number: u64 = number.into();
        let mut buffer = [0u8; 10];
        let mut len = 0;
        loop {
            let low = (number & 0x7f) as u8;
            number >>= 7;
            buffer[len] = if number == 0 { low } else { low | 0x80 };
            len += 1;
            if number == 0 {
                return self.to.write_all(&buffer[..len]);
            }
        }
    }

    pub(crate) fn key(&mut self, key: BlockKey) -> io::Result<()> {
        self.to.write_all(&key.0.to_le_bytes())
    }

    pub(crate) fn keys(&mut self, keys: &[BlockKey]) -> io::Result<()> {
        let mut buffer = [0u8; KEYS_PER_BUFFER * 8];
        for some in keys.chunks(KEYS_PER_BUFFER) {
            for (slot, key) in buffer.as_chunks_mut().0.iter_mut().zip(some) {
                *slot = key.0.to_le_bytes();
            }
            self.to.write_all(&buffer[..some.len() * 8])?;
        }
        Ok(())
    }

    pub(crate) fn text(&mut self, text: &str) -> io::Result<()> {
        self.varint(text.len() as u64)?;
        self.to.write_all(text.as_bytes())
    }

    pub(crate) fn optional_text(&mut self, text: Option<&str>) -> io::Result<()> {
        match text {
            Some(text) => {
                self.byte(1)?;
                self.text(text)
            }
            None => self.byte(0),
        }
    }
}

/// Number of keys copied through a stack buffer at a time.
const KEYS_PER_BUFFER: usize = 64;

/// Reads primitive values.
pub(crate) struct Decoder<R: Read> {
    from: R,
}

impl<R: Read> Decoder<R> {
    pub(crate) fn new(from: R) -> Self {
        Self { from }
    }

    pub(crate) fn into_inner(self) -> R {
        self.from
    }

    pub(crate) fn fill(&mut self, buffer: &mut [u8], what: &'static str) -> Result<(), DecodeError> {
        self.from.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => DecodeError::Truncated(what),
            _ => DecodeError::Io(error),
        })
    }

    pub(crate) fn byte(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        let mut byte = [0u8];
        self.fill(&mut byte, what)?;
        Ok(byte[0])
    }

    pub(crate) fn flag(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.byte(what)? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(DecodeError::Tag {
                what,
                tag: u64::from(tag),
            }),
        }
    }

    pub(crate) fn varint(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte(what)?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(DecodeError::Invalid(what));
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(DecodeError::Invalid(what))
    }

    pub(crate) fn varint_u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        let found = self.varint(what)?;
        u32::try_from(found).map_err(|_| DecodeError::TooLong {
            what,
            found,
            max: u64::from(u32::MAX),
        })
    }

    pub(crate) fn count(&mut self, what: &'static str, max: usize) -> Result<usize, DecodeError> {
        let found = self.varint(what)?;
        match usize::try_from(found) {
            Ok(count) if count <= max => Ok(count),
            _ => Err(DecodeError::TooLong {
                what,
                found,
                max: max as u64,
            }),
        }
    }

    pub(crate) fn key(&mut self, what: &'static str) -> Result<BlockKey, DecodeError> {
        Ok(BlockKey(self.word(what)?))
    }

    pub(crate) fn word(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        let mut bytes = [0u8; 8];
        self.fill(&mut bytes, what)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// Reads `count` keys. Memory use grows with the data that arrives, not with the announced count.
    pub(crate) fn keys(&mut self, count: usize, what: &'static str) -> Result<Vec<BlockKey>, DecodeError> {
        let mut keys = Vec::with_capacity(count.min(KEYS_PREALLOCATED_MAX));
        self.for_each_key(count, what, |key| keys.push(key))?;
        Ok(keys)
    }

    /// Calls `take` for each of `count` keys.
    pub(crate) fn for_each_key(
        &mut self,
        count: usize,
        what: &'static str,
        mut take: impl FnMut(BlockKey),
    ) -> Result<(), DecodeError> {
        let mut buffer = [0u8; KEYS_PER_BUFFER * 8];
        let mut left = count;
        while left > 0 {
            let now = left.min(KEYS_PER_BUFFER);
            self.fill(&mut buffer[..now * 8], what)?;
            for bytes in buffer[..now * 8].as_chunks().0 {
                take(BlockKey(u64::from_le_bytes(*bytes)));
            }
            left -= now;
        }
        Ok(())
    }

    pub(crate) fn text(&mut self, what: &'static str, max: usize) -> Result<String, DecodeError> {
        let len = self.count(what, max)?;
        let mut bytes = vec![0u8; len];
        self.fill(&mut bytes, what)?;
        String::from_utf8(bytes).map_err(|_| DecodeError::Invalid(what))
    }

    pub(crate) fn optional_text(&mut self, what: &'static str, max: usize) -> Result<Option<String>, DecodeError> {
        if self.flag(what)? {
            Ok(Some(self.text(what, max)?))
        } else {
            Ok(None)
        }
    }
}

/// Maximum number of keys to allocate memory for in advance (64 KiB).
const KEYS_PREALLOCATED_MAX: usize = 8192;
