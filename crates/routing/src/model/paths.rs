//! Learns which paths from a prefill worker to a decode worker fail or are slow.
//!
//! A path costs the pool's [`UsualTransfer`] until its transfers show otherwise. A large fleet has more paths than a router ever
//! uses, so [`ends`] infers the others from the known paths of both workers. Only a transfer can show that an avoided path works
//! again, so an occasional request is a probe: its decision ignores what was learned.

mod ends;
mod noise;

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use super::transfer::UsualTransfer;
use crate::{DEFAULT_SPEEDS, Micros, RequestFacts, Speeds};
use ends::PathsByWorker;
use noise::Noise;

/// A prefill worker and a decode worker.
pub(crate) type Pair = (WorkerId, WorkerId);

/// Maximum number of known paths in a pool, about 1 MB. The least recently used paths are forgotten.
const MAX_PATHS: usize = 16_384;
/// A path without a transfer is forgotten after this time.
const MEMORY: Micros = Micros::from_ms(600_000);
/// A transfer is slow if it takes twice the usual time, plus a margin of at least this time.
const NOISE_US: u64 = 50_000;
/// The margin also covers the decode worker's steps before a first token: the current one, one that finds the transfer done,
/// and one that computes the token.
const FIRST_TOKEN_STEPS: u64 = 3;
/// Shorter transfers consist mostly of fixed costs, and say little about the path.
const LONG_TOKENS: u32 = 1_024;
/// The cost of a failed transfer, in prefill times. The first prefill is lost, and the second stalls a decode worker's
/// responses.
const FAILURE_PREFILLS: u64 = 4;
/// The time between two probes doubles within this range while no path recovers.
const PROBE_WAIT: [Micros; 2] = [Micros::from_ms(5_000), Micros::from_ms(30_000)];
/// The minimum age of a reported fault, and the minimum number of bad transfers in a pool before any fault is reported.
pub const REPORTED_FROM: (Micros, u32) = (Micros::from_ms(5_000), 3);

/// Slow transfers within this time may have a single cause, such as a stall of the decode engine.
const STALL: Micros = Micros::from_ms(2_000);

/// The fault of a path, from the least to the most harmful.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PathFault {
    /// Transfers take at least twice the usual time.
    Slow,
    /// Transfers take as long as the prefill, as when the decode worker recomputes the prompt after a failure.
    AsSlowAsPrefill,
    /// Transfers fail.
    Fails,
}

/// The paths between two workers, or all paths of one worker if the other is `None`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BadPath {
    /// The prefill worker.
    pub prefill: Option<WorkerId>,
    /// The decode worker.
    pub decode: Option<WorkerId>,
    /// The kind of fault.
    pub fault: PathFault,
}

/// A transfer that has ended with a first token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) tokens: u32,
    /// Time from the end of the prefill to the first token.
    pub(crate) took_us: u64,
    /// The part of that time for which the decode worker may have been busy with other requests.
    pub(crate) waited_us: u64,
    /// The time of one of the decode worker's steps, without prefills.
    pub(crate) step_us: u64,
    /// The time in which the tokens could be computed again; `None` if the decode worker can't prefill.
    pub(crate) prefill_us: Option<u64>,
}

/// The latest bad transfer of a path.
#[derive(Clone, Copy, Debug)]
struct Trouble {
    fault: PathFault,
    tokens: u32,
    took_us: u64,
    /// When the bad transfers began, and their number since then.
    since: Micros,
    count: u32,
    /// The bad transfers after the first, at most one for each [`STALL`].
    repeats: u32,
    evidence: Evidence,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Evidence {
    /// The path's first transfer was slow, but includes the connector's handshake.
    FirstContact,
    /// One transfer was bad on a path that had worked.
    Suspected,
    Confirmed,
}

impl Trouble {
    /// [`Trouble::repeats`] with a further bad transfer.
    fn repeats_at(&self, now: Micros) -> u32 {
        let is_separate = now.since(self.since).0 / STALL.0 > u64::from(self.repeats);
        self.repeats.saturating_add(is_separate.into())
    }

    fn time_us(&self, tokens: u32) -> u64 {
        self.took_us.saturating_mul(tokens.into()) / u64::from(self.tokens.max(LONG_TOKENS))
    }

