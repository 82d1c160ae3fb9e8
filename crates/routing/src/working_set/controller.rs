//! Computes how many conversations a pool serves best, and whether a limit is worth the waits (ADR 19).
//!
//! A worker that keeps conversations for a pause of `t` computes the tokens that aren't repeated within `t`, and stores
//! the others meanwhile. So compute time and memory each bound the rate of turns. The plan is a pure function of the
//! estimates and the fleet.

use super::pauses::{BINS, BUCKET, MEMORY, bin_end_s};
use super::traffic::Shape;
use crate::{Micros, Speeds};

/// A limit begins when the best state has `GAIN_TO_BEGIN` times the throughput without a limit, and ends below
/// `GAIN_TO_END`. A limit reaches only [`FILL`] of that state, and smaller gains aren't worth the waits of first turns.
/// The end of a limit admits all waiting conversations, which can't be undone, so the gap is wider than the noise of
/// the estimates.
const GAIN_TO_BEGIN: f64 = 1.5;
const GAIN_TO_END: f64 = 1.35;
/// The share of the caches that a limit fills at most. The rest is for uneven workers, and for conversations that begin together.
const FILL: f64 = 0.85;
/// The number of turns for which conversations are expected to grow, until observed ends show otherwise.
const TURNS_EXPECTED: f64 = 26.0;
/// Exponent that discounts the peak growth, because a short peak does little harm.
const LASTING_POWER: f64 = 0.9;

/// The workers that a pool has for prompts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Supply {
    pub(crate) workers: u32,
    /// The workers whose responses wait for a long step.
    pub(crate) in_long_step: u32,
    /// Total size of the GPU caches, in tokens.
    pub(crate) capacity_tokens: u64,
    /// Total sequence slots; infinite if any worker's number is unknown.
    pub(crate) slots: f64,
    pub(crate) is_capacity_known: bool,
    pub(crate) has_tier: bool,
    pub(crate) speeds: Speeds,
    /// Mean response length in tokens.
    pub(crate) output_tokens: f64,
}

/// The plan for a pool whose throughput depends on the caches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkingSetPlan {
    /// Tokens of conversations that the caches keep, for each token of the GPU caches.
    pub(crate) retention: f64,
    pub(crate) mean_tokens: f64,
    /// Conversations in progress and waiting, and the optimal number per worker with a full cache.
    pub(crate) conversations: f64,
    pub(crate) per_worker: f64,
    /// The longest pause that a conversation's cache survives in the best state.
    pub(crate) pause: Micros,
    /// The limit of the working set in tokens, and whether the limit applies.
    pub(crate) tokens_max: f64,
    pub(crate) is_limited: bool,
    /// Whether there are more conversations than the pool serves best.
    pub(crate) is_crowded: bool,
    /// New conversations per second in the best state.
    begins_per_s: f64,
}

impl WorkingSetPlan {
    /// Time between two new conversations while the working set has `tokens`: new conversations replace finished
    /// conversations, and also fill the free capacity within a pause. Conversations that begin all at once would also
    /// end together, and leave the engines idle.
    pub(crate) fn spacing(&self, tokens: u64) -> Micros {
        let room = (self.tokens_max - tokens as f64).max(0.0) / self.mean_tokens;
        let per_s = self.begins_per_s + room / (self.pause.max(BUCKET).ms() / 1e3);
        Micros((1e6 / per_s) as u64)
    }
}

