//! Recognises requests that the other router sends back to this process, by the `via` header (RFC 9110, section 7.6.3).
//!
//! Such a request needs no approval. So each mark is random, and is valid only until the response begins.

use std::collections::HashSet;

use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;

const PREFIX: &str = "1.1 cairn-";

/// The marks of the requests that wait for another router.
#[derive(Default)]
pub(crate) struct Loops(Mutex<HashSet<u64>>);

/// A mark that is valid until dropped.
pub(crate) struct Mark<'a>(&'a Loops, u64);

impl Loops {
    pub(crate) fn mark(&self) -> Mark<'_> {
        let number = rand::random();
        self.0.lock().insert(number);
        Mark(self, number)
    }

    pub(crate) fn has_looped(&self, headers: &HeaderMap) -> bool {
        let values = headers.get_all(header::VIA).iter();
        let hops = values.flat_map(|via| via.as_bytes().split(|byte| *byte == b','));
        let number = |hop| u64::from_str_radix(str::from_utf8(hop).ok()?.trim().strip_prefix(PREFIX)?, 16).ok();
        hops.filter_map(number).any(|number| self.0.lock().contains(&number))
    }
}

impl Mark<'_> {
    pub(crate) fn header(&self) -> HeaderValue {
        HeaderValue::try_from(format!("{PREFIX}{:016x}", self.1)).expect("hex digits are a valid header value")
    }
}

impl Drop for Mark<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_of_an_ended_request_is_no_loop() {
        let loops = Loops::default();
        let mark = loops.mark();
        let via = format!("1.1 a, {}, 1.1 b", mark.header().to_str().unwrap());
        let headers = HeaderMap::from_iter([(header::VIA, via.parse().unwrap())]);
        assert!(loops.has_looped(&headers));
        drop(mark);
        assert!(!loops.has_looped(&headers));
    }
}
