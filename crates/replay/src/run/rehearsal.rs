//! Rehearses a switchback trial: `kv` and a rival take turns on one simulated fleet.
//!
//! As in a live router, a request gets its side when it arrives, and keeps it while it waits. Cairn's requests name the policy `kv` and
//! exclude the spare engines. So those engines keep their caches and their running requests.
//!
//! The standby run replays the same trace, as if the next day had the same traffic. Before it, `kv` routes on all engines, as
//! after a switch to Cairn.

use std::ops::{ControlFlow, Range};

use cairn_fleet::engine_model::Micros;
use cairn_fleet::{Call, Request};
use cairn_index::{Role, WorkerId};
use cairn_routing::PolicyConfig;
use cairn_trial::{
    Decoding, Design, InvalidSchedule, InvalidStandby, Outcome, Report, Schedule, Side, Stop, Traffic, Trial,
    TrialState, slice_length_ms,
};

use super::{Conversations, ReplayError, Simulation};
use crate::latency::{quantile, time_per_output_token};
use crate::options::{Options, Scenario};
use crate::trace::{Row, Trace};

/// The traffic is watched for this time before the first slice, as `cairn trial` does.
const WATCH: Micros = Micros(60_000_000);

/// A trial to rehearse.
#[derive(Clone, Debug)]
pub struct Rehearsal {
    /// The rival's policy.
    pub rival: PolicyConfig,
    /// The spare engines, the floor, the prices and the names. The options give the engines and the SLOs.
    pub design: Design,
    /// The length of a slice; `None` chooses it from the traffic.
    pub slice: Option<Micros>,
    /// The time in which the rival routes alone, before the first slice. `None` is a minute, or a tenth of a short trace.
    pub lead_in: Option<Micros>,
    /// Seeds the order of the slices, and the routers.
    pub seed: u64,
    /// Whether the standby run follows, if the trial allows one.
    pub has_standby: bool,
}

/// Why a trial can't be rehearsed.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRehearsal {
    /// Cairn would have too few engines.
    #[error("--trial-spare is {spare}; give at most {most}, so that each role keeps an engine")]
    Spare {
        /// The given number.
        spare: u32,
        /// The greatest possible one.
        most: u32,
    },
    /// The number of engines would change.
    #[error("a trial needs a fixed number of engines; leave out --autoscale and the scenarios scale-in and scale-out")]
    Scaling,
    /// The slices don't fit.
    #[error("the slices don't fit the {seconds:.1} s that the trace leaves for the trial")]
    Schedule {
        /// The time for the slices.
        seconds: f64,
        /// What is wrong with them.
        source: InvalidSchedule,
    },
    /// The standby run can't follow the trial.
    #[error(transparent)]
    Standby(#[from] InvalidStandby),
}

/// Runs the trial until the trace ends, the floor stops it, or `progress` breaks. `progress` gets the number of requests so far,
/// which starts again at 0 for the standby run.
pub fn rehearse(
    trace: &Trace,
    rehearsal: &Rehearsal,
    options: &Options,
    progress: &mut dyn FnMut(usize) -> ControlFlow<()>,
) -> Result<Report, ReplayError> {
    let options = &super::checked(trace, &rehearsal.rival, options)?;
    let mut simulate = |turns: Turns| {
        let mut simulation = Simulation::new(trace, &rehearsal.rival, rehearsal.seed, options);
        simulation.turns = Some(turns);
        simulation.start();
        simulation.run(progress);
        simulation.trial_report()
    };
    let report = simulate(Turns::new(trace, rehearsal, options)?);
    if !rehearsal.has_standby || report.standby_reference.is_none() {
        return Ok(report);
    }
    let standby = Trial::standby(&report, report.schedule.duration_ms(), None);
    Ok(simulate(Turns {
        trial: standby.map_err(InvalidRehearsal::from)?,
        traffic: None,
        ..Turns::new(trace, rehearsal, options)?
    }))
}

