//! The fewest workers with which enough requests meet the SLOs, by queueing theory and the model of one worker.
//!
//! A DP group is sized like one large worker. Each prefill stalls all responses of the group, and prefills on several
//! ranks share that stall.

use super::arrivals::Workload;

use crate::{Micros, Speeds, Targets};

/// Maximum utilization of a worker's time, slots and memory. An autoscaler tolerates a tenth more.
pub(super) const USE_MAX: f64 = 0.85;
/// SLOs call for at most this multiple of the workers that carry the load.
pub(super) const GROWTH_MAX: f64 = 5.0;
/// Whatever the SLO, a first token may take this multiple of the TTFT on an idle worker.
const SLOWDOWN_MIN: f64 = 1.25;
/// Workers get uneven shares of the load. The value is the relative standard deviation of the time that load adds to
/// the TPOT. With 0, fleets for a TPOT SLO were up to a tenth too small in replays.
const LOAD_SPREAD: f64 = 0.2;
/// Routing by slack leaves about this share of the misses that decode stalls would cause, and more in small pools or
/// with conversations that stay on a worker. Found in replays.
const MISSES_LEFT: f64 = 0.25;
/// The number of further prompts that share a stall, per unit of a DP group's prefill load. Random arrivals give a
/// half. Routing by slack lets prompts wait for each other; that number is an estimate.
const TOGETHER_BY_CHANCE: f64 = 0.5;
const TOGETHER_BY_SLACK: f64 = 1.0;
/// Share of a DP group's time in stalls from which prompts pile up, and so share stalls.
const PAUSED_MAX: f64 = 0.75;
/// The time in which a backlog should be served, in seconds. New engines couldn't start soon enough for a shorter time.
pub(super) const CATCH_UP_S: f64 = 120.0;

/// The number of workers that meets the SLOs.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Sizing {
    /// Workers that serve whole requests. In a disaggregated pool, the sum of both roles.
    pub workers: f64,
    /// The prefill and the decode workers; `None` if the pool doesn't disaggregate requests.
    pub by_role: Option<[f64; 2]>,
    /// Set if the TTFT SLO can't be met: the TTFT on idle workers, at the quantile of the required SLO attainment.
    pub least_first_token: Option<Micros>,
    /// Set if the TPOT SLO can't be met: the TPOT on an idle worker.
    pub least_output_token: Option<Micros>,
}

/// One worker. Unknown limits are infinite.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkerModel {
    pub(crate) speeds: Speeds,
    pub(crate) slots: f64,
    pub(crate) capacity_tokens: f64,
    /// The number of workers that make each step together; 1 outside groups.
    pub(crate) ranks: f64,
    /// Whether routers place prompts by the slack of running responses.
    pub(crate) spends_slack: bool,
}

impl WorkerModel {
    /// A decode worker needs the memory for a whole prompt at once, and later requests wait. So the worker keeps room
    /// for a prompt of the token-weighted mean length.
    fn with_room_for_prompt(&self, load: &Workload) -> Self {
        let prompt_tokens = load.own_tokens_squared / load.own_tokens.max(1.0);
        Self {
            capacity_tokens: self.capacity_tokens - prompt_tokens.min(self.capacity_tokens / 2.0),
            ..*self
        }
    }
}

/// `prefill` is the worker that computes prompts, if the pool splits requests.
pub(crate) fn size(load: &Workload, worker: &WorkerModel, prefill: Option<&WorkerModel>, targets: Targets) -> Sizing {
    let stages = match prefill {
        None => vec![ServiceStage::new(load, worker, targets, f64::INFINITY)],
        // Decode workers compute only the prompts for which their responses have slack.
        Some(prefill) => {
            let prefill = ServiceStage::new(load, prefill, targets, f64::INFINITY).only_prefill();
            let decode = ServiceStage::new(load, &worker.with_room_for_prompt(load), targets, 0.0).after(&prefill);
            vec![prefill, decode]
        }
    };
    let response_s = stages.iter().map(|stage| stage.fit(load.per_s).response_s).sum();
    let per_s = rate_with_enough_workers(load, response_s);
    let fits: Vec<StageSize> = stages.iter().map(|stage| stage.fit(per_s)).collect();
    Sizing {
        workers: fits.iter().map(|fit| fit.workers).sum(),
        by_role: prefill.map(|_| [fits[0].workers, fits[1].workers]),
        least_first_token: fits.iter().find_map(|fit| fit.least_first_token),
        least_output_token: fits.iter().find_map(|fit| fit.least_output_token),
    }
}

