//! Measures a worker's prefill concurrency (*depth* in this module): the number of prompts computed at once (ADR 33).
//!
//! Pipeline stages and hidden ranks make the depth greater than 1. Like TCP's
//! [BBR](https://queue.acm.org/detail.cfm?id=3022184), the router probes a greater depth from time to time, and keeps
//! that depth only if throughput rises. A pipeline whose stages are known starts at its depth.
//!
//! The only measure is the time that a full worker takes per unit of prefill work. A depth stays while that time is
//! clearly less than at the depth below. The model's speeds can't show the depth: depending on past traffic, the speeds
//! describe either a single prompt or the whole worker.
//!
//! All counts are in prompts. Engines batch short prompts, so a short prompt counts as a fraction of a step.

use crate::load::ledger::RequestLoad;
use crate::load::meter::Reading;
use crate::units::Prefills;
use crate::{Load, Micros, Speeds};

/// A worker has capacity while its prefills take less than this time. The next prompt then arrives before the worker
/// runs out of work. A prompt that takes longer counts as *long*.
pub(crate) const LOOKAHEAD: Micros = Micros::from_ms(300);
/// A depth has to take at most this share of the time of the depth below.
const TIME_SHARE_MAX: f64 = 0.9;
/// The depth of a known pipeline for each stage. Prompts of one step leave together, so at 1 the first stage waits for the
/// last.
const DEPTH_PER_STAGE: u32 = 2;
/// The depth of the shortest pipeline. Ordinary engines sometimes settle at a smaller depth by chance.
pub(crate) const PIPELINE_DEPTH_MIN: u32 = 2 * DEPTH_PER_STAGE;
/// No pipeline has more stages, and no server more ranks.
const DEPTH_MAX: u32 = 256;
/// Minimum queue wait before a worker of depth 1 is probed. Most engines have depth 1.
const LONG_WAIT: Micros = Micros::from_ms(500);
/// Times are averaged over this number of rounds. A round is one prompt for each unit of the depth.
const MEMORY_ROUNDS: f64 = 8.0;
/// The length of a probe in rounds, on a worker that is known to be deep. The pipeline has to fill first.
const PROBE_ROUNDS: f64 = 3.0;
/// Rounds between two probes of a greater depth, and between two checks of a smaller depth. The interval doubles from
/// the first value up to the second.
const PAUSE_ROUNDS: [f64; 2] = [8.0, 64.0];
/// If the first probe takes at most this share of the time, the second probe follows after one round, as in BBR's
/// startup.
const CLEAR_GAIN: f64 = 0.75;
/// Maximum depth of the first probe. Up to a depth of `SHORT_PROBE_MAX`, that probe ends after a single round.
const FIRST_PROBE_MAX: u32 = 8;
const SHORT_PROBE_MAX: u32 = 3;
/// A saturated worker seems deep if a single prompt takes this multiple of the time for each unit of work.
const OVERLAP_MIN: f64 = 1.15;
/// Without streams, a worker seems deep if at most this share of its reports during probes has waiting requests.
const QUEUED_SHARE_MAX: f64 = 0.5;
/// First tokens within this time of each other come from one step.
const SAME_STEP: Micros = Micros::from_ms(10);
/// Longest assumed time of a full step: slow engines have smaller steps.
const STEP_MAX: Micros = Micros::from_ms(2_000);

/// At most one worker in eight has its first probe, so that short prompts find other workers.
const WORKERS_PER_FIRST_PROBE: usize = 8;

/// Whether a pool with these workers may start another first probe. Most first probes fail, and double the TTFT on the
/// probed worker. There is no limit once a worker has proved deep, because the other workers are probably similar.
pub(crate) fn allows_first_probe<'a>(pool: impl Iterator<Item = &'a PrefillConcurrency>, workers: usize) -> bool {
    let mut probes = 0;
    for depth in pool {
        if depth.is_first_probe() {
            probes += 1;
        } else if depth.prompts > 1 {
            return true;
        }
    }
    probes * WORKERS_PER_FIRST_PROBE < workers
}

/// Whether `prefills` with a total of `work` fill a worker of this `depth`.
pub(crate) fn is_full(depth: u32, prefills: Prefills, work: u64, speeds: &Speeds) -> bool {
    prefills.0 >= depth && work >= u64::from(depth - 1) * step_work(speeds) + work_in(LOOKAHEAD, speeds)
}