/// The state of a rehearsal.
pub(super) struct Turns {
    /// Until `start`, its schedule is preliminary, and it has seen nothing.
    trial: Trial,
    start: Micros,
    duration_ms: u64,
    /// `None` if the length of the slices is given.
    traffic: Option<Traffic>,
    /// The requests that have ended shortly before `start`; `None` once the trial has begun.
    watched: Option<Vec<cairn_trial::Request>>,
    spare_ranks: Vec<WorkerId>,
    /// Whether the rival is another policy than `kv`.
    rival_differs: bool,
    stop: Option<Stop>,
}

impl Turns {
    fn new(trace: &Trace, rehearsal: &Rehearsal, options: &Options) -> Result<Self, InvalidRehearsal> {
        if options.autoscaler.is_some() || matches!(options.scenario, Scenario::ScaleIn | Scenario::ScaleOut) {
            return Err(InvalidRehearsal::Scaling);
        }
        let at = |row: Option<&Row>| row.map_or(Micros(0), |row| row.at);
        let (first, last) = match options.users {
            0 => (at(trace.rows.first()), at(trace.rows.last())),
            _ => (Micros(0), options.duration),
        };
        let span = last.since(first);
        let start = first.plus(rehearsal.lead_in.unwrap_or(WATCH.min(Micros(span.0 / 10))));
        let duration_ms = last.since(start).0 / 1_000;
        let traffic = Traffic {
            requests_per_s: trace.rows.len() as f64 / span.as_seconds(),
            turn_gap_ms: Conversations::of(trace).median_gap(trace).map(millis),
            ..Traffic::default()
        };
        let given_ms = rehearsal.slice.map(|slice| slice.0 / 1_000);
        let slice_ms = given_ms.unwrap_or_else(|| slice_length_ms(&traffic, duration_ms));
        let schedule = Schedule::new(rehearsal.seed, slice_ms, duration_ms).map_err(|source| {
            let seconds = duration_ms as f64 / 1e3;
            InvalidRehearsal::Schedule { seconds, source }
        })?;
        let design = Design {
            engines: options.engines,
            slo_ttft_ms: options.slo_ttft.map(millis),
            slo_tpot_ms: options.slo_tpot.map(millis),
            simulated: true,
            ..rehearsal.design.clone()
        };
        Ok(Self {
            spare_ranks: spare_ranks(options, design.spare)?,
            rival_differs: rehearsal.rival.name() != "kv",
            trial: Trial::new(design, schedule),
            start,
            duration_ms,
            traffic: given_ms.is_none().then_some(traffic),
            watched: Some(Vec::new()),
            stop: None,
        })
    }

    fn ms(&self, at: Micros) -> u64 {
        at.since(self.start).0 / 1_000
    }

    /// The side of a request that arrives then; `None` outside of the trial.
    fn side_at(&self, at: Micros) -> Option<Side> {
        let slice = self.trial.schedule().slice_at(self.ms(at));
        slice.filter(|_| at >= self.start).map(|(_, side)| side)
    }

    /// Chooses the slices, now that the traffic has been watched.
    fn begin(&mut self) {
        let Some(watched) = self.watched.take() else { return };
        if let Some(traffic) = &mut self.traffic {
            let mut times: Vec<f64> = watched.iter().map(|request| request.end_to_end_ms).collect();
            times.sort_by(f64::total_cmp);
            traffic.end_to_end_p90_ms = quantile(&times, 0.9);
            let (slice_ms, before) = (slice_length_ms(traffic, self.duration_ms), *self.trial.schedule());
            let schedule = Schedule::new(before.seed(), slice_ms, self.duration_ms);
            let schedule = schedule.expect("longer responses only make fewer pairs, and never none");
            self.trial = Trial::new(self.trial.design().clone(), schedule);
        }
        watched.iter().for_each(|request| self.trial.observe_before(request));
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_some()
    }
}

fn millis(time: Micros) -> f64 {
    time.0 as f64 / 1e3
}

