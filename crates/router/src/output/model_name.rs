//! Puts the alias that a client has requested into the response, in place of the engine's name of the model.

use std::sync::LazyLock;

use bytes::Bytes;
use http::{HeaderMap, header};
use memchr::memmem::Finder;

const KEY: &[u8] = b"model";
static KEY_SEARCH: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(KEY));

/// Rewrites JSON, or events with JSON, that arrive in any pieces. Nothing is buffered.
pub(crate) struct ModelName {
    /// The alias as a JSON string.
    quoted: Vec<u8>,
    has_events: bool,
    depth: u32,
    place: Place,
    is_escaped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Between,
    /// In a string, with the number of bytes so far if all match [`KEY`].
    Text(Option<usize>),
    AfterKey,
    BeforeName,
    Name,
}

impl ModelName {
    /// `None` without an alias, or for a response without JSON. Otherwise the length changes, so its header is removed.
    pub(crate) fn of(alias: Option<&str>, headers: &mut HeaderMap, has_events: bool) -> Option<Self> {
        let alias = alias?;
        let content_type = headers.get(header::CONTENT_TYPE)?;
        (content_type.as_bytes().starts_with(b"application/json") || has_events).then(|| {
            headers.remove(header::CONTENT_LENGTH);
            Self::new(alias, has_events)
        })
    }

    fn new(alias: &str, has_events: bool) -> Self {
        Self {
            quoted: serde_json::Value::from(alias).to_string().into_bytes(),
            has_events,
            depth: 0,
            place: Place::Between,
            is_escaped: false,
        }
    }

    /// The bytes for the client, which may be empty.
    pub(crate) fn push(&mut self, data: Bytes) -> Bytes {
        // Most events of `/v1/messages` and `/v1/responses` don't name the model.
        if self.has_events && self.place == Place::Between && data.ends_with(b"\n") && KEY_SEARCH.find(&data).is_none()
        {
            self.next(b'\n');
            return data;
        }

        let mut out = Vec::with_capacity(data.len() + self.quoted.len());
        for &byte in &data {
            let before = self.place;
            self.place = self.next(byte);
            match (before, self.place) {
                (Place::Name, _) if byte != b'\n' => {}
                (_, Place::Name) => out.extend(&self.quoted),
                _ => out.push(byte),
            }
        }
        out.into()
    }

    fn next(&mut self, byte: u8) -> Place {
        let is_quote = byte == b'"' && !self.is_escaped;
        self.is_escaped = byte == b'\\' && !self.is_escaped;
        // Events of `/v1/responses` and `/v1/messages` wrap the response in one more object. Deeper members are the model's output.
        let may_name_model = (1..=1 + u32::from(self.has_events)).contains(&self.depth);
        match self.place {
            _ if byte == b'\n' => {
                self.depth *= u32::from(!self.has_events);
                Place::Between
            }
            Place::Text(matched) if is_quote && may_name_model && matched == Some(KEY.len()) => Place::AfterKey,
            Place::Text(_) | Place::Name if is_quote => Place::Between,
            Place::Text(matched) => Place::Text(matched.filter(|at| KEY.get(*at) == Some(&byte)).map(|at| at + 1)),
            Place::Name => Place::Name,
            same if byte.is_ascii_whitespace() => same,
            Place::AfterKey if byte == b':' => Place::BeforeName,
            Place::BeforeName if is_quote => Place::Name,
            _ if is_quote => Place::Text(Some(0)),
            Place::Between | Place::AfterKey | Place::BeforeName => {
                let change = i32::from(b"{[".contains(&byte)) - i32::from(b"}]".contains(&byte));
                self.depth = self.depth.saturating_add_signed(change);
                Place::Between
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::{Value, json};

    use super::*;

    const ALIAS: &str = "a\"ä";

    fn rewritten(text: &str, has_events: bool, piece: usize) -> String {
        let mut name = ModelName::new(ALIAS, has_events);
        let pieces = text.as_bytes().chunks(piece).map(Bytes::copy_from_slice);
        String::from_utf8(pieces.flat_map(|data| name.push(data)).collect()).unwrap()
    }

    fn word(rng: &mut SmallRng) -> &'static str {
        ["model", "model", "models", "", "\\", "\"model\":\"m\"", "{[\n", "}"][rng.random_range(0..8)]
    }

    fn value(rng: &mut SmallRng, depth: u32) -> Value {
        match if depth == 0 { 3 } else { rng.random_range(0..5 - depth) } {
            0 => word(rng).into(),
            1 => Value::Null,
            2 => (0..3).map(|_| value(rng, depth + 1)).collect(),
            _ => (0..4).map(|_| (word(rng), value(rng, depth + 1))).collect(),
        }
    }

    #[test]
    fn random_bodies_change_only_in_their_own_model() {
        for seed in 0..2_000 {
            let rng = &mut SmallRng::seed_from_u64(seed);
            let sent = value(rng, 0);
            let mut expected = sent.clone();
            if sent["model"].is_string() {
                expected["model"] = ALIAS.into();
            }
            let piece = rng.random_range(1..40);
            assert_eq!(rewritten(&sent.to_string(), false, piece), expected.to_string());
            assert_eq!(rewritten(&format!("{sent:#}"), false, piece), format!("{expected:#}"));
        }
    }

    #[test]
    fn events_keep_comments_and_the_inputs_of_tools() {
        let stream = |name| {
            let start = json!({"message": {"model": name}});
            let tool = json!({"model": name, "block": {"input": {"model": "m"}}});
            format!(": {{\"\n\nevent: start\ndata: {start}\n\ndata: {tool}\n\ndata: [DONE]\n\n")
        };
        for piece in 1..200 {
            assert_eq!(rewritten(&stream("m"), true, piece), stream(ALIAS));
        }
    }
}
