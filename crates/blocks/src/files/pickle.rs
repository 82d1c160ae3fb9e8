//! Protocol 5 of Python's `pickle`, for the values that vLLM hashes. The opcodes have their names from `Lib/pickle.py`.

use super::SALT_TAG;
use crate::Token;

/// `PROTO` 5 and `FRAME`, with space for the frame's length. Values below 64 KiB have one frame.
const HEAD: [u8; 11] = [0x80, 5, 0x95, 0, 0, 0, 0, 0, 0, 0, 0];
const FRAME_LENGTH_AT: usize = 3;
const MARK: u8 = b'(';
const STOP: u8 = b'.';
const SHORT_BINBYTES: u8 = b'C';
const BININT: u8 = b'J';
const BININT1: u8 = b'K';
const BININT2: u8 = b'M';
const NONE: u8 = b'N';
const BINUNICODE: u8 = b'X';
const TUPLE: u8 = b't';
const TUPLE1: u8 = 0x85;
const TUPLE2: u8 = 0x86;
const TUPLE3: u8 = 0x87;
const LONG1: u8 = 0x8a;
const SHORT_BINUNICODE: u8 = 0x8c;
const MEMOIZE: u8 = 0x94;

/// Writes a text into the empty `out`.
pub(super) fn text(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&HEAD);
    unicode(out, text);
    end(out);
}

/// Writes `(parent, (token, ...), extra)` into the empty `out`, where `extra` is `None` or `(("cache_salt", salt),)`.
pub(super) fn block(out: &mut Vec<u8>, parent: &[u8], tokens: &[Token], salt: &str) {
    out.extend_from_slice(&HEAD);
    out.extend_from_slice(&[SHORT_BINBYTES, parent.len() as u8]);
    out.extend_from_slice(parent);
    out.push(MEMOIZE);
    let tuple = match tokens.len() {
        1 => TUPLE1,
        2 => TUPLE2,
        3 => TUPLE3,
        _ => TUPLE,
    };
    if tuple == TUPLE {
        out.push(MARK);
    }
    for &token in tokens {
        let [a, b, c, d] = token.to_le_bytes();
        match token {
            0..0x100 => out.extend_from_slice(&[BININT1, a]),
            0x100..0x1_0000 => out.extend_from_slice(&[BININT2, a, b]),
            0x1_0000..0x8000_0000 => out.extend_from_slice(&[BININT, a, b, c, d]),
            _ => out.extend_from_slice(&[LONG1, 5, a, b, c, d, 0]),
        }
    }
    out.extend_from_slice(&[tuple, MEMOIZE]);
    if salt.is_empty() {
        out.push(NONE);
    } else {
        unicode(out, SALT_TAG);
        unicode(out, salt);
        out.extend_from_slice(&[TUPLE2, MEMOIZE, TUPLE1, MEMOIZE]);
    }
    out.extend_from_slice(&[TUPLE3, MEMOIZE]);
    end(out);
}

fn unicode(out: &mut Vec<u8>, text: &str) {
    if let Ok(length) = u8::try_from(text.len()) {
        out.extend_from_slice(&[SHORT_BINUNICODE, length]);
    } else {
        out.push(BINUNICODE);
        out.extend_from_slice(&(text.len() as u32).to_le_bytes());
    }
    out.extend_from_slice(text.as_bytes());
    out.push(MEMOIZE);
}

fn end(out: &mut Vec<u8>) {
    out.push(STOP);
    let length = (out.len() - HEAD.len()) as u64;
    out[FRAME_LENGTH_AT..HEAD.len()].copy_from_slice(&length.to_le_bytes());
}