/// The rate of requests if each took `response_s`. A conversation waits for a response before the next turn, so the
/// rate depends on the fleet. The number of conversations doesn't: by Little's law, that number is the requests in
/// progress plus the rate times the pause.
fn rate_with_enough_workers(load: &Workload, response_s: f64) -> f64 {
    let excess = load.in_progress - load.per_s * response_s;
    let of_conversations = load.later_share * excess / (load.pause_s + response_s);
    load.per_s + of_conversations + (1.0 - load.later_share) * excess.max(0.0) / CATCH_UP_S
}

/// The workers for a stage, and the mean time of a request there.
struct StageSize {
    workers: f64,
    response_s: f64,
    least_first_token: Option<Micros>,
    least_output_token: Option<Micros>,
}

/// The service that a role's workers give a request. Times are in seconds.
struct ServiceStage {
    /// Pairs of a share of the requests and the prefill time, the shortest first.
    prefills: Vec<(f64, f64)>,
    /// Fixed time until a first token, and the steps that a second of prefill takes.
    start_s: f64,
    steps_per_prefill_s: f64,
    /// Time of a KV transfer.
    transfer_s: f64,
    /// Decode steps per request, the fixed time of a step, and the time that a request adds to each step.
    steps: f64,
    step_s: f64,
    sequence_s: f64,
    /// Requests that fit into the slots and the memory, and whether the memory is the limit.
    places: f64,
    is_memory_bound: bool,
    /// Time for which a request holds a slot and memory before the stage begins.
    reserved_s: f64,
    /// Share of the requests that stay with the worker that has the conversation.
    bound_share: f64,
    spends_slack: bool,
    /// The ranks of a group, and the share of a lone prefill's time that the experts take. Prefills don't share that
    /// part.
    ranks: f64,
    expert_share: f64,
    /// Infinite without an SLO.
    first_token_max_s: f64,
    output_token_max_s: f64,
    /// Share of the requests that may miss an SLO.
    late_share: f64,
}

/// The steady state of one worker or group.
struct SteadyState {
    /// Requests per second.
    per_s: f64,
    /// Shares of the worker's time: for prefills, and for all but the fixed time of steps.
    prefill_use: f64,
    time_use: f64,
    place_use: f64,
    /// The mean number of prompts that share a stall, and the factor by which sharing lengthens each prefill.
    together: f64,
    stretch: f64,
    /// Time of a step without prefills, and the time that a request is on the worker.
    step_s: f64,
    response_s: f64,
}

impl ServiceStage {
    /// Prefills of more than `work_max` are done elsewhere.
    fn new(load: &Workload, worker: &WorkerModel, targets: Targets, work_max: f64) -> Self {
        let speeds = &worker.speeds;
        let steps = (load.output_tokens - 1.0).max(0.0);
        let expert_s = f64::from(speeds.expert_ns_per_token) / 1e9;
        let token_s = f64::from(speeds.prefill_ns_per_token.max(1)) / 1e9 + expert_s;
        // A step waits only for the busiest rank, which has an equal share of the responses, and at least one.
        let own_s = speeds.batch_us(1.0, load.prompt_tokens + steps / 2.0) / 1e6;
        let shared_s = own_s / worker.ranks;
        let seconds = |target: Option<Micros>| target.map_or(f64::INFINITY, |time| time.ms() / 1e3);
        let fitting = worker.capacity_tokens / (load.own_tokens + steps / 2.0).max(1.0);
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            load.prefills.iter().copied().partition(|(_, work)| *work <= work_max);
        let here = here.into_iter().map(|(share, work)| (share, work * token_s));
        let prefills = elsewhere.into_iter().map(|(share, _)| (share, 0.0)).chain(here);
        Self {
            prefills: prefills.collect(),
            start_s: f64::from(speeds.prefill_start_us.max(1)) / 1e6,
            steps_per_prefill_s: 1.0 / (f64::from(speeds.step_tokens) * token_s),
            transfer_s: speeds.transfer_us(load.own_tokens as u32) as f64 / 1e6,
            steps,
            step_s: f64::from(speeds.step_us) / 1e6 + (own_s - shared_s),
            sequence_s: shared_s + speeds.experts_us(1.0) / 1e6,
            places: worker.ranks * worker.slots.min(fitting).max(1.0),
            is_memory_bound: fitting < worker.slots,
            reserved_s: 0.0,
            bound_share: load.later_share,
            spends_slack: worker.spends_slack,
            ranks: worker.ranks,
            expert_share: expert_s / token_s,
            late_share: targets.share.late(),
            first_token_max_s: seconds(targets.first_token),
            output_token_max_s: seconds(if steps > 0.0 { targets.output_token } else { None }),
        }
    }