/// `None` if the pool serves about as much without any cached conversation.
pub(crate) fn plan(
    shape: &Shape,
    retention: f64,
    supply: &Supply,
    conversations: f64,
    was_limited: bool,
) -> Option<WorkingSetPlan> {
    let workers = Some(f64::from(supply.workers)).filter(|workers| *workers > 0.0)?;
    let states = steady_states(shape, retention, supply);
    let better = |best: CacheState, state: &CacheState| {
        if state.turns_per_s > best.turns_per_s {
            *state
        } else {
            best
        }
    };
    let best = states.iter().fold(states[0], better);
    let gain = if was_limited { GAIN_TO_END } else { GAIN_TO_BEGIN };
    let crowded = states.iter().take_while(|state| state.pause_s < best.pause_s);
    let collapsed = crowded.filter(|state| gain * state.turns_per_s <= best.turns_per_s);
    let collapses_from = collapsed.map(|state| state.conversations).reduce(f64::min)?;
    // Losses on a few crowded workers lower the retention of a pool with idle workers too. More workers wouldn't help
    // then.
    let evenness = if supply.is_capacity_known {
        retention.clamp(0.1, 1.0)
    } else {
        1.0
    };
    let growth = libm::pow(peak(shape), LASTING_POWER);
    Some(WorkingSetPlan {
        retention,
        mean_tokens: shape.own_tokens,
        conversations,
        per_worker: best.conversations / evenness,
        pause: Micros((best.pause_s * 1e6) as u64),
        tokens_max: FILL.min(1.0 / growth) * retention * supply.capacity_tokens as f64,
        is_limited: growth * conversations >= collapses_from * workers,
        is_crowded: conversations >= FILL * best.conversations * workers,
        begins_per_s: workers * best.turns_per_s * shape.first_turns,
    })
}

/// The peak total size of the conversations, as a multiple of the present size, given the rates of growth and ending.
fn peak(shape: &Shape) -> f64 {
    // The oldest conversations have had about twice as many turns as the mean. Estimates say nothing beyond the
    // averaging time.
    let turns = (TURNS_EXPECTED - 2.0 * shape.age).max(shape.age / 2.0);
    let turns = turns.min(MEMORY.ms() / 1e3 / shape.growth_pause_s);
    let after = |turns: i32| (1.0 - shape.growth_ends).powi(turns) * (1.0 + f64::from(turns) * shape.growth);
    (0..=turns as i32).map(after).fold(1.0, f64::max)
}

/// The steady state of one worker whose caches are just full.
#[derive(Clone, Copy, Debug)]
struct CacheState {
    /// The longest pause that a conversation's cache survives.
    pause_s: f64,
    turns_per_s: f64,
    conversations: f64,
}

