//! Compares the token ids of requests with what the engines' responses say about the prompts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::kinds::Kind;

/// Number of equal prompts in a row after which the ids of a kind are trusted again. One unusual request thus doesn't slow down a
/// pool for good, and a difference in one of a hundred prompts stays known.
const EQUAL_TO_TRUST: u32 = 1_000;
/// Shortest time between two spot checks.
const SPOT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The source of token ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// The router's tokenizer.
    Router = 0,
    /// An engine's endpoint for token ids, which may use other code than the endpoint that the client calls.
    Engine = 1,
}

/// The results for one pool.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// By source and kind: how many equal prompts are missing until the ids are trusted.
    doubts: [[AtomicU32; Kind::ALL.len()]; 2],
    /// By kind: whether a cache hit was far from the prediction since the last spot check.
    surprises: [AtomicBool; Kind::ALL.len()],
    spot_checked: Mutex<Option<Instant>>,
}

/// The values that a request's response is compared with.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub audit: Arc<Audit>,
    pub kind: Kind,
    pub source: Source,
    /// Number of token ids.
    pub length: usize,
}

impl Check {
    /// `prompt_tokens` is the engine's number, or 0 if not reported. `is_surprise` says that the engine had cached much
    /// more than predicted, which wrong ids of the right length would explain.
    pub(crate) fn finish(&self, prompt_tokens: u64, is_surprise: bool) {
        if prompt_tokens > 0 {
            self.audit
                .record(self.source, self.kind, prompt_tokens == self.length as u64);
        }
        if is_surprise && self.source == Source::Router {
            self.audit.surprises[self.kind as usize].store(true, Ordering::Relaxed);
        }
    }
}

impl Audit {
    /// Records the comparison of one prompt.
    pub(crate) fn record(&self, source: Source, kind: Kind, is_equal: bool) {
        let doubts = &self.doubts[source as usize][kind as usize];
        if is_equal {
            let _ = doubts.try_update(Ordering::Relaxed, Ordering::Relaxed, |missing| missing.checked_sub(1));
        } else if doubts.swap(EQUAL_TO_TRUST, Ordering::Relaxed) == 0 {
            tracing::warn!(
                kind = kind.as_str(),
                ?source,
                "an engine made other token ids of a request; such requests now use the engines' ids, or follow their \
                 conversation. `cairn doctor` names the pool"
            );
        }
    }

    /// Whether a recent prompt of this kind had wrong ids.
    pub(crate) fn doubts(&self, source: Source, kind: Kind) -> bool {
        self.doubts[source as usize][kind as usize].load(Ordering::Relaxed) > 0
    }

    /// The names of the kinds for which `source` is doubted.
    pub(crate) fn doubted(&self, source: Source) -> Vec<&'static str> {
        let kinds = Kind::ALL.into_iter().filter(|kind| self.doubts(source, *kind));
        kinds.map(Kind::as_str).collect()
    }

    /// Whether to compare the ids of the current prompt with an engine's.
    pub(crate) fn spot_check_is_due(&self, kind: Kind) -> bool {
        let surprise = &self.surprises[kind as usize];
        if !surprise.load(Ordering::Relaxed) {
            return false;
        }
        let mut last = self.spot_checked.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= SPOT_CHECK_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
            surprise.store(false, Ordering::Relaxed);
        }
        is_due
    }

    /// Forgets the results of a tokenizer that is replaced.
    pub(crate) fn clear(&self) {
        for doubts in &self.doubts[Source::Router as usize] {
            doubts.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_holds_for_its_kind_until_many_prompts_are_equal() {
        let audit = Arc::new(Audit::default());
        let check = Check {
            audit: audit.clone(),
            kind: Kind::Tools,
            source: Source::Router,
            length: 7,
        };
        check.finish(0, true);
        assert!(audit.doubted(Source::Router).is_empty());
        assert!(!audit.spot_check_is_due(Kind::Chat));
        assert!(audit.spot_check_is_due(Kind::Tools) && !audit.spot_check_is_due(Kind::Tools));
        check.finish(8, false);
        for _ in 0..EQUAL_TO_TRUST {
            assert_eq!(audit.doubted(Source::Router), ["tools"]);
            check.finish(7, false);
        }
        assert!(audit.doubted(Source::Router).is_empty() && audit.doubted(Source::Engine).is_empty());
    }
}