/// The ranks of the last engines of each role. Cairn keeps the fleet's ratio of prefill to decode engines.
fn spare_ranks(options: &Options, spare: u32) -> Result<Vec<WorkerId>, InvalidRehearsal> {
    let most = options.engines - if options.prefill > 0 { 2 } else { 1 };
    if spare > most {
        return Err(InvalidRehearsal::Spare { spare, most });
    }
    let kept = options.resized(options.engines - spare);
    let first_decoder = options.prefill + (kept.engines - kept.prefill);
    let spare: [Range<u32>; 2] = [kept.prefill..options.prefill, first_decoder..options.engines];
    let engine_of_rank = (0..)
        .zip(options.fleet())
        .flat_map(|(engine, member)| std::iter::repeat_n(engine, member.ranks as usize));
    let is_spare = |engine: &u32| spare.iter().any(|engines| engines.contains(engine));
    let ranks = (0..).zip(engine_of_rank).filter(|(_, engine)| is_spare(engine));
    Ok(ranks.map(|(rank, _)| WorkerId(rank)).collect())
}

impl Simulation<'_> {
    /// Gives a request the side at which it has arrived. The pool's own policy is the rival's.
    pub(super) fn take_side(&mut self, request: &mut Request) {
        let Some(turns) = &mut self.turns else { return };
        let sent = self.results[request.client].sent.unwrap_or_default();
        if sent >= turns.start {
            turns.begin();
        }
        request.is_rival = turns.side_at(sent) == Some(Side::Rival) && turns.rival_differs;
        let is_cairn = turns.side_at(sent) == Some(Side::Cairn);
        if is_cairn {
            request.spare.clone_from(&turns.spare_ranks);
        }
        if is_cairn || (turns.trial.schedule().is_standby() && sent < turns.start) {
            request.policy = Some("kv");
            if !self.options.session_ids {
                request.affinity.clear();
            }
        }
    }

    /// Counts a request that has ended.
    pub(super) fn observe(&mut self, index: usize) {
        let Some(request) = self.measured(index, None) else {
            return;
        };
        let Some(turns) = &mut self.turns else { return };
        let (now, sent) = (self.world.now, self.results[index].sent.unwrap_or_default());
        match &mut turns.watched {
            Some(watched) if now.plus(WATCH) >= turns.start => watched.push(request),
            None if sent >= turns.start => turns.trial.observe(request),
            Some(_) | None => {}
        }
    }

    pub(super) fn check_floor(&mut self) {
        let now = self.world.now;
        if self.turns.as_ref().is_some_and(|turns| turns.side_at(now).is_some()) {
            let open = self.open_requests();
            let decoding = self.decoding();
            // The scenario's first change stops an engine, and its second one brings it back.
            let is_one_down = self.options.scenario == Scenario::Restart && self.changes.len() == 1;
            if let Some(turns) = &mut self.turns {
                turns
                    .trial
                    .observe_engines(turns.ms(now), self.options.engines - u32::from(is_one_down));
                turns.trial.observe_decoding(turns.ms(now), Some(decoding));
                turns.stop = turns.trial.check_floor(turns.ms(now), &open);
            }
        }
    }

    fn decoding(&self) -> Decoding {
        let decoders = self
            .world
            .engines
            .iter()
            .filter(|engine| engine.facts.role != Role::Prefill);
        let models = decoders.map(|engine| &engine.model);
        Decoding {
            tokens: models.clone().map(|model| model.counters().generation_tokens).sum(),
            running: models.map(|model| model.gauges().running as u64).sum(),
        }
    }

    fn trial_report(mut self) -> Report {
        let open = self.open_requests();
        let mut turns = self.turns.take().expect("a rehearsal has turns");
        if let Some(at) = self.changes.first().filter(|_| self.options.scenario == Scenario::Cold) {
            turns
                .trial
                .exclude(turns.ms(*at), turns.ms(*at), "all engines restarted");
        }
        let (now_ms, ending) = match turns.stop.take() {
            Some(stop) => (stop.at_ms, TrialState::Stopped(stop)),
            None if self.unfinished > 0 => (
                turns.ms(self.world.now),
                TrialState::Interrupted("the replay was ended".into()),
            ),
            None => (turns.duration_ms, TrialState::Complete),
        };
        turns.trial.report(now_ms, &ending, &open)
    }

    fn open_requests(&self) -> Vec<cairn_trial::Request> {
        let start = self.turns.as_ref().map(|turns| turns.start);
        let calls = self.world.open.iter().map(|id| &self.world.calls[*id]);
        let of_trial = calls.filter(|call| !call.is_copy && self.results[call.request.client].sent >= start);
        of_trial
            .filter_map(|call| self.measured(call.request.client, Some(call)))
            .collect()
    }

    /// What a router would have measured of a row's request. `open` is its call, unless it has ended.
    fn measured(&self, index: usize, open: Option<&Call>) -> Option<cairn_trial::Request> {
        let (turns, result, row) = (self.turns.as_ref()?, &self.results[index], &self.trace.rows[index]);
        let (sent, recorded, response) = (result.sent?, self.trace.recorded(row), result.response());
        let streamed = self.options.streamed && recorded.is_none_or(|recorded| recorded.stream);
        let first_token = open.and_then(|call| call.first_token);
        let output_tokens = match open {
            Some(call) if streamed => call.generated.into(),
            Some(_) => 0,
            None => self.options.output_tokens(row).into(),
        };
        let ttft_ms = response.map(|response| response.ttft_ms);
        let ttft_ms = ttft_ms.or(first_token.map(|first| millis(first.since(sent))));
        let decode_ms = response.map(|_| result.decode_ms());
        let decode_ms = decode_ms.or(first_token.map(|first| millis(self.world.now.since(first))));
        let tpot_ms = decode_ms.and_then(|ms| time_per_output_token(ms, output_tokens));
        Some(cairn_trial::Request {
            arrival_ms: turns.ms(sent),
            side: turns.side_at(sent).unwrap_or(Side::Rival),
            outcome: match (result.done, result.rejected) {
                (true, _) => Outcome::Done,
                (false, true) => Outcome::Failed,
                (false, false) => Outcome::Open,
            },
            streamed,
            ttft_ms: ttft_ms.filter(|_| streamed),
            tpot_ms: tpot_ms.filter(|_| streamed),
            end_to_end_ms: response.map_or(millis(self.world.now.since(sent)), |response| response.e2e_ms),
            prompt_tokens: row.input.into(),
            cached_tokens: response.map(|response| response.cached_tokens.into()),
            output_tokens,
            class: recorded.map(|recorded| recorded.class.to_string()),
            slo: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use cairn_fleet::engine_model::Timing;

    use super::*;

    fn spare(engines: u32, prefill: u32, ranks: u32, spare: u32) -> Result<Vec<u32>, InvalidRehearsal> {
        let options = Options {
            engines,
            prefill,
            timing: Some(Timing {
                ranks,
                ..Timing::llama_70b_8gpu()
            }),
            ..Options::default()
        };
        Ok(spare_ranks(&options, spare)?.iter().map(|rank| rank.0).collect())
    }

    #[test]
    fn spare_engines_are_whole_groups() {
        assert_eq!(spare(3, 0, 4, 1).unwrap(), [8, 9, 10, 11]);
        assert!(spare(3, 0, 4, 0).unwrap().is_empty());
        assert!(spare(3, 0, 4, 3).is_err());
    }

    #[test]
    fn spare_engines_leave_each_role_its_share() {
        assert_eq!(spare(12, 4, 1, 3).unwrap(), [3, 10, 11]);
        for engines in 2..12 {
            for prefill in 1..engines {
                assert!(spare(engines, prefill, 1, engines - 1).is_err());
                for count in 0..engines - 1 {
                    let ranks = spare(engines, prefill, 1, count).unwrap();
                    assert_eq!(ranks.len() as u32, count);
                    assert!(!ranks.contains(&0) && !ranks.contains(&prefill), "{ranks:?}");
                }
            }
        }
    }
}