/// The prefill work of a full step.
fn step_work(speeds: &Speeds) -> u64 {
    u64::from(speeds.step_tokens).clamp(work_in(LOOKAHEAD, speeds), work_in(STEP_MAX, speeds))
}

fn work_in(time: Micros, speeds: &Speeds) -> u64 {
    (1_000 * time.0 / u64::from(speeds.prefill_ns_per_token.max(1))).max(1)
}

/// A prompt that the router sends to the worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sending<'a> {
    /// The worker's load without this prompt.
    pub(crate) load: &'a Load,
    pub(crate) speeds: &'a Speeds,
    pub(crate) work: u64,
    /// The prompt's time in the queue, if further requests still wait there.
    pub(crate) waited: Micros,
    /// The part of that time that may widen a probe.
    pub(crate) starved: Micros,
    /// Whether the worker may begin a first probe. Even short and urgent prompts wait behind the prompts of a probe.
    pub(crate) may_begin_probe: bool,
}

/// A prompt of this router that has had its first token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ComputedPrompt {
    pub(crate) sent: Micros,
    pub(crate) demand: RequestLoad,
    /// Whether no earlier prompt is left.
    pub(crate) is_oldest: bool,
    /// Whether the response is streamed. Otherwise, the time of the first token is an estimate.
    pub(crate) is_seen: bool,
    /// Whether only the start of the prefill was observed. The prompt may still share a step with other prompts.
    pub(crate) is_guess: bool,
}

/// The work that a saturated worker has done at the current depth.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    time_us: f64,
    tokens: f64,
    pairs: f64,
    /// The prompts that were sent at this depth and are done, and the guesses among them whose work doesn't count.
    prompts: f64,
    doubted: f64,
    /// For this router's prompts: the summed TTFT of each step's last prompt, and the total work.
    latency_us: f64,
    own_work: f64,
    /// The engine's reports during a first probe: the number in which half of the depth waits, and the total.
    piled: (f64, f64),
}

impl Tally {
    /// The time per unit of work, with this cost of attention. The model may have learned another cost since the tally
    /// was made.
    fn pace(&self, attention_tokens: u32) -> f64 {
        self.time_us / (self.tokens + self.pairs / f64::from(attention_tokens.max(1))).max(1.0)
    }

    fn time_share(&self, other: &Self, attention_tokens: u32) -> f64 {
        self.pace(attention_tokens) / other.pace(attention_tokens).max(f64::MIN_POSITIVE)
    }

    /// The steps with prompts of any router that were under way at once, by Little's law.
    fn mean_steps(&self, attention_tokens: u32) -> f64 {
        self.latency_us / (self.pace(attention_tokens) * self.own_work).max(1.0)
    }
}

/// Why a worker has its present depth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProbePhase {
    /// The depth was measured, or is 1.
    Settled,
    /// A greater depth is being probed.
    Probe,
    /// The depth below the settled depth is measured again.
    Check,
    /// The former depth is probed again after a check.
    Return,
}

/// The depth of one worker.
#[derive(Clone, Debug)]
pub(crate) struct PrefillConcurrency {
    prompts: u32,
    /// The pipeline stages that the engine or a setting names.
    stages: u32,
    /// The depth of the widest first probe, and the queue wait at the start of the latest.
    tried: (u32, Micros),
    /// The engine's reports during first probes: the number with waiting requests, and the total.
    queued: (f64, f64),
    phase: ProbePhase,
    /// The smaller depths with their tallies, the smallest first.
    below: Vec<(u32, Tally)>,
    tally: Tally,
    /// Whether the tally shows no gain at this depth. Further first tokens of the same step can still change that.
    has_failed: bool,
    /// Time of the latest first token, and the TTFT of that prompt.
    last: (Micros, Micros),
    /// When the first prompt was sent at this depth.
    began: Option<Micros>,
    /// The worker's meter up to which the tally is complete.
    counted: Reading,
    /// When the worker was last saturated at this depth.
    was_full: Option<Micros>,
    /// Prompts until the next probe, and the rounds of the next pause.
    pause: f64,
    pause_rounds: f64,
    /// Rounds until a check.
    check_rounds: f64,
    /// The least TTFT for each unit of work, among prompts that fill no step.
    pace_alone: f64,
    /// The worker's speeds at the last prompt.
    speeds: Speeds,
}

