//! Hashes of a system prompt, which show how much of it two requests share after a change.
//!
//! The text is cut into pieces from its end. A timestamp or a name changes one piece, and retrieved documents change most.

use std::borrow::Cow;

use crate::hash::{hash, hash_ends, join};

/// Maximum number of pieces.
const PIECES: usize = 16;
/// Least length of a piece.
const PIECE_BYTES_MIN: usize = 64;
/// Bytes that stand for a piece where pieces count from the start. After a change, the text is shifted or new.
const PROBE_BYTES: usize = 16;
/// Any change of a system prompt up to this length is small.
const SHORT_BYTES: usize = 256;

/// The hashes of a system prompt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct System {
    bytes: u32,
    hash: u32,
    /// Tells the first lines from those of other applications; 0 for a short text, which may change as a whole.
    pub beginning: u32,
    /// The same for the last piece.
    pub ending: u32,
    /// The last piece is first.
    pieces: [u16; PIECES],
    /// Hashes of a few bytes at even distances from the start.
    probes: [u8; PIECES],
}

impl System {
    /// Joins the `texts`, and hashes about `bytes_max` of the result.
    pub(super) fn of<'a>(mut texts: impl Iterator<Item = &'a [u8]>, bytes_max: usize) -> Self {
        let mut text = Cow::Borrowed(texts.next().unwrap_or_default());
        for further in texts {
            text.to_mut().extend_from_slice(further);
        }
        let mut system = Self {
            bytes: u32::try_from(text.len()).unwrap_or(u32::MAX),
            hash: 0,
            beginning: text.get(..SHORT_BYTES).map_or(0, |start| hash(start) as u32),
            ending: 0,
            probes: [0; PIECES],
            pieces: [0; PIECES],
        };
        let mut all = 0;
        for (at, piece) in text.rchunks(system.piece_bytes()).take(PIECES).enumerate() {
            let hash = hash_ends(piece, bytes_max / PIECES / 2);
            if at == 0 {
                system.ending = hash as u32;
            }
            system.pieces[at] = hash as u16;
            all = join(all, hash);
        }
        system.hash = all as u32;
        for (at, piece) in text.chunks_exact(system.piece_bytes()).take(PIECES).enumerate() {
            system.probes[at] = hash(&piece[piece.len() - PROBE_BYTES..]) as u8;
        }
        system
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Whether the two differ by no more than a line or two.
    pub(crate) fn is_nearly(&self, other: &Self) -> bool {
        let changed = self.pieces.iter().zip(other.pieces).filter(|(a, b)| **a != *b).count();
        self.bytes().max(other.bytes()) <= SHORT_BYTES || (self.bytes == other.bytes && changed <= 2)
    }

    /// About the length of the start that the two share, in bytes.
    pub(crate) fn shared_start(&self, other: &Self) -> usize {
        let equal = self.probes.iter().zip(other.probes).take_while(|(a, b)| **a == *b);
        (equal.count() * self.piece_bytes()).min(self.bytes())
    }

    /// The length of the end that the two share, in bytes.
    pub(crate) fn shared_end(&self, other: &Self) -> usize {
        let equal = self.pieces.iter().zip(other.pieces).take_while(|(a, b)| **a == *b);
        (equal.count() * self.piece_bytes()).min(self.bytes())
    }

    fn piece_bytes(&self) -> usize {
        (self.bytes().next_power_of_two() / PIECES).max(PIECE_BYTES_MIN)
    }
}
