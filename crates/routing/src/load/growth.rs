//! Predicts the most KV memory that the running requests of a class will take on a worker.
//!
//! An engine admits a request if the prompt fits. When the responses outgrow the memory, the engine preempts requests,
//! and new requests of any class wait behind those. SGLang also reserves memory for future tokens, which no report shows.

use crate::Micros;
use crate::average::{DecayingSum, MovingMean};
use crate::load::ledger::ReservationId;

/// A class's lengths count as known after this number of responses.
const KNOWN_AFTER: u32 = 16;
/// Until then, a response is expected to reach its limit, but to take at most this share of a worker's memory.
const UNKNOWN_MEMORY_SHARE: f64 = 1.0 / 16.0;
/// The length that stands in for a missing limit.
const UNKNOWN_TOKENS: f64 = 1_024.0;
/// SGLang reserves a share of the tokens that each response has left until its limit (`new_token_ratio`). After an idle time, that share
/// falls from the first value to the second during this number of steps. With `ignore_eos`, it is 1.
const RESERVED_SHARES: [f64; 2] = [0.7, 0.098];
const RESERVE_STEPS: f64 = 600.0;
/// The most tokens of a response that count for that reserve (`SGLANG_CLIP_MAX_NEW_TOKENS_ESTIMATION`).
const RESERVED_TOKENS_MAX: f64 = 4_096.0;

/// The lengths of the responses of one class. A pool's mean would mix long batch responses with short chat.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OutputLengths {
    ended: u32,
    all: MovingMean<64>,
    /// The lengths and the limits of the responses that had a limit.
    limited: MovingMean<64>,
    limits: MovingMean<64>,
    /// The running requests since the last change, the recent time of all requests, and that of the ended ones.
    running: u32,
    changed: Micros,
    all_us: DecayingSum<60>,
    ended_us: DecayingSum<60>,
}

impl OutputLengths {
    pub(crate) fn on_sent(&mut self, now: Micros) {
        self.advance(now);
        self.running += 1;
    }

    /// `output` is the length of a complete response.
    pub(crate) fn on_ended(&mut self, now: Micros, request: &GrowingRequest, output: Option<u32>) {
        self.advance(now);
        self.running -= 1;
        self.ended_us.add(now, now.since(request.sent).0 as f64);
        let Some(tokens) = output else { return };
        let limit = request.limit;
        self.ended = (self.ended + 1).min(KNOWN_AFTER);
        self.all.add(tokens.into());
        if limit > 0 {
            self.limited.add(tokens.min(limit).into());
            self.limits.add(limit.into());
        }
    }

    fn advance(&mut self, now: Micros) {
        self.all_us
            .add(now, f64::from(self.running) * now.since(self.changed).0 as f64);
        self.changed = self.changed.max(now);
    }

    /// The factor by which the ended responses understate the length. The first responses of a job to end are its
    /// shortest, while most of the job's time has gone into responses that still run.
    fn censoring(&self) -> f64 {
        (self.all_us.get(self.changed) / self.ended_us.get(self.changed).max(1.0)).max(1.0)
    }

    /// The expected tokens of a response with this `limit`, on a worker with this KV memory.
    pub(crate) fn expected(&self, limit: u32, capacity_tokens: u64) -> f64 {
        let most = if limit > 0 { limit.into() } else { UNKNOWN_TOKENS };
        let unknown = most.min(UNKNOWN_MEMORY_SHARE * capacity_tokens as f64);
        let learned = match self.limited.get().zip(self.limits.get()) {
            Some((tokens, limits)) if limit > 0 => most * (self.censoring() * tokens / limits).min(1.0),
            _ if limit > 0 => most,
            _ => self.all.get().map_or(most, |tokens| self.censoring() * tokens),
        };
        unknown + (learned - unknown) * f64::from(self.ended) / f64::from(KNOWN_AFTER)
    }
}

/// A request whose KV memory grows with each step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrowingRequest {
    pub(crate) id: ReservationId,
    pub(crate) sent: Micros,
    /// Prompt tokens that no other conversation shares, and the other prompt tokens.
    pub(crate) own_tokens: u32,
    pub(crate) shared_tokens: u32,
    pub(crate) sequences: u32,
    /// The client's limit of the output; 0 if there is none.
    pub(crate) limit: u32,
    pub(crate) ignores_eos: bool,
}