impl Default for PrefillConcurrency {
    fn default() -> Self {
        Self {
            prompts: 1,
            stages: 1,
            tried: Default::default(),
            queued: Default::default(),
            phase: ProbePhase::Settled,
            below: Vec::new(),
            tally: Tally::default(),
            has_failed: false,
            last: Default::default(),
            began: None,
            counted: Reading::default(),
            was_full: None,
            pause: 0.0,
            pause_rounds: PAUSE_ROUNDS[0],
            check_rounds: PAUSE_ROUNDS[0],
            pace_alone: f64::INFINITY,
            speeds: crate::DEFAULT_SPEEDS,
        }
    }
}

impl PrefillConcurrency {
    /// The number of long prompts that the worker may have at once.
    pub(crate) fn get(&self) -> u32 {
        match self.below.last() {
            Some((prompts, _)) if self.has_failed => *prompts,
            Some(_) | None => self.prompts,
        }
    }

    /// Starts afresh if the number of stages has changed.
    pub(crate) fn set_stages(&mut self, stages: u32) {
        let stages = stages.clamp(1, DEPTH_MAX / DEPTH_PER_STAGE);
        if stages != self.stages {
            *self = Self {
                stages,
                prompts: if stages > 1 { DEPTH_PER_STAGE * stages } else { 1 },
                ..Self::default()
            };
        }
    }

    /// Whether a first probe has probably failed by chance: the queue has kept ageing, and the worker shows a sign of depth.
    /// Mixed prompts hide a probe's gain, because a long prompt uses several stages by itself.
    fn is_starving(&self, waited: Micros) -> bool {
        let (depth, waited_then) = self.tried;
        let seems_deep = match self.pace_alone.is_finite() {
            true => self.pace_alone > OVERLAP_MIN * self.tally.pace(self.speeds.attention_tokens),
            // Without streams, only the engine's reports show that a probe's prompts began at once.
            false => self.queued.0 <= QUEUED_SHARE_MAX * self.queued.1,
        };
        let is_shallow = self.phase == ProbePhase::Settled && self.prompts == 1;
        is_shallow && seems_deep && (1..FIRST_PROBE_MAX).contains(&depth) && waited > waited_then
    }

    /// Counts a report of the engine with this number of `waiting` requests.
    pub(crate) fn on_report(&mut self, waiting: u32) {
        if self.is_first_probe() {
            self.queued = (self.queued.0 + f64::from(waiting.min(1)), self.queued.1 + 1.0);
            let piled = &mut self.tally.piled;
            *piled = (piled.0 + f64::from(2 * waiting >= self.prompts), piled.1 + 1.0);
        }
    }

    /// Whether the worker is due for a first probe, once requests wait.
    pub(crate) fn awaits_first_probe(&self, waited: Micros) -> bool {
        self.below.is_empty() && (self.pause <= 0.0 || self.is_starving(waited))
    }

    /// Allows the next probe at once, because a restarted engine may have another parallelism.
    pub(crate) fn on_restart(&mut self) {
        (self.pause, self.pause_rounds, self.pace_alone) = (0.0, PAUSE_ROUNDS[0], f64::INFINITY);
        (self.tried, self.queued) = Default::default();
    }

    /// `reading` is the worker's meter.
    pub(crate) fn on_sent(&mut self, reading: Reading, sending: &Sending<'_>) {
        let Sending { load, speeds, .. } = *sending;
        let waiting = load.prefills();
        let backlog = load.prefill_work().0;
        self.speeds = *speeds;
        self.end_step(reading.at);
        if self.may_ascend(sending) {
            self.ascend(sending.starved);
        }
        if self.began.is_none() {
            // The meter will count the whole work of the prompts that are under way.
            let work = load.own.prefill_work.0 as f64;
            let tokens = load.own.prefill_tokens.0 as f64;
            let done = (load.head_done_work(speeds).0 as f64 / work.max(1.0)).max(0.5);
            (self.began, self.counted) = (Some(reading.at), reading);
            self.tally.tokens = -done * tokens;
            self.tally.pairs = -done * (work - tokens) * f64::from(speeds.attention_tokens);
        } else if load.own.waiting == 0 {
            self.counted = reading;
        }
        // The queue also counts the fixed time of a prefill, so dispatch may stop a little earlier.
        let start = work_in(Micros(speeds.prefill_start_us.into()), speeds);
        if is_full(
            self.prompts,
            waiting.plus(Prefills::ONE),
            backlog + sending.work + start,
            speeds,
        ) {
            self.was_full = Some(reading.at);
        }
    }

