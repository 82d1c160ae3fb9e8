//! Measures a pool's workload: the request rate, and the sizes of prompts and responses.

use super::lending::Lenders;
use super::seen::Seen;
use crate::{Micros, average};

/// Averaging time of the rate: well below the start time of an engine.
const RATE_MEMORY: Micros = Micros::from_ms(60_000);
/// Averaging time of lengths. Rare long prompts are much of the work, so lengths need more samples.
const SHAPE_MEMORY: Micros = Micros::from_ms(300_000);
/// The shortest time over which a rate is taken, in seconds.
const SPAN_MIN_S: f64 = 10.0;
/// Number of recent responses from which the response length and the engine model count as known.
const RESPONSES_MIN: f64 = 8.0;
/// Time between two samples of the requests in progress.
const SAMPLE_INTERVAL: Micros = Micros::from_ms(1_000);
/// Prefills are counted by work, in four bins for each doubling from 64 tokens on.
const BINS: usize = 64;

/// The result of the measurements.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// Requests that arrive in a second.
    pub(crate) per_s: f64,
    /// Requests that wait or run, averaged like the rate.
    pub(crate) in_progress: f64,
    /// Histogram of prefills: pairs of a share of the requests and the mean work, in tokens at zero context.
    pub(crate) prefills: Vec<(f64, f64)>,
    /// Mean tokens of a prompt, of the part that no other conversation shares, and of a response.
    pub(crate) prompt_tokens: f64,
    pub(crate) own_tokens: f64,
    pub(crate) output_tokens: f64,
    /// Mean square of the unshared tokens.
    pub(crate) own_tokens_squared: f64,
    /// Share of the requests that follow a response in a conversation, and the mean pause between the two.
    pub(crate) later_share: f64,
    pub(crate) pause_s: f64,
}

/// One request, or `count` equal requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) at: Micros,
    pub(crate) count: f64,
    /// Prefill work of the tokens that no worker has cached.
    pub(crate) work: u64,
    /// `None` if the request wasn't sent.
    pub(crate) prompt: Option<SentPrompt>,
}

/// The prompt of a dispatched request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentPrompt {
    pub(crate) tokens: u32,
    pub(crate) own_tokens: u32,
    /// Time since the previous response of the conversation ended.
    pub(crate) pause: Option<Micros>,
}

/// A weighted mean.
#[derive(Clone, Copy, Debug, Default)]
struct WeightedMean {
    weight: f64,
    sum: f64,
}

impl WeightedMean {
    fn add(&mut self, weight: f64, value: f64) {
        self.weight += weight;
        self.sum += weight * value;
    }

    fn get(self) -> f64 {
        self.sum / self.weight.max(f64::MIN_POSITIVE)
    }
}

/// Sums over the requests of one pool that decay with time.
#[derive(Clone, Debug)]
pub(crate) struct Arrivals {
    /// The time up to which the sums have decayed.
    at: Micros,
    /// The measured time in seconds, and the requests in that time.
    span_s: f64,
    requests: f64,
    in_progress: WeightedMean,
    sampled: Micros,
    prefills: [WeightedMean; BINS],
    prompt_tokens: WeightedMean,
    own_tokens: WeightedMean,
    own_tokens_squared: WeightedMean,
    output_tokens: WeightedMean,
    pause_s: WeightedMean,
    pub(crate) seen: Seen,
    pub(crate) lenders: Lenders,
}

/// The weights of something of this age: in the rate, and in the lengths.
fn weights(age: Micros) -> [f64; 2] {
    [RATE_MEMORY, SHAPE_MEMORY].map(|memory| average::weight(age, memory))
}

impl Arrivals {
    pub(crate) fn new(now: Micros) -> Self {
        Self {
            at: now,
            span_s: 0.0,
            requests: 0.0,
            in_progress: WeightedMean::default(),
            sampled: now,
            prefills: [WeightedMean::default(); BINS],
            prompt_tokens: WeightedMean::default(),
            own_tokens: WeightedMean::default(),
            own_tokens_squared: WeightedMean::default(),
            output_tokens: WeightedMean::default(),
            pause_s: WeightedMean::default(),
            seen: Seen::default(),
            lenders: Lenders::default(),
        }
    }