impl GrowingRequest {
    fn most_tokens(&self) -> f64 {
        if self.limit > 0 { self.limit } else { u32::MAX }.into()
    }
}

/// This router's requests of one class on one worker.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    pub(crate) requests: Vec<GrowingRequest>,
    /// The worker's TPOT and KV memory at the latest dispatch.
    pub(crate) token_us: u32,
    pub(crate) capacity_tokens: u64,
    /// When the first of these requests was sent; `None` unless the engine reserves memory for future tokens.
    pub(crate) reserving_since: Option<Micros>,
    /// The result of the last [`Growth::predict`].
    pub(crate) peak_tokens: u64,
}

impl Growth {
    /// Call when the requests have changed. Memory peaks just before a response ends, so the result holds until then.
    pub(crate) fn predict(&mut self, now: Micros, lengths: &OutputLengths) {
        let future = |request: &GrowingRequest| {
            let most = request.most_tokens();
            let done = self.steps_since(now, request.sent).min(most);
            let expected = lengths.expected(request.limit, self.capacity_tokens);
            // A response that has outlasted the usual length goes on for half as long again.
            let length = if done < expected {
                expected
            } else {
                done + expected / 2.0
            };
            let sequences = f64::from(request.sequences);
            let tokens = f64::from(request.own_tokens) + sequences * done;
            (length.min(most) - done, tokens, sequences)
        };
        let mut futures: Vec<_> = self.requests.iter().map(future).collect();
        futures.sort_unstable_by(|one, other| other.0.total_cmp(&one.0));
        let mut tokens = 0.0;
        let mut sequences = 0.0;
        let mut peak = 0f64;
        for (steps_left, own_tokens, own_sequences) in futures {
            tokens += own_tokens;
            sequences += own_sequences;
            peak = peak.max(tokens + sequences * steps_left);
        }
        let shared = self.requests.iter().map(|request| request.shared_tokens).max();
        self.peak_tokens = peak.max(self.with_reserve(now)) as u64 + u64::from(shared.unwrap_or(0));
    }

    /// The memory that the engine counts as taken when it admits a request; 0 if the engine has no reserve.
    fn with_reserve(&self, now: Micros) -> f64 {
        let Some(since) = self.reserving_since else { return 0.0 };
        let [first, last] = RESERVED_SHARES;
        let usual_share = first + (last - first) * (self.steps_since(now, since) / RESERVE_STEPS).min(1.0);
        let taken = |request: &GrowingRequest| {
            let most = request.most_tokens();
            let done = self.steps_since(now, request.sent).min(most);
            let share = if request.ignores_eos { 1.0 } else { usual_share };
            let reserved = share * (most - done).min(RESERVED_TOKENS_MAX);
            f64::from(request.own_tokens) + f64::from(request.sequences) * (done + reserved)
        };
        self.requests.iter().map(taken).sum()
    }

    fn steps_since(&self, now: Micros, then: Micros) -> f64 {
        now.since(then).0 as f64 / f64::from(self.token_us.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peak of one request without a limit, after `steps`.
    fn peak(reserves: bool, ignores_eos: bool, steps: u64) -> u64 {
        let request = GrowingRequest {
            id: ReservationId::default(),
            sent: Micros(steps * 1_000),
            own_tokens: 100,
            shared_tokens: 0,
            sequences: 1,
            limit: 0,
            ignores_eos,
        };
        let mut growth = Growth {
            requests: vec![request],
            token_us: 1_000,
            capacity_tokens: 100_000,
            reserving_since: reserves.then_some(Micros(0)),
            peak_tokens: 0,
        };
        growth.predict(request.sent, &OutputLengths::default());
        growth.peak_tokens
    }

    #[test]
    fn sglang_reserves_most_after_an_idle_time_and_with_ignore_eos() {
        assert_eq!(peak(false, true, 0), 100 + 1_024);
        assert_eq!(peak(true, false, 0), 100 + 2_867);
        assert_eq!(peak(true, false, 600), 100 + 1_024);
        assert_eq!(peak(true, true, 600), 100 + 4_096);
    }
}