    /// What such a transfer costs a pool. The time of a known failure has [`FAILURE_PREFILLS`] already.
    fn cost_us(&self, tokens: u32, hides_failures: bool) -> u64 {
        match self.fault {
            PathFault::AsSlowAsPrefill if hides_failures => self.time_us(tokens).saturating_mul(FAILURE_PREFILLS),
            PathFault::Slow | PathFault::AsSlowAsPrefill | PathFault::Fails => self.time_us(tokens),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Path {
    /// End time of the latest transfer.
    at: Micros,
    trouble: Option<Trouble>,
    /// A bit per recent transfer, set for a failure.
    failures: u16,
    /// Whether a transfer has failed without an error. Only a long and quick transfer then counts as a success.
    fails_silently: bool,
    /// Whether a transfer was ever too quick for a prefill.
    was_quick: bool,
}

impl Path {
    fn confirmed(&self) -> Option<Trouble> {
        self.trouble.filter(|trouble| trouble.evidence == Evidence::Confirmed)
    }
}

/// The paths to the decode workers of a pool.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    pub(crate) usual: UsualTransfer,
    known: BTreeMap<Pair, Path>,
    /// The workers that may be part of a known path.
    workers: BTreeSet<WorkerId>,
    ends: PathsByWorker,
    noise: Noise,
    /// When `ends` was computed, and whether there were transfers since.
    updated: Micros,
    has_news: bool,
    /// When the latest probe was sent, and the number of probes since a path last recovered.
    probed: Micros,
    probes: u32,
}

impl Paths {
    /// The time that a transfer of `tokens` takes beyond the usual time; `None` if the path is avoided.
    pub(crate) fn extra_us(&self, pair: Pair, tokens: u32) -> Option<u64> {
        if self.ends.is_empty() {
            return Some(0);
        }
        let path = self.known.get(&pair);
        let usual_us = self.usual.time_us(tokens);
        let Some(trouble) = path.and_then(Path::confirmed).or_else(|| self.ends.trouble(pair)) else {
            // Where failures hide, a slow first contact was probably one of them, and no handshake.
            let is_doubtful = |path: &Path| self.ends.hides_failures() && !path.was_quick && path.trouble.is_some();
            if path.is_some_and(|path| !is_doubtful(path)) {
                return Some(0);
            }
            return Some(self.ends.inferred_us(pair, tokens).saturating_sub(usual_us));
        };
        let time_us = trouble.time_us(tokens);
        let is_avoided = match trouble.fault {
            PathFault::Slow => false,
            // If all paths are this slow, the network is the cause, and the transfer cost decides.
            PathFault::AsSlowAsPrefill => self.ends.has_sound_path() && time_us > 2 * usual_us,
            PathFault::Fails => true,
        };
        (!is_avoided).then(|| time_us.saturating_sub(usual_us))
    }

    /// Whether no path of a worker is known to work, and some are known to be bad.
    pub(crate) fn is_cut_off(&self, worker: WorkerId) -> bool {
        self.ends.is_cut_off(worker)
    }

    /// Learns from a transfer whose time was seen.
    pub(crate) fn on_transfer(&mut self, now: Micros, pair: Pair, transfer: Transfer) {
        let Transfer { tokens, took_us, .. } = transfer;
        // On a path that is already avoided, the wait at the decode worker isn't subtracted.
        let excused_us = self.extra_us(pair, tokens).map_or(0, |_| transfer.waited_us);
        let own_us = took_us.saturating_sub(excused_us);
        let usual_us = self.usual.time_us(tokens);
        let margin_us = transfer.step_us.saturating_mul(FIRST_TOKEN_STEPS).max(NOISE_US);
        let is_slow = |time_us: u64, usual_us: u64| tokens > 0 && time_us.saturating_sub(margin_us) > 2 * usual_us;
        let is_like_prefill = transfer
            .prefill_us
            .is_some_and(|prefill_us| own_us >= prefill_us / 4 * 3);
        let fault = if is_like_prefill && is_slow(own_us, usual_us.min(DEFAULT_SPEEDS.transfer_us(tokens))) {
            Some(PathFault::AsSlowAsPrefill)
        } else {
            is_slow(own_us, usual_us).then_some(PathFault::Slow)
        };
        // Hidden failures would become the usual time, and then count as successes.
        let has_likely_failed = fault == Some(PathFault::AsSlowAsPrefill) && self.ends.has_quick_path();
        if !has_likely_failed
            && (transfer.waited_us == 0 || took_us < usual_us)
            && self.usual.observe(now, tokens, took_us)
        {
            self.probes = 0;
        }
        self.noise.on_transfer();
        match fault {
            Some(_) if self.fails_silently(pair) => {}
            Some(fault) => self.on_trouble(now, pair, fault, tokens, own_us),
            // The wait may hide a slow path.
            None if is_slow(took_us, usual_us) => {}
            None => self.on_success(now, pair, tokens),
        }
    }

    /// Learns from a transfer that succeeded at time `at`. `tokens` is the length of a transfer known to be fast, or 0
    /// if the time says nothing.
    ///
    /// A response that isn't streamed shows the success only at the end, and the path may have broken meanwhile.
    pub(crate) fn on_success(&mut self, at: Micros, pair: Pair, tokens: u32) {
        if self.known.get(&pair).is_some_and(|path| path.at > at) || (tokens < LONG_TOKENS && self.fails_silently(pair))
        {
            return;
        }
        let was_feared = at >= self.probed && self.extra_us(pair, tokens.max(LONG_TOKENS)) != Some(0);
        let path = self.path(at, pair);
        let is_disproved = |bad: &mut Trouble| bad.fault == PathFault::Fails || tokens >= bad.tokens.min(8_192) / 2;
        let disproved = path.trouble.take_if(is_disproved);
        path.failures <<= 1;
        path.fails_silently = false;
        path.was_quick |= tokens >= 2 * LONG_TOKENS;
        if was_feared && path.trouble.is_none() {
            // One repair usually mends many paths.
            self.probes = 0;
        }
        if let Some(trouble) = disproved
            && trouble.fault != PathFault::Fails
            && trouble.evidence != Evidence::FirstContact
        {
            self.noise.on_false_alarm(trouble.count);
        }
    }

    /// Learns from a transfer that has failed. The prompt's prefill takes `prefill_us`.
    pub(crate) fn on_failure(&mut self, now: Micros, pair: Pair, tokens: u32, prefill_us: u64) {
        self.on_trouble(
            now,
            pair,
            PathFault::Fails,
            tokens,
            prefill_us.saturating_mul(FAILURE_PREFILLS),
        );
    }

    /// Learns from the usage after a transfer that began `at`. For a failure, call [`Paths::on_failure`] first.
    ///
    /// A usage without a failure proves no success, and only lets first tokens count again. vLLM 0.36 corrects its counts
    /// only if a failed transfer leaves no valid block, so a prefix in the decode worker's own cache hides the failure.
    pub(crate) fn on_usage(&mut self, at: Micros, pair: Pair, has_failed: bool) {
        let Some(path) = self.known.get_mut(&pair) else { return };
        if has_failed {
            path.fails_silently = path.trouble.is_some_and(|trouble| trouble.fault == PathFault::Fails);
        } else if at >= path.at {
            path.fails_silently = false;
        }
    }

    fn fails_silently(&self, pair: Pair) -> bool {
        self.known.get(&pair).is_some_and(|path| path.fails_silently)
    }

    /// Takes back the latest failure of a path, because its request also fails without a transfer.
    pub(crate) fn pardon(&mut self, pair: Pair) {
        if let Some(path) = self.known.get_mut(&pair) {
            path.failures &= path.failures.wrapping_sub(1);
            (path.trouble).take_if(|trouble| trouble.fault == PathFault::Fails && path.failures.count_ones() < 2);
            path.fails_silently &= path.trouble.is_some();
            self.has_news = true;
        }
    }

    fn on_trouble(&mut self, now: Micros, pair: Pair, fault: PathFault, tokens: u32, took_us: u64) {
        let before = self.known.get(&pair).copied();
        let earlier = before.and_then(|path| path.trouble);
        let has_failed = fault == PathFault::Fails;
        let evidence = match (before, earlier) {
            (None, _) if has_failed => Evidence::Confirmed,
            (Some(path), _) if has_failed && path.failures != 0 => Evidence::Confirmed,
            // One handshake or stall delays all transfers that are under way.
            (_, Some(earlier)) if !has_failed && now.since(earlier.since).0 < took_us => earlier.evidence,
            (_, Some(_)) => Evidence::Confirmed,
            (Some(_), None) => Evidence::Suspected,
            (None, None) => Evidence::FirstContact,
        };
        let path = self.path(now, pair);
        path.failures = path.failures << 1 | u16::from(has_failed);
        path.trouble = Some(Trouble {
            fault,
            tokens,
            took_us,
            since: earlier.map_or(now, |earlier| earlier.since),
            count: earlier.map_or(1, |earlier| earlier.count.saturating_add(1)),
            repeats: earlier.map_or(0, |earlier| earlier.repeats_at(now)),
            evidence,
        });
    }

    /// The path of a transfer that has just ended.
    fn path(&mut self, now: Micros, pair: Pair) -> &mut Path {
        if self.known.len() >= MAX_PATHS {
            let mut by_age: Vec<_> = self.known.iter().map(|(pair, path)| (path.at, *pair)).collect();
            let (oldest, ..) = by_age.select_nth_unstable(MAX_PATHS / 8);
            oldest.iter().for_each(|(_, pair)| _ = self.known.remove(pair));
        }
        self.has_news = true;
        let path = self.known.entry(pair).or_insert_with(|| {
            self.workers.extend([pair.0, pair.1]);
            Path::default()
        });
        path.at = now;
        path
    }

    /// Forgets the paths of a worker that has restarted or left.
    pub(crate) fn forget(&mut self, worker: WorkerId) {
        if self.workers.remove(&worker) {
            self.known
                .retain(|(prefill, decode), _| ![*prefill, *decode].contains(&worker));
        }
        self.has_news = true;
    }

    /// Recomputes the per-worker summary, at an interval that grows with the number of paths. Returns whether the
    /// summary was recomputed.
    pub(crate) fn update(&mut self, now: Micros) -> bool {
        let stall_us = if self.has_news {
            20 * self.known.len() as u64
        } else {
            1_000_000
        };
        if now.since(self.updated).0 < stall_us {
            return false;
        }
        self.known.retain(|_, path| now.since(path.at) < MEMORY);
        (self.ends, self.updated, self.has_news) = (PathsByWorker::of(&self.known), now, false);
        true
    }

    /// Whether a request is a probe. A long stream shows the most, so other requests have to wait twice as long.
    pub(crate) fn is_probe(&self, now: Micros, request: &RequestFacts<'_>) -> bool {
        let wait_us = match self.probes {
            0 => 0,
            probes => (PROBE_WAIT[0].0 << (probes - 1).min(8)).min(PROBE_WAIT[1].0),
        };
        let patience = if request.streamed && request.prompt_tokens >= LONG_TOKENS {
            1
        } else {
            2
        };
        now.since(self.probed).0 >= patience * wait_us
    }

    /// Counts a probe, unless an ordinary decision would have expected the same of its path.
    pub(crate) fn on_probe(&mut self, now: Micros, pair: Pair, tokens: u32) {
        if self.usual.is_doubtful(now) || self.extra_us(pair, tokens) != Some(0) {
            (self.probed, self.probes) = (now, self.probes.saturating_add(1));
        }
    }

    /// The speeds that a probe assumes for a decode worker.
    pub(crate) fn probe_speeds(&self, now: Micros, speeds: Speeds) -> Speeds {
        match self.usual.is_doubtful(now) {
            true => UsualTransfer::default().apply(speeds),
            false => speeds,
        }
    }

    /// The faults to report to operators, sorted. A worker that causes the faults is listed once, in place of each
    /// path.
    pub(crate) fn bad_paths(&self, now: Micros) -> Vec<BadPath> {
        let of_pairs = self
            .known
            .iter()
            .filter(|(pair, _)| self.ends.trouble(**pair).is_none());
        let of_pairs = of_pairs.filter_map(|(pair, path)| Some(((Some(pair.0), Some(pair.1)), path.confirmed()?)));
        let matters = |trouble: &Trouble| {
            let is_usual =
                trouble.fault == PathFault::Slow && trouble.took_us <= 2 * self.usual.time_us(trouble.tokens);
            let is_noise = trouble.fault != PathFault::Fails && self.noise.explains(trouble.repeats);
            !is_usual && !is_noise && now.since(trouble.since) >= REPORTED_FROM.0
        };
        let mut found = Vec::new();
        let mut count = 0u32;
        for ((prefill, decode), trouble) in self.ends.bad().chain(of_pairs).filter(|(_, trouble)| matters(trouble)) {
            let fault = trouble.fault;
            found.push(BadPath { prefill, decode, fault });
            count = count.saturating_add(trouble.count);
        }
        found.retain(|_| count >= REPORTED_FROM.1);
        found.sort_unstable();
        found
    }
}

#[cfg(test)]
mod tests;