    /// A conversation leaves its prefill worker rather than miss the SLO, so all prompts share one queue.
    fn only_prefill(self) -> Self {
        Self {
            start_s: self.start_s + self.transfer_s,
            steps: 0.0,
            output_token_max_s: f64::INFINITY,
            bound_share: 0.0,
            ..self
        }
    }

    /// A disaggregated request holds a slot on the decode worker during the prefill. A long prompt holds more memory,
    /// and for longer.
    fn after(self, prefill: &Self) -> Self {
        let moment = |power| prefill.moment(power, f64::INFINITY);
        let prefill_s = if self.is_memory_bound {
            moment(2) / moment(1).max(1e-9)
        } else {
            moment(1)
        };
        Self {
            reserved_s: prefill.start_s + prefill_s,
            ..self
        }
    }

    fn fit(&self, per_s: f64) -> StageSize {
        let most_per_s = highest(1e6, |rate| {
            let state = self.state(rate);
            state.time_use <= USE_MAX && state.place_use <= USE_MAX
        });
        let idle = self.state(0.0);
        let idle_s = |prefill_s| self.first_token_s(&idle, prefill_s);
        let too_long = self
            .prefills
            .iter()
            .filter(|(_, s)| idle_s(*s) > self.first_token_max_s);
        let too_long: f64 = too_long.map(|(share, _)| share).sum();
        let allowed = (self.late_share - too_long).max(self.late_share / 2.0);
        let late = |rate: f64| {
            let state = self.state(rate);
            [
                self.late_first_tokens(&state, per_s / rate),
                self.slow_responses(&state, per_s / rate),
            ]
        };
        let rate = highest(most_per_s, |rate| late(rate).iter().sum::<f64>() <= allowed).max(most_per_s / GROWTH_MAX);
        let [late_first, slow] = late(rate);
        let is_missed = late_first + slow > allowed + 1e-3;
        let mut below = 0.0;
        let at_share = self.prefills.iter().find(|(share, _)| {
            below += share;
            below >= (1.0 - self.late_share).min(1.0 - 1e-9)
        });
        let time = |seconds: f64| Micros((seconds * 1e6) as u64);
        let is_out_of_reach = too_long > self.late_share || (is_missed && late_first > allowed / 2.0);
        StageSize {
            workers: self.ranks * per_s / rate,
            response_s: self.state(rate).response_s,
            least_first_token: match at_share {
                Some((_, prefill_s)) if is_out_of_reach => Some(time(idle_s(*prefill_s))),
                Some(_) | None => None,
            },
            least_output_token: (is_missed && slow > allowed / 2.0).then(|| time(idle.step_s)),
        }
    }

    /// The mean of a power of the prefill times up to `longest_s`. Longer prefills count as 0.
    fn moment(&self, power: i32, longest_s: f64) -> f64 {
        let prefills = self.prefills.iter().filter(|(_, s)| *s <= longest_s);
        prefills.map(|(share, s)| share * s.powi(power)).sum()
    }

    fn state(&self, per_s: f64) -> SteadyState {
        let prefill_s = self.moment(1, f64::INFINITY);
        let together = self.together(per_s * prefill_s);
        let stretch = 1.0 + self.expert_share * (together - 1.0);
        let pause_s = prefill_s * stretch / together;
        let prefill_use = per_s * pause_s;
        let time_use = per_s * (pause_s + self.steps * self.sequence_s);
        // The fixed time of the steps fills what the requests leave, and slower steps make the batch larger.
        let token_s = (self.step_s + self.sequence_s) / (1.0 - time_use).max(1e-9);
        let response_s = self.start_s + prefill_s * stretch + self.steps * token_s;
        SteadyState {
            per_s,
            prefill_use,
            time_use,
            place_use: per_s * (self.reserved_s + response_s) / self.places,
            together,
            stretch,
            step_s: token_s * (1.0 - prefill_use),
            response_s,
        }
    }

