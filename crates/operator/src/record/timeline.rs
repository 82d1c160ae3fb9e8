//! An engine's work at each moment, reconstructed from the times of requests.

use std::array::from_fn;

use super::costs::{CONTEXT, EXPERT, PAIR, PARTS, Parts, SEQUENCE, STEP, TOKEN};

/// The shortest prefill, so that each has a rate.
const PREFILL_S_MIN: f64 = 1e-5;

/// The stay of a request on one rank. Times are seconds of the recording.
#[derive(Clone, Copy, Debug, Default)]
pub struct Visit {
    pub rank: u32,
    pub sent: f64,
    /// When the first token came; `None` without a stream.
    pub first: Option<f64>,
    pub end: f64,
    /// The prompt tokens that the rank has computed, and the attention pairs with earlier tokens.
    pub tokens: f32,
    pub pairs: f32,
    /// The tokens that the rank has loaded from a tier.
    pub loaded: f32,
    /// The tokens that the rank has pulled; `None` unless another engine has computed the prompt.
    pub transferred: Option<f32>,
    /// The number of sequences, the sum of the mean context lengths, and the output tokens per sequence.
    pub sequences: f32,
    pub context: f32,
    pub output: u32,
}

impl Visit {
    /// The seconds that the visit's prompt adds to steps.
    fn prefill_s(&self, costs: &Parts) -> f64 {
        f64::from(self.tokens) * (costs[TOKEN] + costs[EXPERT]) + f64::from(self.pairs) * costs[PAIR]
    }
}

/// The work of an engine up to a moment. In a group, the busiest rank counts, and all ranks for the experts.
#[derive(Clone, Copy, Default)]
struct Sums {
    /// The amounts of prefills.
    prefills: Parts,
    /// The amounts of steps without the prefills. The number of steps is an estimate, which only weighs the batches.
    steps: Parts,
}

