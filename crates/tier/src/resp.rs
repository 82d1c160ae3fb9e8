//! The protocol of Redis (RESP2 and RESP3): a parser of commands without I/O, and the encoding of replies.

use bytes::{Buf, Bytes, BytesMut};

use crate::memory::VALUE_BYTES_MAX;

/// Longest argument that is kept, such as a key. Values of `SET` aren't arguments here.
pub const ARGUMENT_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a command without the value of `SET`.
const COMMAND_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a command, in bytes, before the client has authenticated.
const ANONYMOUS_BYTES_MAX: usize = 4 << 10;
/// Maximum number of arguments.
const ARGUMENTS_MAX: usize = 64 << 10;
/// Longest line with a count or length: a sign, 20 digits and the line end.
const NUMBER_LINE_MAX: usize = 32;
/// Longest command that isn't an array, as sent by `nc` and health checks.
const INLINE_MAX: usize = 256;

/// Input that isn't RESP2. The connection can't be used any longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A count or length is missing, malformed or out of range.
    #[error("Protocol error: expected {expected}; this port speaks RESP2, the protocol of Redis")]
    Malformed {
        /// What should have been there.
        expected: &'static str,
    },
    /// The command needs too much memory.
    #[error(
        "Protocol error: the command has more than {max} bytes or too many arguments; authenticate first, or send fewer keys"
    )]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
}

/// What the parser found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// More input is needed.
    Incomplete,
    /// A command's name, followed by the arguments.
    Command(Vec<Bytes>),
    /// A command with an argument that is longer than [`ARGUMENT_BYTES_MAX`] and was skipped.
    TooLong(Vec<Bytes>),
    /// `SET` with a name and a value of `len` bytes. The value and a line end (CRLF) follow in the input; the caller takes both.
    Set {
        /// The key.
        name: Bytes,
        /// Length of the value.
        len: usize,
    },
}

#[derive(Clone, Copy, Debug, Default)]
enum Expected {
    /// The number of arguments of the next command.
    #[default]
    Count,
    /// The length of the next argument.
    Length,
    /// An argument of this length, and a line end.
    Argument(usize),
    /// The rest of an argument that isn't kept, and a line end.
    Skipped(usize),
}

/// Splits a connection's input into commands. The parser keeps the position between two calls, so each byte is looked
/// at once.
#[derive(Debug, Default)]
pub struct Parser {
    expected: Expected,
    arguments: Vec<Bytes>,
    /// Arguments of the current command that are still to come.
    left: usize,
    bytes: usize,
    too_long: bool,
    authenticated: bool,
}

impl Parser {
    /// Permits larger commands from now on.
    pub fn set_authenticated(&mut self, authenticated: bool) {
        self.authenticated = authenticated;
    }

    /// Takes the next command from `input`.
    ///
    /// # Errors
    /// The input isn't RESP2, or a limit is exceeded.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Parsed, ProtocolError> {
        loop {
            match self.expected {
                Expected::Count => match input.first() {
                    None => return Ok(Parsed::Incomplete),
                    Some(b'*') => {
                        let Some(count) = number(input, ARGUMENTS_MAX, "the number of arguments (*N)")? else {
                            return Ok(Parsed::Incomplete);
                        };
                        (self.left, self.bytes, self.too_long) = (count, 0, false);
                        self.arguments.clear();
                        if count > 0 {
                            self.expected = Expected::Length;
                        }
                    }
                    Some(_) => match inline(input)? {
                        None => return Ok(Parsed::Incomplete),
                        Some(arguments) if arguments.is_empty() => {}
                        Some(arguments) => return Ok(Parsed::Command(arguments)),
                    },
                },
                Expected::Length => {
                    if input.first().is_some_and(|byte| *byte != b'$') {
                        return Err(ProtocolError::Malformed {
                            expected: "the length of an argument ($N)",
                        });
                    }
                    let Some(len) = number(
                        input,
                        VALUE_BYTES_MAX,
                        "the length of an argument ($N), at most 512 MiB",
                    )?
                    else {
                        return Ok(Parsed::Incomplete);
                    };
                    if let ([command, name], 1, false) = (&self.arguments[..], self.left, self.too_long)
                        && command.eq_ignore_ascii_case(b"SET")
                    {
                        let name = name.clone();
                        self.expected = Expected::Count;
                        self.arguments.clear();
                        return Ok(Parsed::Set { name, len });
                    }
                    self.expected = self.accept(len)?;
                }
                Expected::Argument(len) => {
                    if input.len() < len + 2 {
                        return Ok(Parsed::Incomplete);
                    }
                    let argument = input.split_to(len).freeze();
                    line_end(input)?;
                    if let Some(parsed) = self.push(argument) {
                        return Ok(parsed);
                    }
                }
                Expected::Skipped(left) => {
                    let skipped = left.min(input.len());
                    input.advance(skipped);
                    self.expected = Expected::Skipped(left - skipped);
                    if left > skipped || input.len() < 2 {
                        return Ok(Parsed::Incomplete);
                    }
                    line_end(input)?;
                    if let Some(parsed) = self.push(Bytes::new()) {
                        return Ok(parsed);
                    }
                }
            }
        }
    }

    /// Decides whether an argument is kept.
    fn accept(&mut self, len: usize) -> Result<Expected, ProtocolError> {
        let max = if self.authenticated {
            COMMAND_BYTES_MAX
        } else {
            ANONYMOUS_BYTES_MAX
        };
        if len > ARGUMENT_BYTES_MAX.min(max) {
            self.too_long = true;
            return Ok(Expected::Skipped(len));
        }
        // Every argument needs memory beyond the content.
        self.bytes += len + size_of::<Bytes>();
        if self.bytes > max {
            return Err(ProtocolError::TooLarge { max });
        }
        Ok(Expected::Argument(len))
    }

    /// Adds an argument; returns the command after the last argument.
    fn push(&mut self, argument: Bytes) -> Option<Parsed> {
        self.arguments.push(argument);
        self.left -= 1;
        if self.left > 0 {
            self.expected = Expected::Length;
            return None;
        }
        self.expected = Expected::Count;
        let arguments = std::mem::take(&mut self.arguments);
        Some(if self.too_long {
            Parsed::TooLong(arguments)
        } else {
            Parsed::Command(arguments)
        })
    }
}

