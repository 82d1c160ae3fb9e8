//! Detects stalled workers, which have requests but make no progress.
//!
//! Outputs, token counters, KV events and answered probes are progress. Silence is the time in which a worker had
//! requests and showed no progress. Silence alone proves little, because a response that isn't streamed is silent too.
//! So a worker is stalled within seconds only if other evidence confirms the silence: counters that stand still, or a
//! probe without an answer.

use crate::Micros;

/// Silence after which a worker is stalled, in addition to [`STEPS_ALLOWED`] times the longest step. Agents read
/// counters four times a second, and a scheduler step without a prefill takes a fraction of a second.
pub const SILENCE_MAX: Micros = Micros::from_ms(3_000);
/// The estimate of a step may be wrong by this factor.
pub const STEPS_ALLOWED: u64 = 2;
/// Without confirmation by counters or a probe, a worker may also be silent for this multiple of a typical response's
/// time.
const RESPONSES_ALLOWED: u64 = 6;
/// Time after which an unanswered probe is late.
const PROBE_TIME: Micros = Micros::from_ms(1_500);
/// Silence after which counters are read, unless an agent has just sent a reading.
const COUNTERS_AFTER: Micros = Micros::from_ms(500);
/// A step that lasts this long is taken to compute prompts.
const LONG_STEP: Micros = Micros::from_ms(1_000);
/// Time between two client requests to a stalled worker that can't be probed.
const TRIAL_INTERVAL: Micros = Micros::from_ms(30_000);
/// Time for which progress shows that a worker serves.
const RECENT: Micros = Micros::from_ms(5_000);
/// Time for which a worker's counters may stand still before the router abandons the worker's requests. The watchdogs
/// of vLLM and SGLang allow the same time for a step.
const HOPELESS: Micros = Micros::from_ms(300_000);

/// The engine counters that show progress.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Counters {
    /// Prompt and output tokens computed since the engine started.
    pub tokens: u64,
    /// Used part of the KV cache. vLLM counts no token before the end of a prefill, but the usage rises with each
    /// chunk.
    pub kv_usage: f32,
}

/// How to find out whether a silent worker makes progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Inquiry {
    /// Check whether the worker has published KV events since the last inquiry.
    Events,
    /// Read the worker's [`Counters`].
    Counters,
    /// Send a probe request for one token.
    Probe,
}

/// The result of a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probed {
    /// The engine generated the token.
    Served,
    /// The engine didn't answer in time.
    Silent,
    /// The engine rejected the probe, or refused the connection.
    Refused,
}

/// The progress of one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// Requests of this router that wait for the worker.
    open: u32,
    last: Option<Micros>,
    /// Start of the silence; `None` while nothing waits.
    silent_since: Option<Micros>,
    /// Silence before the last clients gave up, which continues with the next request.
    earlier_silence: Micros,
    /// The longest prefill that may be running. Not every engine computes prompts in chunks, so a prefill may be a
    /// single silent step.
    step_us: u64,
    /// The longest step that the open requests' prompts may take together.
    pub(crate) full_step_us: u64,
    /// The latest counters, with the time of the reading.
    counters: Option<(Counters, Micros)>,
    /// When the counters last showed a long step.
    long_step: Option<Micros>,
    /// Start of the first probe that is still without an answer.
    probed_since: Option<Micros>,
    is_probed: bool,
    /// When a request or a probe last had the chance to show progress.
    tried: Micros,
    /// Lower bound on the time of the last progress. Counters only show that progress came after the previous reading.
    proved: Option<Micros>,
    /// When the worker last rejected a probe. While such a worker is idle, a rejection is the only sign of life.
    refused: Option<Micros>,
    /// When the worker last resumed after a stall or a pause.
    resumed: Option<Micros>,
    /// When the worker was last seen in a pause.
    paused: Option<Micros>,
    /// Whether a stream has stayed silent after the engine closed its port. The engine's other requests won't end
    /// either.
    pub(crate) is_gone: bool,
    /// When a rank of the worker's DP group was found dead or stalled.
    group_failed: Option<Micros>,
}