impl Sums {
    fn plus(self, other: &Self, times: f64) -> Self {
        Self {
            prefills: from_fn(|at| self.prefills[at] + times * other.prefills[at]),
            steps: from_fn(|at| self.steps[at] + times * other.steps[at]),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    PrefillEnds,
    PrefillBegins,
    DecodeBegins,
    DecodeEnds,
}

#[derive(Clone, Copy, Default)]
struct Rank {
    sequences: f64,
    context: f64,
    /// The visit whose prompt the rank computes.
    prefill: Option<usize>,
}

/// The work of an engine between any two moments.
pub struct Timeline {
    /// Each moment at which something changes, the sums until then, and the growth per second from then on.
    marks: Vec<(f64, Sums, Sums)>,
}

impl Timeline {
    /// `visits` are in send order. `costs` only say how long before the first token a prefill has begun.
    pub fn new(visits: &[Visit], costs: &Parts) -> Self {
        let count = visits.iter().map(|visit| visit.rank as usize + 1).max().unwrap_or(0);
        let firsts = first_tokens(visits, costs, count);
        let mut order: Vec<usize> = (0..visits.len()).collect();
        order.sort_by(|a, b| firsts[*b].total_cmp(&firsts[*a]));
        // A rank computes one prompt after the other, also within a step.
        let (mut next_begins, mut lengths) = (vec![f64::INFINITY; count], vec![0.0; visits.len()]);
        let mut changes = Vec::with_capacity(4 * visits.len());
        for at in order {
            let visit = &visits[at];
            if visit.tokens > 0.0 {
                let next = &mut next_begins[visit.rank as usize];
                let end = firsts[at].min(*next);
                lengths[at] = visit.prefill_s(costs).min(end - visit.sent).max(PREFILL_S_MIN);
                *next = end - lengths[at];
                changes.extend([(*next, Change::PrefillBegins, at), (end, Change::PrefillEnds, at)]);
            }
            changes.extend([
                (firsts[at], Change::DecodeBegins, at),
                (visit.end, Change::DecodeEnds, at),
            ]);
        }
        changes.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let (mut ranks, mut marks) = (vec![Rank::default(); count], Vec::with_capacity(changes.len()));
        for (time, change, at) in changes {
            let (visit, rank) = (&visits[at], &mut ranks[visits[at].rank as usize]);
            match change {
                Change::PrefillBegins => rank.prefill = Some(at),
                Change::PrefillEnds => rank.prefill = None,
                Change::DecodeBegins | Change::DecodeEnds => {
                    let sign = if change == Change::DecodeBegins { 1.0 } else { -1.0 };
                    rank.sequences += sign * f64::from(visit.sequences);
                    rank.context += sign * f64::from(visit.context);
                }
            }
            let sums = marks.last().map_or_else(Sums::default, |mark| sums_at(mark, time));
            marks.push((time, sums, rates(&ranks, visits, &lengths, costs)));
        }
        Self { marks }
    }

    /// The amounts between two moments, given the engine's number of `steps`.
    pub fn between(&self, from: f64, to: f64, steps: f64) -> Parts {
        let sums = self.until(to).plus(&self.until(from), -1.0);
        let times = steps / sums.steps[STEP].max(f64::MIN_POSITIVE);
        let mut amounts: Parts = from_fn(|at| (sums.prefills[at] + times * sums.steps[at]).max(0.0));
        amounts[STEP] = steps;
        amounts
    }

    /// The sequences of the busiest rank just before a moment.
    pub fn sequences_at(&self, time: f64) -> f64 {
        self.mark_before(time)
            .map_or(0.0, |(_, _, rates)| rates.steps[SEQUENCE] / rates.steps[STEP])
    }

    fn until(&self, time: f64) -> Sums {
        self.mark_before(time)
            .map_or_else(Sums::default, |mark| sums_at(mark, time))
    }

    fn mark_before(&self, time: f64) -> Option<&(f64, Sums, Sums)> {
        self.marks[..self.marks.partition_point(|mark| mark.0 < time)].last()
    }
}

fn sums_at((since, sums, rates): &(f64, Sums, Sums), time: f64) -> Sums {
    sums.plus(rates, time - since)
}

/// The times of all first tokens. An unobserved first token is assumed once the request's prompt and all earlier
/// prompts are computed.
fn first_tokens(visits: &[Visit], costs: &Parts, ranks: usize) -> Vec<f64> {
    let mut latest = vec![0f64; ranks];
    let first = |visit: &Visit| {
        let latest = &mut latest[visit.rank as usize];
        let estimate = (visit.sent + costs[STEP]).max(*latest) + visit.prefill_s(costs);
        let first = visit.first.unwrap_or(estimate).min(visit.end);
        *latest = latest.max(first);
        first
    };
    visits.iter().map(first).collect()
}

/// How the sums grow each second. `lengths` has the time of each visit's prefill.
fn rates(ranks: &[Rank], visits: &[Visit], lengths: &[f64], costs: &Parts) -> Sums {
    let (mut prefills, mut batch) = ([0.0; PARTS], [0.0; PARTS]);
    let (mut longest_s, mut busiest_s) = (0.0, 0.0);
    for rank in ranks {
        if let Some(at) = rank.prefill {
            let [tokens, pairs] = [visits[at].tokens, visits[at].pairs].map(|amount| f64::from(amount) / lengths[at]);
            prefills[EXPERT] += tokens;
            if lengths[at] > longest_s {
                (longest_s, prefills[TOKEN], prefills[PAIR]) = (lengths[at], tokens, pairs);
            }
        }
        let own_s = rank.sequences * costs[SEQUENCE] + rank.context * costs[CONTEXT];
        batch[EXPERT] += rank.sequences;
        if own_s > busiest_s {
            (busiest_s, batch[SEQUENCE], batch[CONTEXT]) = (own_s, rank.sequences, rank.context);
        }
    }
    batch[STEP] = 1.0;
    let step_s = costs[STEP] + busiest_s + batch[EXPERT] * costs[EXPERT] + longest_s;
    Sums {
        prefills,
        steps: batch.map(|amount| amount / step_s.max(PREFILL_S_MIN)),
    }
}