    /// `reading` is the worker's meter, with the work of this prompt.
    pub(crate) fn on_computed(&mut self, reading: Reading, prompt: ComputedPrompt) {
        let same_step = self.end_step(reading.at);
        let latency = reading.at.since(prompt.sent);
        self.last = (reading.at, latency);
        let demand = prompt.demand;
        let count = (demand.new_work.0 as f64 / step_work(&self.speeds) as f64).min(1.0);
        if count < 1.0 && prompt.is_seen {
            self.pace_alone = self.pace_alone.min(latency.0 as f64 / demand.new_work.0 as f64);
        }
        let span = reading.since(&std::mem::replace(&mut self.counted, reading));
        if self.was_full < Some(prompt.sent) {
            return;
        }
        let Some(began) = self.began else {
            return;
        };
        // Waits or unseen work inflate this time. Only a probe uses the sample, because a probe has to end.
        if (span.was_held_up || span.had_unseen_work) && self.phase != ProbePhase::Probe {
            return;
        }
        let depth = f64::from(self.prompts);
        let kept = 1.0 - count / (MEMORY_ROUNDS * depth);
        let tally = &mut self.tally;
        // Guesses can be ahead of the engine by one step.
        let doubt = match prompt.is_guess {
            true => ((1.0 - tally.doubted) / count.max(1e-9)).min(1.0),
            false => 0.0,
        };
        tally.doubted += doubt * count;
        tally.time_us = kept * tally.time_us + span.took.0 as f64;
        tally.tokens = kept * tally.tokens + span.prefill_tokens - doubt * f64::from(demand.new_tokens);
        tally.pairs = kept * tally.pairs + span.prefill_pairs - doubt * demand.new_pairs as f64;
        tally.latency_us = kept * tally.latency_us + latency.0 as f64 - same_step.0 as f64;
        tally.own_work = kept * tally.own_work + demand.new_work.0 as f64;
        tally.prompts += if prompt.sent >= began { count } else { 0.0 };
        self.pause -= count;
        self.judge(prompt.is_oldest);
    }

    /// Handles a prompt that left without a first token, after using an unknown amount of the worker's time.
    pub(crate) fn on_abandoned(&mut self, reading: Reading) {
        if self.phase != ProbePhase::Probe {
            self.counted = reading;
        }
    }

    /// Gives a failed depth up once the step of the last first token is over. Until then, returns that token's TTFT.
    fn end_step(&mut self, now: Micros) -> Micros {
        if now.since(self.last.0) < SAME_STEP {
            return self.last.1;
        }
        if self.has_failed {
            self.give_up();
        }
        Micros(0)
    }

    /// The rounds that the tally stands for.
    fn rounds(&self) -> f64 {
        self.tally.prompts / f64::from(self.prompts) / (1.0 + self.tally.doubted)
    }

    pub(crate) fn is_first_probe(&self) -> bool {
        self.phase == ProbePhase::Probe && self.below.len() == 1 && self.stages == 1
    }

    /// A worker seems slow while an earlier prompt is under way, so only the oldest prompt can fail a depth.
    fn judge(&mut self, is_oldest: bool) {
        let (Some((_, below)), rounds) = (self.below.last(), self.rounds()) else {
            return;
        };
        let share = self.tally.time_share(below, self.speeds.attention_tokens);
        let is_short = self.is_first_probe() && self.prompts <= SHORT_PROBE_MAX;
        let patience = if is_short { 1.0 } else { PROBE_ROUNDS };
        // A wrong cost of attention would make longer prompts look like a gain.
        let is_slow_by_tokens = self.is_first_probe() && self.tally.time_share(below, u32::MAX) > TIME_SHARE_MAX;
        // Without streams, the times are estimates. The reports show whether the prompts of a wide probe merely wait in the engine.
        let (piled, reports) = self.tally.piled;
        let is_wide = self.is_first_probe() && !is_short && self.pace_alone.is_infinite();
        if share > TIME_SHARE_MAX || is_slow_by_tokens || (is_wide && piled > QUEUED_SHARE_MAX * reports) {
            self.has_failed |= is_oldest && rounds >= patience;
            return;
        }
        self.has_failed = false;
        match self.phase {
            ProbePhase::Probe if rounds >= 1.0 => {
                self.settle();
                [self.pause_rounds, self.check_rounds] = [PAUSE_ROUNDS[0]; 2];
            }
            ProbePhase::Return if rounds >= 1.0 => self.settle(),
            ProbePhase::Settled if rounds >= self.check_rounds => {
                self.check_rounds = (2.0 * self.check_rounds).min(PAUSE_ROUNDS[1]);
                self.descend(ProbePhase::Check);
            }
            ProbePhase::Settled | ProbePhase::Probe | ProbePhase::Check | ProbePhase::Return => {}
        }
    }