impl Progress {
    /// Records a sent request, which may cause a scheduler step of `step_us`.
    pub(crate) fn on_sent(&mut self, now: Micros, step_us: u64) {
        self.open += 1;
        self.tried = now;
        self.expect_step(step_us);
        self.silent_since.get_or_insert(now.since(self.earlier_silence));
    }

    /// The worker, or another rank of its group, may make a step of `step_us`.
    pub(crate) fn expect_step(&mut self, step_us: u64) {
        self.step_us = self.step_us.max(step_us);
    }

    /// A request no longer waits for the worker. `was_answered`: the engine ended the request, even if with an error.
    pub(crate) fn on_ended(&mut self, now: Micros, was_answered: bool, service_us: u64) {
        self.open = self.open.saturating_sub(1);
        if self.open == 0 && !self.is_stalled(now, service_us) {
            self.earlier_silence = if was_answered { Micros(0) } else { self.silence(now) };
            self.silent_since = None;
            self.step_us = 0;
        }
    }

    /// Whether requests of this router wait for the worker.
    pub(crate) fn is_awaited(&self) -> bool {
        self.open > 0
    }

    /// Records progress made after `since`. `has_prefills` means that further long steps may follow.
    pub(crate) fn on_progress(&mut self, now: Micros, since: Micros, has_prefills: bool) {
        // The pause of the worker that resumes first may be too short for a stall. A slow probe on an otherwise idle
        // worker reveals such a pause.
        let was_idle = !self.is_awaited() || self.counted_silence().plus(PROBE_TIME) >= self.limit();
        let has_waited = self
            .probed_since
            .is_some_and(|since| now.since(since) >= COUNTERS_AFTER);
        if self.is_stalled(now, u64::MAX) || (was_idle && has_waited) {
            self.resumed = Some(now);
        }
        (self.last, self.is_gone) = (Some(now), false);
        self.proved = self.proved.max(Some(since));
        self.silent_since = (self.open > 0).then_some(now);
        self.earlier_silence = Micros(0);
        self.probed_since = None;
        if !has_prefills {
            self.step_us = 0;
        }
    }

    /// Subtracts `time` from the silence for another rank's prefill. The prefill doesn't count as progress, because a
    /// rank of a DP group can hang alone.
    pub(crate) fn excuse(&mut self, now: Micros, time: Micros) {
        self.silent_since = self.silent_since.map(|since| since.plus(time).min(now));
    }

    /// Records a pause. If the worker reports the pause, silence is expected.
    pub(crate) fn on_pause(&mut self, now: Micros, is_reported: bool) {
        (self.paused, self.resumed) = (Some(now), Some(now));
        if is_reported {
            self.silent_since = self.is_awaited().then_some(now);
            (self.earlier_silence, self.probed_since) = (Micros(0), None);
        }
    }

    /// Whether a failure in the worker's DP group is recorded.
    pub(crate) fn knows_group_failure(&self) -> bool {
        self.group_failed.is_some()
    }

    /// Records whether a rank of the DP group is dead or stalled. A rank that is gone may have left the others hanging.
    pub(crate) fn on_group_state(&mut self, now: Micros, has_failed: bool) {
        match self.group_failed {
            None if has_failed => (self.group_failed, self.tried) = (Some(now), now),
            Some(at) if !has_failed && self.proved.max(self.refused) > Some(at) => self.group_failed = None,
            None | Some(_) => {}
        }
    }

    /// Call when this worker has died: the health checks then decide about the recovery.
    pub(crate) fn forget_group_failure(&mut self) {
        self.group_failed = None;
    }

