//! Sums up the known paths by worker, to find a bad network card and to estimate unused paths.

use std::collections::BTreeMap;

use cairn_index::{ByWorker, WorkerId};

use super::{Evidence, Pair, Path, PathFault, Trouble};
use crate::Micros;

/// A worker is blamed once three paths to working peers have turned bad since the worker's last good transfer.
const BAD_PATHS_MIN: u32 = 3;
/// Times of paths are compared at this length.
const TOKENS: u32 = 4_096;

/// The known paths of one worker.
#[derive(Clone, Copy, Debug, Default)]
struct WorkerPaths {
    is_prefill: bool,
    paths: u64,
    /// Total cost of the bad paths.
    bad_us: u64,
    /// End time of the latest transfer on a sound path.
    worked: Option<Micros>,
    /// The paths that count towards [`BAD_PATHS_MIN`], and the least harmful trouble among them.
    blamed: u32,
    least: Option<Trouble>,
    /// The sum of these paths' [`Trouble::repeats`].
    repeats: u32,
}

impl WorkerPaths {
    fn trouble(&self) -> Option<Trouble> {
        let count = self.blamed;
        (if count >= BAD_PATHS_MIN { self.least } else { None }).map(|least| Trouble {
            count,
            repeats: self.repeats,
            ..least
        })
    }
}

/// The summary of each worker's paths; empty while all known paths are sound.
#[derive(Debug, Default)]
pub(super) struct PathsByWorker {
    ends: ByWorker<WorkerPaths>,
    has_sound_path: bool,
    /// Whether a sound path has shown that the network is quicker than a prefill.
    has_quick_path: bool,
    /// Whether a path has only ever been as slow as a prefill, and more than once.
    hides_failures: bool,
}

impl PathsByWorker {
    pub(super) fn of(known: &BTreeMap<Pair, Path>) -> Self {
        if known.values().all(|path| path.trouble.is_none()) {
            return Self::default();
        }
        let has_quick_path = known.values().any(|path| path.was_quick && path.trouble.is_none());
        let is_like_prefill = |trouble: Trouble| trouble.fault == PathFault::AsSlowAsPrefill;
        let hides_failures = known
            .values()
            .any(|path| !path.was_quick && path.confirmed().is_some_and(is_like_prefill));
        let mut ends = ByWorker::<WorkerPaths>::default();
        for (&(prefill, decode), path) in known {
            for worker in [prefill, decode] {
                let end = ends.entry(worker).or_default();
                (end.is_prefill, end.paths) = (worker == prefill, end.paths + 1);
                match path.trouble {
                    None => end.worked = end.worked.max(Some(path.at)),
                    Some(trouble) if trouble.evidence == Evidence::Suspected => {}
                    Some(trouble) => end.bad_us = end.bad_us.saturating_add(trouble.cost_us(TOKENS, hides_failures)),
                }
            }
        }
        for (&(prefill, decode), path) in known {
            let Some(trouble) = path.trouble.filter(|bad| bad.evidence != Evidence::FirstContact) else {
                continue;
            };
            let works = |worker| ends[&worker].worked >= Some(trouble.since);
            let cause = match (works(prefill), works(decode)) {
                (false, true) => prefill,
                (true, false) => decode,
                (true, true) | (false, false) => continue,
            };
            let end = ends.entry(cause).or_default();
            end.repeats = end.repeats.saturating_add(trouble.repeats);
            let harm = |trouble: &Trouble| (trouble.fault, trouble.time_us(TOKENS));
            (end.blamed, end.least) = (end.blamed + 1, end.least.into_iter().chain([trouble]).min_by_key(harm));
        }
        let has_sound_path = ends.values().any(|end| end.worked.is_some());
        Self {
            ends,
            has_sound_path,
            has_quick_path,
            hides_failures,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(super) fn has_sound_path(&self) -> bool {
        self.has_sound_path
    }

    pub(super) fn has_quick_path(&self) -> bool {
        self.has_quick_path
    }

    pub(super) fn hides_failures(&self) -> bool {
        self.hides_failures
    }

    pub(super) fn is_cut_off(&self, worker: WorkerId) -> bool {
        let is_cut_off = |end: &WorkerPaths| end.trouble().is_some() || (end.worked.is_none() && end.bad_us > 0);
        self.ends.get(&worker).is_some_and(is_cut_off)
    }

    /// The trouble that one of the two workers has on all its paths.
    pub(super) fn trouble(&self, (prefill, decode): Pair) -> Option<Trouble> {
        [prefill, decode].iter().find_map(|end| self.ends.get(end)?.trouble())
    }

    /// The workers that have such trouble, each as a prefill or a decode worker, in any order.
    pub(super) fn bad(&self) -> impl Iterator<Item = ((Option<WorkerId>, Option<WorkerId>), Trouble)> {
        self.ends.iter().filter_map(|(&worker, end)| {
            let pair = (end.is_prefill.then_some(worker), (!end.is_prefill).then_some(worker));
            Some((pair, end.trouble()?))
        })
    }

    /// The estimated time of an unknown path: the mean over the paths of the better worker. Sound paths and the unknown
    /// path count as 0.
    pub(super) fn inferred_us(&self, (prefill, decode): Pair, tokens: u32) -> u64 {
        let mean_us = |worker| self.ends.get(&worker).map_or(0, |end| end.bad_us / (end.paths + 1));
        mean_us(prefill).min(mean_us(decode)).saturating_mul(tokens.into()) / u64::from(TOKENS)
    }
}
