//! Finds the `id` in the body of a response, by which clients know it.

use memchr::{memchr, memmem};
use xxhash_rust::xxh3::xxh3_64;

/// Number of bytes at the start of a body that are searched. Chats, completions, responses and messages name their id first.
const SEARCHED_BYTES: usize = 16 * 1024;

/// The hash of a response's id. A client may have chosen the id, so its text isn't kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ResponseId(u64);

/// Searches the frames of one body. An id that spans two frames isn't found.
#[derive(Default)]
pub(super) struct IdSearch {
    searched_bytes: usize,
    pub found: Option<ResponseId>,
}

impl ResponseId {
    pub(crate) fn of(text: &[u8]) -> Self {
        Self(xxh3_64(text))
    }
}

impl IdSearch {
    pub(super) fn push(&mut self, frame: &[u8]) {
        if self.searched_bytes == SEARCHED_BYTES {
            return;
        }

        let part = &frame[..frame.len().min(SEARCHED_BYTES - self.searched_bytes)];
        self.found = first_id(part).map(ResponseId::of);
        self.searched_bytes = match self.found {
            Some(_) => SEARCHED_BYTES,
            None => self.searched_bytes + part.len(),
        };
    }
}

/// The value of the first member `id`. Inside of a string, its quotes would be escaped.
fn first_id(json: &[u8]) -> Option<&[u8]> {
    const KEY: &[u8] = br#""id":"#;
    let after_key = &json[memmem::find(json, KEY)? + KEY.len()..];
    let value = after_key.trim_ascii_start().strip_prefix(b"\"")?;
    Some(&value[..memchr(b'"', value)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(frames: &[&str], expected: Option<&str>) {
        let mut search = IdSearch::default();
        for frame in frames {
            search.push(frame.as_bytes());
        }
        assert_eq!(search.found, expected.map(|id| ResponseId::of(id.as_bytes())));
    }

    #[test]
    fn only_the_first_id_near_the_start_counts() {
        check(&[r#"{"id":"a","tool":{"id":"b"}}"#, r#"{"id":"c"}"#], Some("a"));
        check(&[": ping\n\n", r#"data: {"message": {"id": "a"}}"#], Some("a"));
        check(&[r#"{"text":"\"id\":\"b\"","meta_info":{"id":"a"}}"#], Some("a"));
        check(&[r#"{"id":7}"#, r#"{"id":"a"#], None);
        check(&[&" ".repeat(SEARCHED_BYTES + 1), r#"{"id":"a"}"#], None);
    }
}