    fn decay(&mut self, now: Micros) {
        if now <= self.at {
            return;
        }
        let [rate, shape] = weights(now.since(self.at));
        self.at = now;
        self.span_s = rate * self.span_s + (1.0 - rate) * RATE_MEMORY.as_seconds();
        self.requests *= rate;
        let lengths = [
            &mut self.prompt_tokens,
            &mut self.own_tokens,
            &mut self.own_tokens_squared,
            &mut self.output_tokens,
            &mut self.pause_s,
        ];
        let of_shape = self.prefills.iter_mut().chain(lengths).map(|mean| (mean, shape));
        for (mean, kept) in of_shape.chain([(&mut self.in_progress, rate)]) {
            mean.weight *= kept;
            mean.sum *= kept;
        }
    }

    /// Counts a request at the arrival time, so that a wait in the queue doesn't distort the rate.
    pub(crate) fn add(&mut self, now: Micros, arrival: &Arrival) {
        self.decay(now);
        let [rate, shape] = weights(self.at.since(arrival.at)).map(|weight| weight * arrival.count);
        self.requests += rate;
        let bin = 4.0 * libm::log2(arrival.work.max(64) as f64 / 64.0);
        self.prefills[(bin as usize).min(BINS - 1)].add(shape, arrival.work as f64);
        if let Some(prompt) = arrival.prompt {
            self.prompt_tokens.add(shape, prompt.tokens.into());
            self.own_tokens.add(shape, prompt.own_tokens.into());
            self.own_tokens_squared.add(shape, f64::from(prompt.own_tokens).powi(2));
            if let Some(pause) = prompt.pause {
                self.pause_s.add(shape, pause.as_seconds());
            }
        }
    }

    /// Counts a response that has ended with a length of `tokens`.
    pub(crate) fn add_response(&mut self, now: Micros, tokens: u32) {
        self.decay(now);
        self.output_tokens.add(1.0, tokens.into());
    }

    /// Takes a sample of the requests in progress and of the workers of each role, when due.
    pub(crate) fn sample(&mut self, now: Micros, read: impl FnOnce() -> (u64, [u32; 2])) {
        if now.since(self.sampled) >= SAMPLE_INTERVAL {
            let (in_progress, workers) = read();
            self.seen.note_workers(now, workers);
            self.decay(now);
            let [earlier, _] = weights(now.since(self.sampled));
            self.in_progress.add(1.0 - earlier, in_progress as f64);
            self.sampled = now;
        }
    }

    /// The mean length of the prompts' unshared parts, weighted by that length.
    pub(crate) fn weighted_own_tokens(&self) -> f64 {
        self.own_tokens_squared.get() / self.own_tokens.get().max(1.0)
    }

    /// The workload with the requests that are still `waiting`. `None` if too few responses have ended lately.
    pub(crate) fn workload(&self, now: Micros, waiting: impl IntoIterator<Item = Arrival>) -> Option<Workload> {
        let mut all = self.clone();
        all.decay(now);
        waiting.into_iter().for_each(|arrival| all.add(now, &arrival));
        let bins = || all.prefills.iter().filter(|bin| bin.weight > 0.0);
        let requests: f64 = bins().map(|bin| bin.weight).sum();
        (all.output_tokens.weight >= RESPONSES_MIN).then(|| Workload {
            per_s: all.requests / all.span_s.max(SPAN_MIN_S),
            in_progress: all.in_progress.get(),
            prefills: bins().map(|bin| (bin.weight / requests, bin.get())).collect(),
            prompt_tokens: all.prompt_tokens.get(),
            own_tokens: all.own_tokens.get(),
            own_tokens_squared: all.own_tokens_squared.get(),
            output_tokens: all.output_tokens.get(),
            later_share: all.pause_s.weight / all.prompt_tokens.weight.max(f64::MIN_POSITIVE),
            pause_s: all.pause_s.get(),
        })
    }
}