/// Takes the line end after an argument. The input has at least two bytes.
pub fn line_end(input: &mut BytesMut) -> Result<(), ProtocolError> {
    if !input.starts_with(b"\r\n") {
        return Err(ProtocolError::Malformed {
            expected: "a line end (CRLF) after an argument",
        });
    }
    input.advance(2);
    Ok(())
}

/// Takes a line such as `*3` or `$1048576`; `None` if the line is incomplete.
pub fn number(input: &mut BytesMut, max: usize, expected: &'static str) -> Result<Option<usize>, ProtocolError> {
    let malformed = ProtocolError::Malformed { expected };
    let line = &input[..input.len().min(NUMBER_LINE_MAX)];
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        return if line.len() == NUMBER_LINE_MAX {
            Err(malformed)
        } else {
            Ok(None)
        };
    };
    let digits = line[..end].strip_suffix(b"\r").and_then(|line| line.get(1..));
    let digits = digits.filter(|digits| !digits.is_empty() && digits.iter().all(u8::is_ascii_digit));
    let value = digits
        .and_then(|digits| std::str::from_utf8(digits).ok())
        .and_then(|digits| digits.parse::<usize>().ok())
        .filter(|value| *value <= max)
        .ok_or(malformed)?;
    input.advance(end + 1);
    Ok(Some(value))
}

/// Takes a command that isn't an array: words, separated by spaces.
fn inline(input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
    let line = &input[..input.len().min(INLINE_MAX)];
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        return if line.len() == INLINE_MAX {
            Err(ProtocolError::Malformed {
                expected: "an array (*N)",
            })
        } else {
            Ok(None)
        };
    };
    let words = line[..end]
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    let words: Vec<Bytes> = words.map(Bytes::copy_from_slice).collect();
    // A web page can make a browser send any line to a port on loopback. These two commands do no harm.
    if let Some(command) = words.first()
        && !(command.eq_ignore_ascii_case(b"PING") || command.eq_ignore_ascii_case(b"QUIT"))
    {
        return Err(ProtocolError::Malformed {
            expected: "an array (*N)",
        });
    }
    input.advance(end + 1);
    Ok(Some(words))
}

/// The version of the protocol that a client has chosen with `HELLO`. Commands are the same in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The version at the start of a connection.
    Resp2 = 2,
    /// RESP3 has separate types for nil, maps and messages.
    Resp3 = 3,
}

/// Encodes replies.
pub trait Reply {
    /// A short text such as `OK`.
    fn status(&mut self, text: &str);
    /// An error. The first word is the code that clients look at.
    fn error(&mut self, text: &str);
    /// A number.
    fn integer(&mut self, value: i64);
    /// A bulk string.
    fn bulk(&mut self, bytes: &[u8]);
    /// No value.
    fn nil(&mut self, protocol: Protocol);
    /// The head of a map; `len` keys follow, each with a value.
    fn map(&mut self, len: usize, protocol: Protocol);
    /// The head of a message for a subscriber; `len` replies follow.
    fn message(&mut self, len: usize, protocol: Protocol);
    /// The head of an array; `len` replies follow.
    fn array(&mut self, len: usize);
}

impl Reply for BytesMut {
    fn status(&mut self, text: &str) {
        self.extend_from_slice(format!("+{text}\r\n").as_bytes());
    }

    fn error(&mut self, text: &str) {
        // A line end in the text would end the reply.
        let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        self.extend_from_slice(format!("-{text}\r\n").as_bytes());
    }

    fn integer(&mut self, value: i64) {
        self.extend_from_slice(format!(":{value}\r\n").as_bytes());
    }

    fn bulk(&mut self, bytes: &[u8]) {
        self.extend_from_slice(format!("${}\r\n", bytes.len()).as_bytes());
        self.extend_from_slice(bytes);
        self.extend_from_slice(b"\r\n");
    }

    fn nil(&mut self, protocol: Protocol) {
        match protocol {
            Protocol::Resp2 => self.extend_from_slice(b"$-1\r\n"),
            Protocol::Resp3 => self.extend_from_slice(b"_\r\n"),
        }
    }

    fn map(&mut self, len: usize, protocol: Protocol) {
        match protocol {
            Protocol::Resp2 => self.array(2 * len),
            Protocol::Resp3 => self.extend_from_slice(format!("%{len}\r\n").as_bytes()),
        }
    }

    fn message(&mut self, len: usize, protocol: Protocol) {
        match protocol {
            Protocol::Resp2 => self.array(len),
            Protocol::Resp3 => self.extend_from_slice(format!(">{len}\r\n").as_bytes()),
        }
    }

    fn array(&mut self, len: usize) {
        self.extend_from_slice(format!("*{len}\r\n").as_bytes());
    }
}
