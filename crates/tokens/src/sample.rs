//! Keeps a sample of served encodings, for comparison with the reference encoder in the background.

use crate::Token;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// One in this many encodings is sampled.
const EVERY: u64 = 512;
/// Maximum number of samples that wait for comparison; no further samples are taken while there are this many.
const WAITING_MAX: usize = 8;
/// Maximum length of a sampled text. Comparing a longer text would take more than a tenth of a second.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// Results of the comparisons since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SampleReport {
    /// Number of compared encodings.
    pub compared: u64,
    /// Number of encodings that differed. After the first difference, the fast encoder and the cache are no longer
    /// used.
    pub different: u64,
}

/// Samples that wait for comparison.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    served: AtomicU64,
    waiting: Mutex<VecDeque<(String, Vec<Token>)>>,
    compared: AtomicU64,
    different: AtomicU64,
}

impl Samples {
    /// Offers a served encoding as a sample.
    pub fn offer(&self, text: &str, ids: &[Token]) {
        let due = self.served.fetch_add(1, Ordering::Relaxed).is_multiple_of(EVERY);
        if !due || text.len() > TEXT_BYTES_MAX {
            return;
        }
        if let Some(mut waiting) = self.waiting.try_lock()
            && waiting.len() < WAITING_MAX
        {
            waiting.push_back((text.to_owned(), ids.to_vec()));
        }
    }

    /// Removes and returns the oldest sample.
    pub fn take(&self) -> Option<(String, Vec<Token>)> {
        self.waiting.lock().pop_front()
    }

    /// Records the result of a comparison.
    pub fn count(&self, same: bool) {
        self.compared.fetch_add(1, Ordering::Relaxed);
        self.different.fetch_add(u64::from(!same), Ordering::Relaxed);
    }

    pub fn report(&self) -> SampleReport {
        SampleReport {
            compared: self.compared.load(Ordering::Relaxed),
            different: self.different.load(Ordering::Relaxed),
        }
    }
}
