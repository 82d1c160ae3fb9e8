//! A msgpack reader over borrowed bytes. The reader builds no tree, allocates only for token lists, and checks every
//! length against the remaining bytes.

use cairn_ingest::RefusalReason;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum nesting depth of a value. Engines use 4.
const MAX_DEPTH: usize = 16;

/// A position in a msgpack message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

/// A scalar, or the head of a container whose elements are read next.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Value<'a> {
    Nil,
    Bool,
    Unsigned(u64),
    /// An integer below zero.
    Negative(i64),
    Float(f64),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    Extension,
    /// An array; this many values follow.
    Array(usize),
    /// A map; this many pairs follow.
    Map(usize),
}

type Read<T> = Result<T, RefusalReason>;

impl<'a> Cursor<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.left() == 0
    }

    fn take(&mut self, n: usize) -> Read<&'a [u8]> {
        if n > self.left() {
            return Err(RefusalReason::Malformed);
        }
        let taken = &self.bytes[self.at..self.at + n];
        self.at += n;
        Ok(taken)
    }

    fn take_array<const N: usize>(&mut self) -> Read<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| RefusalReason::Malformed)
    }

    /// Reads a big-endian length of `N` bytes.
    fn length<const N: usize>(&mut self) -> Read<usize> {
        let bytes: [u8; N] = self.take_array()?;
        Ok(bytes.iter().fold(0usize, |n, b| n << 8 | usize::from(*b)))
    }

    /// Rejects a container of `n` elements if the remaining bytes are too few. Each element has at least `bytes_each`
    /// bytes.
    fn counted(&self, n: usize, bytes_each: usize) -> Read<usize> {
        if n.saturating_mul(bytes_each) > self.left() {
            Err(RefusalReason::Malformed)
        } else {
            Ok(n)
        }
    }

    /// Reads the next scalar or the head of the next container.
    pub(super) fn value(&mut self) -> Read<Value<'a>> {
        let marker = self.take(1)?[0];
        Ok(match marker {
            0x00..=0x7f => Value::Unsigned(u64::from(marker)),
            0x80..=0x8f => Value::Map(self.counted(usize::from(marker & 0x0f), 2)?),
            0x90..=0x9f => Value::Array(self.counted(usize::from(marker & 0x0f), 1)?),
            0xa0..=0xbf => Value::Text(self.take(usize::from(marker & 0x1f))?),
            0xc0 => Value::Nil,
            0xc1 => return Err(RefusalReason::Malformed),
            0xc2 | 0xc3 => Value::Bool,
            0xc4 => {
                let n = self.length::<1>()?;
                Value::Bytes(self.take(n)?)
            }
            0xc5 => {
                let n = self.length::<2>()?;
                Value::Bytes(self.take(n)?)
            }
            0xc6 => {
                let n = self.length::<4>()?;
                Value::Bytes(self.take(n)?)
            }
            0xc7 => {
                let n = self.length::<1>()?;
                self.extension(n)?
            }
            0xc8 => {
                let n = self.length::<2>()?;
                self.extension(n)?
            }
            0xc9 => {
                let n = self.length::<4>()?;
                self.extension(n)?
            }
            0xca => Value::Float(f64::from(f32::from_be_bytes(self.take_array()?))),
            0xcb => Value::Float(f64::from_be_bytes(self.take_array()?)),
            0xcc => Value::Unsigned(u64::from(self.take_array::<1>()?[0])),
            0xcd => Value::Unsigned(u64::from(u16::from_be_bytes(self.take_array()?))),
            0xce => Value::Unsigned(u64::from(u32::from_be_bytes(self.take_array()?))),
            0xcf => Value::Unsigned(u64::from_be_bytes(self.take_array()?)),
            0xd0 => signed(i64::from(i8::from_be_bytes(self.take_array()?))),
            0xd1 => signed(i64::from(i16::from_be_bytes(self.take_array()?))),
            0xd2 => signed(i64::from(i32::from_be_bytes(self.take_array()?))),
            0xd3 => signed(i64::from_be_bytes(self.take_array()?)),
            0xd4..=0xd8 => self.extension(1 << (marker - 0xd4))?,
            0xd9 => {
                let n = self.length::<1>()?;
                Value::Text(self.take(n)?)
            }
            0xda => {
                let n = self.length::<2>()?;
                Value::Text(self.take(n)?)
            }
            0xdb => {
                let n = self.length::<4>()?;
                Value::Text(self.take(n)?)
            }
            0xdc => {
                let n = self.length::<2>()?;
                Value::Array(self.counted(n, 1)?)
            }
            0xdd => {
                let n = self.length::<4>()?;
                Value::Array(self.counted(n, 1)?)
            }
            0xde => {
                let n = self.length::<2>()?;
                Value::Map(self.counted(n, 2)?)
            }
            0xdf => {
                let n = self.length::<4>()?;
                Value::Map(self.counted(n, 2)?)
            }
            0xe0..=0xff => Value::Negative(i64::from(i8::from_be_bytes([marker]))),
        })
    }

    fn extension(&mut self, n: usize) -> Read<Value<'a>> {
        self.take(n + 1)?;
        Ok(Value::Extension)
    }

    /// Skips one value. Fails if the value is nested too deeply.
    pub(super) fn skip(&mut self) -> Read<()> {
        let mut open = [0usize; MAX_DEPTH];
        let mut depth = 0;
        loop {
            let inside = match self.value()? {
                Value::Array(n) => n,
                Value::Map(n) => 2 * n,
                Value::Nil
                | Value::Bool
                | Value::Unsigned(_)
                | Value::Negative(_)
                | Value::Float(_)
                | Value::Text(_)
                | Value::Bytes(_)
                | Value::Extension => 0,
            };
            if inside > 0 {
                if depth == MAX_DEPTH {
                    return Err(RefusalReason::TooDeep);
                }
                open[depth] = inside;
                depth += 1;
                continue;
            }
            loop {
                let Some(level) = depth.checked_sub(1) else {
                    return Ok(());
                };
                open[level] -= 1;
                if open[level] > 0 {
                    break;
                }
                depth = level;
            }
        }
    }

    /// Skips one value of any depth in constant memory, to continue with the event after a rejected event.
    pub(super) fn resync(&mut self) -> Read<()> {
        let mut pending = 1usize;
        while pending > 0 {
            // Fast path for long lists of small integers and nils, which have one byte each.
            let ahead = &self.bytes[self.at..];
            let run = ahead
                .iter()
                .take(pending)
                .take_while(|b| matches!(**b, 0..=0x7f | 0xc0 | 0xe0..))
                .count();
            self.at += run;
            pending -= run;
            if pending == 0 {
                break;
            }
            pending -= 1;
            pending += match self.value()? {
                Value::Array(n) => n,
                Value::Map(n) => 2 * n,
                Value::Nil
                | Value::Bool
                | Value::Unsigned(_)
                | Value::Negative(_)
                | Value::Float(_)
                | Value::Text(_)
                | Value::Bytes(_)
                | Value::Extension => 0,
            };
            if pending > self.left() {
                return Err(RefusalReason::Malformed);
            }
        }
        Ok(())
    }

    /// Reads `n` token ids. Token ids are most of every message, so there is a fast path for the usual encodings.
    pub(super) fn tokens(&mut self, n: usize) -> Read<Vec<u32>> {
        let mut tokens = Vec::with_capacity(n);
        for _ in 0..n {
            let rest = &self.bytes[self.at..];
            let (token, used) = match rest {
                [t @ 0x00..=0x7f, ..] => (u32::from(*t), 1),
                [0xcd, a, b, ..] => (u32::from(u16::from_be_bytes([*a, *b])), 3),
                [0xce, a, b, c, d, ..] => (u32::from_be_bytes([*a, *b, *c, *d]), 5),
                _ => (token(self.value()?)?, 0),
            };
            self.at += used;
            tokens.push(token);
        }
        Ok(tokens)
    }
}

/// A token id, or one that stands for the placeholder of a media item. SGLang derives 62-bit numbers from the item's content, and
/// TensorRT-LLM sends its hash as a text. Such an id is above any vocabulary, so no prompt matches the item's block or a later one.
pub(super) fn token(value: Value<'_>) -> Read<u32> {
    const PLACEHOLDER: u32 = 1 << 31;
    let placeholder = |bytes: &[u8]| (xxh3_64(bytes) >> 32) as u32 | PLACEHOLDER;
    match value {
        Value::Unsigned(id) => Ok(u32::try_from(id).unwrap_or_else(|_| placeholder(&id.to_le_bytes()))),
        Value::Text(hash) => Ok(placeholder(hash)),
        _ => Err(RefusalReason::BadField),
    }
}

fn signed(n: i64) -> Value<'static> {
    match u64::try_from(n) {
        Ok(n) => Value::Unsigned(n),
        Err(_) => Value::Negative(n),
    }
}
