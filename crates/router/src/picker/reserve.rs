//! Keeps some of a gateway's streams free for the higher classes.
//!
//! Every request is a stream to the picker until the response ends. At the stream limit, Envoy fails further requests
//! of any class without calling the picker. So the lower classes can't wait in the last quarter of the streams.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::config::QueueConfig;

/// The open streams of a picker.
#[derive(Default)]
pub(super) struct Streams(AtomicUsize);

/// Counts a stream as open until dropped.
pub(super) struct Open<'a>(&'a Streams);

impl Streams {
    pub(super) fn open(&self) -> Open<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Open(self)
    }

    /// Whether a request of `class` may wait. `most` is the gateway's limit, or 0.
    pub(super) fn may_wait(&self, most: usize, class: i32, queue: &QueueConfig) -> bool {
        let classes: BTreeSet<i32> = queue.classes.values().copied().chain([0, class]).collect();
        let higher = classes.iter().filter(|other| **other > class).count();
        most == 0 || higher == 0 || self.0.load(Ordering::Relaxed) <= most - most / 4 * higher / (classes.len() - 1)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_class_leaves_streams_for_those_above_it() {
        let queue = QueueConfig {
            classes: [("high".to_owned(), 10), ("low".to_owned(), -10)].into(),
            ..QueueConfig::default()
        };
        let streams = Streams::default();
        let limit = |most, class, queue| {
            let open = (0..2_000).map(|_| streams.open());
            open.take_while(|_| streams.may_wait(most, class, queue))
                .collect::<Vec<_>>()
                .len()
        };
        assert_eq!([-10, 0, 10].map(|class| limit(1_024, class, &queue)), [768, 896, 2_000]);
        let plain = QueueConfig::default();
        assert_eq!((limit(0, -10, &queue), limit(1_024, 0, &plain)), (2_000, 2_000));
    }
}