/// The states of an average worker for each pause, from none to the longest.
fn steady_states(shape: &Shape, retention: f64, supply: &Supply) -> [CacheState; BINS + 1] {
    let speeds = &supply.speeds;
    let steps = supply.output_tokens.max(1.0);
    let workers = f64::from(supply.workers);
    let cold_work = shape.own_tokens + shape.own_pairs / f64::from(speeds.attention_tokens.max(1));
    let cold_s = cold_work * f64::from(speeds.prefill_ns_per_token) / 1e9;
    // All running requests share the fixed time of a step. The rest of a turn needs the worker exclusively.
    let shared_s = steps * f64::from(speeds.step_us) / 1e6;
    let decode_s = steps * speeds.batch_us(1.0, shape.tokens + steps / 2.0) / 1e6;
    // The numbers of turns that the worker's caches keep, and that can run at once.
    let gpu_tokens = supply.capacity_tokens as f64 / workers;
    let kept = retention * gpu_tokens / shape.own_tokens;
    let fitting = match supply.is_capacity_known {
        true => gpu_tokens / (shape.own_tokens + steps / 2.0),
        false => kept,
    };
    let running = fitting.min(supply.slots / workers);

    let unrepeated = |at: usize| at.checked_sub(1).map_or(1.0, |bin| shape.unrepeated[bin]);
    let pause_s = |at: usize| at.checked_sub(1).map_or(0.0, bin_end_s);
    // For each pause, the mean time for which a token is stored after its turn.
    let mut stored_s = [0.0; BINS + 1];
    for at in 1..=BINS {
        stored_s[at] = stored_s[at - 1] + (pause_s(at) - pause_s(at - 1)) * (unrepeated(at - 1) + unrepeated(at)) / 2.0;
    }
    let mean_pause_s = stored_s[BINS] - unrepeated(BINS) * pause_s(BINS);

    std::array::from_fn(|at| {
        let own_s = decode_s + cold_s * (unrepeated(at) + (shape.growth - unrepeated(BINS)).max(0.0));
        // At x turns per second, a response takes r = alone_s / (1 - x own_s). Then x r turns run, and x (r + stored_s) are kept.
        let alone_s = shared_s + own_s;
        let b = alone_s + stored_s[at] + kept * own_s;
        let by_cache = 2.0 * kept / (b + (b * b - 4.0 * stored_s[at] * own_s * kept).max(0.0).sqrt());
        let by_running = running / (alone_s + running * own_s);
        let turns_per_s = if at == 0 { by_running } else { by_cache.min(by_running) };
        CacheState {
            pause_s: pause_s(at),
            turns_per_s,
            // Turns that wait for a slot count in `kept`.
            conversations: kept + turns_per_s * (mean_pause_s - stored_s[at]),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DEFAULT_SPEEDS;

    /// Conversations of 5,000 tokens and 20 turns, with pauses of `pause_s` on average.
    fn shape(pause_s: f64) -> Shape {
        Shape {
            own_tokens: 5_000.0,
            own_pairs: 0.0,
            tokens: 5_000.0,
            first_turns: 0.05,
            age: 10.0,
            unrepeated: std::array::from_fn(|bin| 0.05 + 0.95 * libm::exp(-bin_end_s(bin) / pause_s)),
            growth: 0.0,
            growth_ends: 0.05,
            growth_pause_s: pause_s,
            returning_tokens: 0.0,
        }
    }

    fn supply(workers: u32, prefill_ns_per_token: u32) -> Supply {
        Supply {
            workers,
            in_long_step: 0,
            capacity_tokens: u64::from(workers) * 64_000,
            slots: f64::INFINITY,
            is_capacity_known: true,
            has_tier: false,
            speeds: Speeds {
                prefill_ns_per_token,
                ..DEFAULT_SPEEDS
            },
            output_tokens: 16.0,
        }
    }

    #[test]
    fn limit_follows_a_step_of_the_fleet_at_once() {
        let at = |workers, retention| plan(&shape(1.5), retention, &supply(workers, 200_000), 96.0, true).unwrap();
        let small = at(4, 1.0);
        let large = at(16, 1.0);
        let with_tier = at(4, 4.0);
        assert_eq!(
            [small, large, with_tier].map(|plan| plan.is_limited),
            [true, false, false]
        );
        assert!((large.tokens_max / small.tokens_max - 4.0).abs() < 1e-9);
        assert!(
            (large.per_worker - small.per_worker).abs() < 1e-9,
            "demand doesn't depend on the fleet"
        );
        assert!((9.0..13.0).contains(&small.per_worker), "{small:?}");
    }

    #[test]
    fn limit_begins_and_ends_once_as_demand_rises_and_falls() {
        let mut is_limited = false;
        let mut changes = Vec::new();
        for conversations in (1..200).chain((1..200).rev()) {
            let plan = plan(&shape(1.5), 1.0, &supply(4, 200_000), conversations.into(), is_limited).unwrap();
            if std::mem::replace(&mut is_limited, plan.is_limited) != plan.is_limited {
                changes.push(conversations);
            }
        }
        assert!(
            matches!(changes[..], [begins, ends] if begins > ends && ends > 36),
            "{changes:?}"
        );
    }

    #[test]
    fn engines_with_time_to_compute_lost_prefixes_have_no_limit() {
        assert!(plan(&shape(30.0), 1.0, &supply(4, 200_000), 1e4, false).is_none());
        assert!(plan(&shape(1.5), 1.0, &supply(4, 2_000), 1e4, false).is_none());
    }

    #[test]
    fn only_conversations_that_grow_faster_than_they_end_need_a_reserve() {
        let young = |growth_ends| Shape {
            age: 1.0,
            growth: 0.1,
            growth_ends,
            ..shape(1.5)
        };
        assert!((peak(&young(0.0)) - 3.4).abs() < 1e-9);
        assert!((peak(&young(0.1)) - 1.0).abs() < 1e-9);
    }
}
