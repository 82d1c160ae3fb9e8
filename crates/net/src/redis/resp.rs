//! Decodes replies of a store in the Redis serialization protocol (RESP), version 2.

use bytes::{Buf, BytesMut};

/// Longest text in a reply. Keys of LMCache have some hundred bytes.
pub(super) const TEXT_BYTES_MAX: usize = 1 << 20;
/// Largest number of elements of a list. A page of a listing has some thousand keys.
const ELEMENTS_MAX: usize = 1 << 17;
/// Largest reply, without the longest text.
const REPLY_BYTES_MAX: usize = 15 << 20;
/// Deepest nesting of lists. The slots of a cluster have four levels.
const DEPTH_MAX: u32 = 8;

/// A reply, or an element of one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// A text: a status or a string.
    Text(Vec<u8>),
    /// The command failed.
    Error(String),
    /// A number.
    Number(i64),
    /// Nothing.
    Nil,
    /// A list.
    List(Vec<Value>),
}

impl Value {
    /// The text; `None` for other types.
    pub fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) => Some(text),
            Self::Error(_) | Self::Number(_) | Self::Nil | Self::List(_) => None,
        }
    }

    /// The elements of a list; `None` for other types.
    pub fn list(&self) -> Option<&[Value]> {
        match self {
            Self::List(list) => Some(list),
            Self::Error(_) | Self::Number(_) | Self::Nil | Self::Text(_) => None,
        }
    }
}

/// Takes the next reply from the buffer; `None` if the reply isn't complete yet.
///
/// # Errors
/// What is wrong with the reply. The connection is unusable then.
pub fn decode(buffer: &mut BytesMut) -> Result<Option<Value>, &'static str> {
    decode_up_to(buffer, TEXT_BYTES_MAX)
}

/// Like [`decode`], for a reply with a text of up to `text_max` bytes.
pub(super) fn decode_up_to(buffer: &mut BytesMut, text_max: usize) -> Result<Option<Value>, &'static str> {
    let mut reader = Reader {
        bytes: buffer,
        at: 0,
        text_max,
    };
    match reader.value(0) {
        Ok(value) => {
            let read = reader.at;
            buffer.advance(read);
            Ok(Some(value))
        }
        Err(Stop::Incomplete) if buffer.len() > REPLY_BYTES_MAX + text_max => Err("the reply is too large"),
        Err(Stop::Incomplete) => Ok(None),
        Err(Stop::Invalid(fault)) => Err(fault),
    }
}

pub(super) enum Stop {
    Incomplete,
    Invalid(&'static str),
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    text_max: usize,
}

impl<'a> Reader<'a> {
    fn value(&mut self, depth: u32) -> Result<Value, Stop> {
        let (kind, line) = self.line()?;
        match kind {
            b'+' => Ok(Value::Text(line.to_vec())),
            b'-' => {
                let mut message = String::from_utf8_lossy(line).into_owned();
                // Redis repeats the arguments of an unknown command, such as the password after a disabled AUTH.
                message.truncate(message.find(", with args").unwrap_or(message.len()));
                Ok(Value::Error(message))
            }
            b':' => number(line).map(Value::Number),
            b'$' => {
                let Some(length) = length(line, self.text_max)? else {
                    return Ok(Value::Nil);
                };
                let rest = &self.bytes[self.at..];
                let Some(text) = rest.get(..length + 2) else {
                    return Err(Stop::Incomplete);
                };
                if &text[length..] != b"\r\n" {
                    return Err(Stop::Invalid("a text has another length than it says"));
                }
                self.at += length + 2;
                Ok(Value::Text(text[..length].to_vec()))
            }
            b'*' => {
                let Some(length) = length(line, ELEMENTS_MAX)? else {
                    return Ok(Value::Nil);
                };
                if depth >= DEPTH_MAX {
                    return Err(Stop::Invalid("lists are nested too deeply"));
                }
                // Each element has at least 3 bytes, so a length that doesn't fit yet allocates nothing.
                if self.bytes.len() - self.at < length * 3 {
                    return Err(Stop::Incomplete);
                }
                (0..length)
                    .map(|_| self.value(depth + 1))
                    .collect::<Result<_, _>>()
                    .map(Value::List)
            }
            _ => Err(Stop::Invalid("the server doesn't speak the Redis protocol")),
        }
    }

    /// The type and the rest of the next line.
    fn line(&mut self) -> Result<(u8, &'a [u8]), Stop> {
        let rest = &self.bytes[self.at..];
        let Some(end) = rest.iter().take(TEXT_BYTES_MAX).position(|byte| *byte == b'\n') else {
            return Err(match rest.len() {
                0..TEXT_BYTES_MAX => Stop::Incomplete,
                _ => Stop::Invalid("a line is too long"),
            });
        };
        self.at += end + 1;
        match &rest[..end] {
            [kind, line @ .., b'\r'] => Ok((*kind, line)),
            _ => Err(Stop::Invalid("a line has no type or no end")),
        }
    }
}

fn number(line: &[u8]) -> Result<i64, Stop> {
    let number = std::str::from_utf8(line).ok().and_then(|text| text.parse().ok());
    number.ok_or(Stop::Invalid("a number is invalid"))
}

/// The length of a text or list; `None` for nothing.
pub(super) fn length(line: &[u8], max: usize) -> Result<Option<usize>, Stop> {
    match number(line)? {
        -1 => Ok(None),
        length => match usize::try_from(length) {
            Ok(length) if length <= max => Ok(Some(length)),
            Ok(_) => Err(Stop::Invalid("a text or list is too long")),
            Err(_) => Err(Stop::Invalid("a length is negative")),
        },
    }
}

/// Encodes a command.
pub(super) fn command(arguments: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_decoded_once_they_are_complete() {
        let bytes = b"*3\r\n$8\r\npmessage\r\n$-1\r\n*2\r\n:-7\r\n-ERR no\r\n+OK\r\n";
        let (mut buffer, mut values) = (BytesMut::new(), Vec::new());
        for byte in bytes {
            buffer.extend_from_slice(&[*byte]);
            values.extend(decode(&mut buffer).unwrap());
        }
        let list = Value::List(vec![Value::Number(-7), Value::Error("ERR no".into())]);
        let first = Value::List(vec![Value::Text(b"pmessage".to_vec()), Value::Nil, list]);
        assert_eq!(values, [first, Value::Text(b"OK".to_vec())]);
        assert!(buffer.is_empty());
    }

    #[test]
    fn invalid_replies_are_rejected() {
        for (bytes, part) in [
            (&b"HTTP/1.1 400 Bad Request\r\n"[..], "Redis protocol"),
            (b"$3\r\nabcd\r\n", "length"),
            (b"$-2\r\n", "negative"),
            (b"*999999999\r\n", "too long"),
            (b":one\r\n", "number"),
            (
                b"*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n",
                "deeply",
            ),
        ] {
            let fault = decode(&mut BytesMut::from(bytes)).unwrap_err();
            assert!(fault.contains(part), "{fault}");
        }
    }
}
