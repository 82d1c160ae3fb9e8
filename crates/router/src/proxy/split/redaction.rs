//! Keeps the `kv_transfer_params` in a decode engine's response from the client.
//!
//! With NIXL's `bidirectional_kv_xfer`, the parameters name the engine's address and the blocks kept for the next turn.
//! Spaces replace the object's members, so the length doesn't change, and no frame waits for the next frame.

use bytes::Bytes;

const KEY: &[u8] = b"kv_transfer_params";
/// A member of the parameters that shows that the engine keeps blocks.
const BLOCKS_KEY: &[u8] = b"remote_block_ids";

/// Reads one response: a JSON object, or events with an object each.
pub(super) struct Redaction {
    /// The deepest object that is the engine's own. Deeper objects may repeat what the client has sent.
    depth_max: u32,
    /// Number of open objects.
    depth: u32,
    in_string: bool,
    is_escaped: bool,
    /// The start of the last string, until something follows that isn't that key's value.
    name: Vec<u8>,
    /// The depth of the parameters, while that object is open.
    hidden_from: Option<u32>,
    /// Whether the parameters have named blocks.
    pub has_blocks: bool,
}

impl Redaction {
    /// `is_wrapped`: the response is a member of an event, as in streams of `/v1/responses`.
    pub(super) fn new(is_wrapped: bool) -> Self {
        Self {
            depth_max: 1 + u32::from(is_wrapped),
            depth: 0,
            in_string: false,
            is_escaped: false,
            name: Vec::new(),
            hidden_from: None,
            has_blocks: false,
        }
    }

    /// The next frame for the client, copied only if changed.
    pub(super) fn apply(&mut self, frame: Bytes) -> Bytes {
        let mut changed: Option<Vec<u8>> = None;
        for (at, &byte) in frame.iter().enumerate() {
            let was_hidden = self.hidden_from.is_some();
            self.read(byte);
            if was_hidden && self.hidden_from.is_some() {
                changed.get_or_insert_with(|| frame.to_vec())[at] = b' ';
            }
        }
        changed.map_or(frame, Bytes::from)
    }

    fn read(&mut self, byte: u8) {
        if self.in_string {
            let was_escaped = std::mem::take(&mut self.is_escaped);
            match byte {
                b'"' if !was_escaped => self.in_string = false,
                // No JSON string has a raw newline, so the quote was in a comment.
                b'\n' => self.in_string = false,
                _ => {
                    self.is_escaped = byte == b'\\' && !was_escaped;
                    if self.name.len() <= KEY.len() {
                        self.name.push(byte);
                    }
                }
            }
            return;
        }
        match byte {
            b':' => self.has_blocks |= self.hidden_from.is_some() && self.name == BLOCKS_KEY,
            b'"' => self.in_string = true,
            b'{' => {
                let opens_params = self.name == KEY && self.depth <= self.depth_max;
                self.depth = self.depth.saturating_add(1);
                self.hidden_from = self.hidden_from.or(opens_params.then_some(self.depth));
            }
            b'}' => {
                self.hidden_from = self.hidden_from.filter(|from| *from < self.depth);
                self.depth = self.depth.saturating_sub(1);
            }
            _ => {}
        }
        if byte != b':' && !byte.is_ascii_whitespace() {
            self.name.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The result is the same for frames of any length.
    fn check(sent: &Value, is_wrapped: bool, expected: &Value, has_blocks: bool) {
        let text = sent.to_string();
        for length in 1..=text.len() {
            let mut redaction = Redaction::new(is_wrapped);
            let frames = text.as_bytes().chunks(length).map(Bytes::copy_from_slice);
            let got: Vec<u8> = frames.flat_map(|frame| redaction.apply(frame)).collect();
            assert_eq!((got.len(), redaction.has_blocks), (text.len(), has_blocks));
            assert_eq!(&serde_json::from_slice::<Value>(&got).unwrap(), expected);
        }
    }

    #[test]
    fn only_the_engines_own_parameters_are_removed() {
        let params = json!({"remote_host": "a\"}\\", "more": {}, "remote_block_ids": [[1]]});
        let quoted = json!({"kv_transfer_params": params});
        let with = |params: &Value| json!({"text": quoted.to_string(), "metadata": quoted, "kv_transfer_params": params, "usage": {"a": 1}});
        let wrapped = |params: &Value| json!({"response": with(params)});
        check(&with(&params), false, &with(&json!({})), true);
        check(&wrapped(&params), true, &wrapped(&json!({})), true);
        check(&with(&json!({"other": 1})), false, &with(&json!({})), false);
        check(&with(&Value::Null), false, &with(&Value::Null), false);
    }
}
