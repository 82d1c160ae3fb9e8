//! The hashes and sizes of a chat's parts: settings, tools, system prompt and turns.

mod json;
mod system;

use crate::hash::{hash, identity, join};
pub use json::{MessageHashes, ToolHashes};
pub(crate) use system::System;

/// Number of turns in which a router looks for one that it has served. Of 8 routers, each has one with a probability of 99 %.
const TURNS_MAX: usize = 32;
/// A plain chat is hashed in full up to this length of its history, and of its system prompt. Further messages count by
/// their lengths and ends. Routers need so little time for a plain chat that a pass over all its text would show.
const PLAIN_BYTES_MAX: usize = 16 * 1024;
/// What a chat template adds to each message: about four tokens.
const MESSAGE_BYTES: usize = 16;

/// The hashes and sizes of a chat's parts.
#[derive(Clone, Debug)]
pub struct Outline {
    pub(crate) head: Head,
    /// The last turns, oldest first. Never empty.
    pub(crate) turns: Vec<Turn>,
    pub(crate) tools_bytes: usize,
    /// Length of the messages between the system prompt and the last answer; `None` without an answer.
    pub(crate) history_bytes: Option<usize>,
    /// Length of all parts.
    pub(crate) bytes: usize,
    /// Whether the hashes cover all text.
    pub(crate) is_complete: bool,
    /// Whether the system prompt includes later messages, which the engine moves there.
    pub(crate) has_moved_messages: bool,
}

/// The parts before the conversation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    pub settings: u32,
    /// 0 without tools.
    pub tools: u32,
    /// Equal for any order of the tools and of their keys.
    pub tool_set: u32,
    pub system: System,
}

/// An answer, and the messages up to the next one. The first turn has no answer. A turn's names don't depend on earlier
/// turns, so they find a conversation whatever changed further up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    /// Names the answer and the message before it.
    pub opening: Option<u64>,
    /// Names all messages of the turn.
    pub whole: u64,
    /// Hash of all messages from the system prompt to the end of the turn.
    pub history: u64,
}

/// The hashes of one message.
#[derive(Clone, Copy, Debug)]
struct Message {
    is_answer: bool,
    /// Stays if the client strips reasoning, reorders arguments or clears the result of a call.
    identity: u64,
    hash: u64,
    bytes: usize,
}

impl Outline {
    /// The outline of a chat that has only roles and texts, and no options. The texts may have JSON escapes.
    #[must_use]
    pub fn of_plain<'a>(messages: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut messages = messages.peekable();
        let leading = std::iter::from_fn(|| messages.next_if(|(role, _)| is_system(role)));
        let system = System::of(leading.map(|(_, text)| text), PLAIN_BYTES_MAX);
        let head = Head {
            settings: 0,
            tools: 0,
            tool_set: 0,
            system,
        };
        // Escapes change hashes, so these turns get other names than those of parsed chats.
        let mut builder = Builder::new(head, 0, 1);
        builder.outline.is_complete = system.bytes() <= PLAIN_BYTES_MAX;
        for (role, text) in messages {
            let identity = identity(text);
            let is_hashed = builder.bytes + text.len() <= PLAIN_BYTES_MAX;
            builder.outline.is_complete &= is_hashed;
            builder.push(&Message {
                is_answer: role == b"assistant",
                identity,
                hash: if is_hashed { hash(text) } else { identity } ^ role.len() as u64,
                bytes: text.len(),
            });
        }
        builder.finish()
    }

    /// Records that the engine has moved later system messages into the system prompt. A change there is then the engine's.
    #[must_use]
    pub fn with_moved_messages(mut self) -> Self {
        self.has_moved_messages = true;
        self
    }

    /// Length of the tools and the system prompt.
    pub(crate) fn head_bytes(&self) -> usize {
        self.tools_bytes + self.head.system.bytes()
    }
}

fn is_system(role: &[u8]) -> bool {
    role == b"system" || role == b"developer"
}

/// Divides messages into turns.
struct Builder {
    outline: Outline,
    turn: Turn,
    /// Part of all names.
    form: u64,
    /// The identity of the last message.
    last: u64,
    /// Length of the messages so far.
    bytes: usize,
}

impl Builder {
    fn new(head: Head, tools_bytes: usize, form: u64) -> Self {
        Self {
            outline: Outline {
                head,
                turns: Vec::new(),
                tools_bytes,
                history_bytes: None,
                bytes: 0,
                is_complete: true,
                has_moved_messages: false,
            },
            turn: Turn {
                opening: None,
                whole: form,
                history: 0,
            },
            form,
            last: 0,
            bytes: 0,
        }
    }

    #[inline]
    fn push(&mut self, message: &Message) {
        if message.is_answer {
            let turns = &mut self.outline.turns;
            if turns.len() == 2 * TURNS_MAX {
                turns.drain(..TURNS_MAX);
            }
            turns.push(self.turn);
            self.outline.history_bytes = Some(self.bytes);
            self.turn.whole = message.identity ^ self.form;
            self.turn.opening = Some(join(self.last, !self.turn.whole));
        } else {
            self.turn.whole = join(self.turn.whole, message.identity);
        }
        self.turn.history = join(self.turn.history, message.hash);
        self.last = message.identity;
        self.bytes += message.bytes + MESSAGE_BYTES;
    }

    fn finish(self) -> Outline {
        let mut outline = self.outline;
        outline.turns.push(self.turn);
        outline.turns.drain(..outline.turns.len().saturating_sub(TURNS_MAX));
        outline.bytes = outline.head_bytes() + self.bytes + MESSAGE_BYTES;
        outline
    }
}