    /// Whether a rank of the DP group had failed by `time`, and this worker shows no recent progress after that
    /// failure.
    pub(crate) fn may_hang(&self, time: Micros) -> bool {
        let gets_on = |failed| self.has_progressed_since(failed) && self.is_recent(time);
        self.group_failed
            .is_some_and(|failed| failed <= time && !gets_on(failed))
    }

    /// Whether the worker was paused at or after the time `sent`.
    pub(crate) fn has_paused_since(&self, sent: Micros) -> bool {
        self.paused.is_some_and(|paused| paused >= sent)
    }

    /// Whether this worker has made progress well into the silence of the `silent` worker. The margin is needed because
    /// a pool's workers begin a common pause at slightly different times.
    pub(crate) fn outlasts(&self, now: Micros, silent: &Self) -> bool {
        let refused = if self.is_awaited() { None } else { self.refused };
        let sign = self.proved.max(refused);
        sign.is_some_and(|sign| now.since(sign) < RECENT && silent.is_nearly_stalled(sign))
    }

    /// Whether the worker has certainly made progress after a time.
    pub(crate) fn has_progressed_since(&self, time: Micros) -> bool {
        self.proved > Some(time)
    }

    /// Whether a pause has just ended, so that the other workers may soon resume too.
    pub(crate) fn has_just_resumed(&self, now: Micros) -> bool {
        self.resumed.is_some_and(|resumed| now.since(resumed) < SILENCE_MAX)
    }

    fn has_late_probe(&self, now: Micros) -> bool {
        self.probed_since.is_some_and(|since| now.since(since) >= PROBE_TIME)
    }

    /// Records counters. Returns the time of the previous reading if there was progress since.
    pub(crate) fn on_counters(&mut self, read_at: Micros, counters: Counters) -> Option<Micros> {
        let before = self.counters.replace((counters, read_at));
        if self.is_in_long_step() {
            self.long_step = Some(read_at);
        }
        // Usage also falls when a client gives up, which needs no step.
        before
            .filter(|(before, _)| before.tokens != counters.tokens || before.kv_usage < counters.kv_usage)
            .map(|(_, read_at)| read_at)
    }

    pub(crate) fn on_probe_sent(&mut self, now: Micros) {
        self.is_probed = true;
        self.probed_since.get_or_insert(now);
    }

    /// Records the result of a probe. The caller reports a served probe as progress.
    pub(crate) fn on_probe_ended(&mut self, now: Micros, probed: Probed) {
        self.is_probed = false;
        match probed {
            Probed::Silent => self.tried = now,
            Probed::Refused => (self.probed_since, self.refused) = (None, Some(now)),
            Probed::Served => {}
        }
    }

    /// Time for which the worker has had requests and shown no progress.
    pub(crate) fn silence(&self, now: Micros) -> Micros {
        self.silent_since.map_or(Micros(0), |since| now.since(since))
    }

    /// Upper bound on the time that the worker has worked towards the current progress, including for other routers.
    pub(crate) fn working_time(&self, now: Micros) -> Micros {
        now.since(self.silent_since.or(self.last).unwrap_or_default())
    }

    fn limit(&self) -> Micros {
        self.with_steps(SILENCE_MAX)
    }

    fn with_steps(&self, time: Micros) -> Micros {
        let allowed = |step_us: u64| Micros(step_us.saturating_mul(STEPS_ALLOWED));
        time.plus(allowed(self.step_us)).max(allowed(self.full_step_us))
    }

    /// Whether the worker has been silent for `time`, in addition to the allowance for the longest steps.
    pub(crate) fn is_silent_for(&self, now: Micros, time: Micros) -> bool {
        self.is_awaited() && self.silence(now) >= self.with_steps(time)
    }

    /// Silence up to the last reading of the counters. A router that gets no CPU time reads no counters, and so blames
    /// no worker.
    fn counted_silence(&self) -> Micros {
        self.counters.map_or(Micros(0), |(_, read_at)| self.silence(read_at))
    }