    /// The mean number of prompts that share a stall, if prefills add up to this `share` of the time.
    fn together(&self, share: f64) -> f64 {
        let waits_for_slack = self.spends_slack && self.output_token_max_s.is_finite();
        let further = if waits_for_slack {
            TOGETHER_BY_SLACK
        } else {
            TOGETHER_BY_CHANCE
        };
        let left = (PAUSED_MAX - share * self.expert_share).max(1e-9);
        (1.0 + further * share)
            .max(share * (1.0 - self.expert_share) / left)
            .min(self.ranks)
    }

    /// TTFT without a wait. The start contains one step without a batch.
    fn first_token_s(&self, state: &SteadyState, prefill_s: f64) -> f64 {
        self.start_s
            + (state.step_s - self.step_s)
            + prefill_s * (state.stretch + self.steps_per_prefill_s * state.step_s)
    }

    /// Share of the requests whose steps are too slow, or that wait too long for other prefills or for a place.
    fn late_first_tokens(&self, state: &SteadyState, workers: f64) -> f64 {
        let rest_s = self.moment(2, f64::INFINITY) / (2.0 * self.moment(1, f64::INFINITY)).max(1e-9);
        let rank_use = state.prefill_use * state.together / self.ranks;
        let late = |workers: f64, wait_s: f64| {
            waits_longer(wait_s, workers * self.ranks, rank_use, rest_s * state.stretch)
                + waits_longer(wait_s, workers * self.places, state.place_use, state.response_s)
        };
        let idle = self.state(0.0);
        let of_bin = |(share, prefill_s): &(f64, f64)| {
            let allowed_s = self
                .first_token_max_s
                .max(SLOWDOWN_MIN * self.first_token_s(&idle, *prefill_s));
            let wait_s = allowed_s - self.first_token_s(state, *prefill_s);
            if wait_s < 0.0 {
                return *share;
            }
            share * (self.bound_share * late(1.0, wait_s) + (1.0 - self.bound_share) * late(workers.max(1.0), wait_s))
        };
        self.prefills.iter().map(of_bin).sum()
    }

    /// Share of the responses that the prefills of other requests hold up for too long: a single long prefill, or the
    /// sum of shorter prefills.
    fn slow_responses(&self, state: &SteadyState, workers: f64) -> f64 {
        if self.output_token_max_s.is_infinite() {
            return 0.0;
        }
        let spare_s = self.steps * (self.output_token_max_s - state.step_s);
        let pauses = state.per_s * self.steps * self.output_token_max_s / state.together;
        let moment = |power| self.moment(power, spare_s / state.stretch) * state.stretch.powi(power);
        let by_one = 1.0 - libm::exp(-pauses * (1.0 - moment(0)));
        let added_s = self.steps * (state.step_s / (1.0 - state.prefill_use) - self.step_s);
        let variance = pauses * moment(2) + (LOAD_SPREAD * added_s).powi(2);
        let by_sum = libm::erfc((spare_s - pauses * moment(1)) / (2.0 * variance).sqrt()) / 2.0;
        let by_chance = by_one + (1.0 - by_one) * by_sum;
        let left = if self.spends_slack {
            (1.0 / workers).max(self.bound_share.powi(2)).clamp(MISSES_LEFT, 1.0)
        } else {
            1.0
        };
        // No choice helps once nearly all responses are too slow.
        by_chance * (left + (1.0 - left) * by_chance * by_chance)
    }
}

/// Probability of a longer wait for any of the `servers`, by Sakasegawa's approximation of Erlang's C formula. `rest_s` is the mean
/// time that a busy server still needs.
fn waits_longer(wait_s: f64, servers: f64, busy: f64, rest_s: f64) -> f64 {
    if busy <= 0.0 {
        return 0.0;
    }
    libm::pow(busy, (2.0 * (servers + 1.0)).sqrt() - 1.0) * libm::exp(-wait_s * servers * (1.0 - busy) / rest_s)
}

/// The highest rate up to `most` that `is_fine`, by bisection. The result is above 0.
fn highest(most: f64, is_fine: impl Fn(f64) -> bool) -> f64 {
    let mut low = most * 1e-12;
    let mut high = most;
    for _ in 0..20 {
        let middle = (low * high).sqrt();
        *(if is_fine(middle) { &mut low } else { &mut high }) = middle;
    }
    low
}