    fn may_ascend(&self, sending: &Sending<'_>) -> bool {
        let wait = if self.below.is_empty() { LONG_WAIT } else { Micros(1) };
        // A request that finds a worker without prompts has waited for something else.
        let is_wanted = sending.waited >= wait && (sending.load.waiting() > 0 || !self.below.is_empty());
        let rounds = match &self.below[..] {
            [] => 1.0,
            [(_, first)] if self.tally.time_share(first, self.speeds.attention_tokens) <= CLEAR_GAIN => 1.0,
            _ => PROBE_ROUNDS,
        };
        let is_wanted = is_wanted && (sending.may_begin_probe || !self.below.is_empty());
        match self.phase {
            _ if self.has_failed || self.prompts == DEPTH_MAX => false,
            ProbePhase::Settled => {
                is_wanted && (self.pause <= 0.0 || self.is_starving(sending.starved)) && self.rounds() >= rounds
            }
            ProbePhase::Check => self.rounds() >= PROBE_ROUNDS,
            ProbePhase::Probe | ProbePhase::Return => false,
        }
    }

    /// Starts a probe of a greater depth. The lookahead and other routers raise the real concurrency above the depth,
    /// so a useful probe has to exceed the real concurrency.
    fn ascend(&mut self, waited: Micros) {
        let steps = self.tally.mean_steps(self.speeds.attention_tokens);
        let pace = self.tally.pace(self.speeds.attention_tokens);
        // Steps that only wait for each other make a worker no faster than one prompt alone.
        let more = (1.5 * steps.min(self.pace_alone / pace)).ceil() as u32;
        let most = if self.prompts == 1 { FIRST_PROBE_MAX } else { DEPTH_MAX };
        let least = if self.is_starving(waited) {
            2 * self.tried.0
        } else {
            2 * self.prompts
        };
        let depth = least.max(more).min(most);
        if self.below.is_empty() {
            self.tried = (depth.max(self.tried.0), waited);
        }
        self.below.push((self.prompts, self.tally));
        let phase = if self.phase == ProbePhase::Check {
            ProbePhase::Return
        } else {
            ProbePhase::Probe
        };
        self.enter(depth, phase);
    }

    /// Accepts the depth and resets the tally: the first round includes filling the pipeline, so any greater depth
    /// would look faster. The first accepted depth keeps the tally to allow an early next probe, because the queue is
    /// still growing.
    fn settle(&mut self) {
        self.phase = ProbePhase::Settled;
        if self.below.len() > 1 {
            self.tally = Tally::default();
        }
    }

    fn descend(&mut self, phase: ProbePhase) {
        if let Some((prompts, _)) = self.below.pop() {
            self.enter(prompts, phase);
        }
    }

    /// Leaves a depth that gains nothing, and lower depths that are no slower than the worker is now.
    fn give_up(&mut self) {
        let tally = self.tally;
        let attention_tokens = self.speeds.attention_tokens;
        while matches!(&self.below[..], [.., (_, lower), _] if tally.time_share(lower, attention_tokens) > TIME_SHARE_MAX)
        {
            self.below.pop();
        }
        self.descend(ProbePhase::Settled);
        self.pause = self.pause_rounds * f64::from(self.prompts);
        self.pause_rounds = (2.0 * self.pause_rounds).min(PAUSE_ROUNDS[1]);
    }

    fn enter(&mut self, prompts: u32, phase: ProbePhase) {
        (self.prompts, self.phase, self.has_failed) = (prompts, phase, false);
        (self.tally, self.began, self.was_full) = (Tally::default(), None, None);
    }
}
