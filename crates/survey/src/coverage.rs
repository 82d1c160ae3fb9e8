//! Compares the metrics of a pool's workers with their events, to find the traffic that no event has shown.

use std::collections::{BTreeMap, BTreeSet};

use crate::observation::{Counters, Worker};

/// After this time without events or metrics, a worker's traffic is unknown. Metrics are read every 5 s.
const QUIET_S_MAX: f64 = 15.0;
/// Engines that are remembered by name.
const NAMES_MAX: usize = 10_000;

struct Watched {
    worker: Worker,
    /// When the worker was found, or last gave events or metrics.
    heard_s: f64,
    was_heard: bool,
    has_stored: bool,
    /// The worker has computed whole blocks, and has never published a block.
    is_silent: bool,
    /// Tokens that the worker has stored since the counters were read.
    stored: u64,
}

impl Watched {
    fn blind_s(&self, now_s: f64) -> f64 {
        let quiet_s = now_s - self.heard_s;
        if quiet_s > QUIET_S_MAX || !self.was_heard {
            quiet_s
        } else {
            0.0
        }
    }
}

/// How much of a pool's traffic was seen.
#[derive(Default)]
pub(crate) struct Coverage {
    workers: BTreeMap<u32, Watched>,
    /// All engines that the pool has had.
    pub(crate) urls: BTreeSet<String>,
    /// Sums for the times in which events were received.
    pub(crate) followed: Counters,
    /// Tokens that were stored in these times.
    pub(crate) counted_stored: u64,
    /// Tokens that were computed in other times, and by which engines.
    pub(crate) unread_tokens: u64,
    pub(crate) unread_urls: BTreeSet<String>,
    /// Time without events and metrics, of workers that are gone.
    blind_s: f64,
    /// Whether the metrics of any worker were read.
    pub(crate) has_counters: bool,
}

impl Coverage {
    pub(crate) fn add_worker(&mut self, at_s: f64, id: u32, worker: Worker) {
        if self.urls.len() < NAMES_MAX {
            self.urls.insert(worker.url.clone());
        }
        let watched = Watched {
            worker,
            heard_s: at_s,
            was_heard: false,
            has_stored: false,
            is_silent: false,
            stored: 0,
        };
        self.workers.insert(id, watched);
    }

    pub(crate) fn remove_worker(&mut self, at_s: f64, id: u32) {
        let blind_s = self.workers.remove(&id).map(|watched| watched.blind_s(at_s));
        self.blind_s += blind_s.filter(|seconds| *seconds > QUIET_S_MAX).unwrap_or(0.0);
    }

    pub(crate) fn add_stored(&mut self, at_s: f64, id: u32, tokens: u64) {
        let Some(watched) = self.workers.get_mut(&id) else {
            return;
        };
        (watched.heard_s, watched.was_heard) = (at_s, true);
        (watched.has_stored, watched.is_silent) = (true, false);
        watched.stored += tokens;
    }

    pub(crate) fn add_counters(&mut self, at_s: f64, id: u32, counters: &Counters) {
        let Some(watched) = self.workers.get_mut(&id) else {
            return;
        };
        (watched.heard_s, watched.was_heard, self.has_counters) = (at_s, true, true);
        let stored = std::mem::take(&mut watched.stored);
        let partial_blocks = counters.prompts.saturating_mul(watched.worker.block_tokens.into());
        watched.is_silent |= !watched.has_stored && counters.computed_tokens > partial_blocks;
        if watched.is_silent || !counters.is_followed {
            self.unread_tokens = self.unread_tokens.saturating_add(counters.computed_tokens);
            if counters.computed_tokens > 0 && self.urls.contains(&watched.worker.url) {
                self.unread_urls.insert(watched.worker.url.clone());
            }
            return;
        }
        self.counted_stored += stored;
        let sum = &mut self.followed;
        sum.seconds += counters.seconds;
        sum.prefill_s += counters.prefill_s;
        sum.prompts = sum.prompts.saturating_add(counters.prompts);
        sum.prompt_tokens = sum.prompt_tokens.saturating_add(counters.prompt_tokens);
        sum.computed_tokens = sum.computed_tokens.saturating_add(counters.computed_tokens);
        sum.loaded_tokens = sum.loaded_tokens.saturating_add(counters.loaded_tokens);
        sum.generated_tokens = sum.generated_tokens.saturating_add(counters.generated_tokens);
    }

    /// The workers that publish blocks, or may still begin to.
    pub(crate) fn publishers(&self) -> impl Iterator<Item = &Worker> {
        self.workers
            .values()
            .filter(|watched| !watched.is_silent)
            .map(|watched| &watched.worker)
    }

    /// Mean number of workers in an engine.
    pub(crate) fn ranks(&self) -> f64 {
        let engines: BTreeSet<_> = self.workers.values().map(|watched| &watched.worker.url).collect();
        self.workers.len().max(1) as f64 / engines.len().max(1) as f64
    }

    /// The sum of the times in which workers gave neither events nor metrics, and the engines that still give none.
    pub(crate) fn blind(&self, now_s: f64) -> (f64, BTreeSet<&str>) {
        let blind = || self.workers.values().filter(|watched| watched.blind_s(now_s) > 0.0);
        let seconds: f64 = blind().map(|watched| watched.blind_s(now_s)).sum();
        (
            self.blind_s + seconds,
            blind().map(|watched| watched.worker.url.as_str()).collect(),
        )
    }
}