    /// Whether the counters show a step that is too long for decoding alone.
    pub(crate) fn is_in_long_step(&self) -> bool {
        self.counted_silence() >= LONG_STEP
    }

    /// Whether the worker's last step or its present one is long. Between two long steps, the counters move for a moment.
    pub(crate) fn had_long_step(&self, now: Micros) -> bool {
        self.is_awaited()
            && self
                .long_step
                .is_some_and(|at| now.since(at) < LONG_STEP.plus(COUNTERS_AFTER))
    }

    /// Whether the worker is stalled. `service_us` is the time of a typical response.
    pub(crate) fn is_stalled(&self, now: Micros, service_us: u64) -> bool {
        let silence = self.silence(now);
        let limit = self.limit();
        silence >= limit
            && (self.counted_silence() >= limit
                || self.has_late_probe(now)
                || silence.since(limit).0 >= service_us.saturating_mul(RESPONSES_ALLOWED))
    }

    /// Whether one request may try a stalled worker, because nothing else can show a recovery.
    pub(crate) fn is_trial_due(&self, now: Micros) -> bool {
        now.since(self.tried) >= TRIAL_INTERVAL
    }

    /// Whether the worker was silent already when a request was `sent`, so that the request can't be the cause.
    pub(crate) fn was_silent_at(&self, sent: Micros) -> bool {
        self.silent_since
            .is_some_and(|since| since.plus(COUNTERS_AFTER) <= sent)
    }

    /// Whether the silence has lasted as long as the work that a request `sent` earlier would lose by a new start.
    pub(crate) fn outweighs_work_since(&self, now: Micros, sent: Micros) -> bool {
        self.silent_since
            .is_some_and(|since| now.since(since) >= since.since(sent))
    }

    /// Whether the worker has stood still for longer than any step takes. With `is_streaming`, a started response
    /// confirms the stall, so no counters are needed.
    pub(crate) fn is_hopeless(&self, now: Micros, is_streaming: bool) -> bool {
        let silence = if is_streaming {
            self.silence(now)
        } else {
            self.counted_silence()
        };
        silence >= HOPELESS.plus(self.limit())
    }

    /// Whether the worker has made progress in the last seconds.
    pub(crate) fn is_recent(&self, now: Micros) -> bool {
        self.is_recent_within(now, None)
    }

    /// Like [`Self::is_recent`], but an operator's `limit` on silence may be shorter.
    pub(crate) fn is_recent_within(&self, now: Micros, limit: Option<Micros>) -> bool {
        let time = limit.map_or(RECENT, |limit| limit.min(RECENT));
        self.last.is_some_and(|last| now.since(last) < time)
    }

    /// Whether the counters should be read.
    pub(crate) fn needs_counters(&self, now: Micros) -> bool {
        let are_old = |(_, read_at): (Counters, Micros)| now.since(read_at) >= COUNTERS_AFTER;
        self.silence(now) >= COUNTERS_AFTER && self.counters.is_none_or(are_old)
    }

    /// Whether the worker will be stalled unless a probe is answered in time.
    pub(crate) fn is_nearly_stalled(&self, now: Micros) -> bool {
        self.silent_since.is_some() && self.silence(now.plus(PROBE_TIME)) >= self.limit()
    }

    /// Whether a probe should be sent. `is_doubted`: the worker gets requests only while showing progress. The requests
    /// of a `silent` peer may have to move here.
    pub(crate) fn needs_probe(&self, now: Micros, is_doubted: bool, silent: Option<&Self>) -> bool {
        let soon = now.plus(PROBE_TIME);
        let is_wanted = !self.is_awaited() && silent.is_some_and(|silent| !self.outlasts(soon, silent));
        let needs_proof = self.may_hang(soon) || (is_doubted && !self.is_recent(soon));
        !self.is_probed && (self.is_nearly_stalled(now) || is_wanted || needs_proof)
    }
}
