//! Replays the recorded fleet, and compares the result with what happened to its requests.

use std::ops::Range;

use cairn_fleet::engine_model::Micros;
use cairn_page::{grouped, milliseconds, percent};
use cairn_replay::trace::{RecordedOutcome, Row, Trace};
use cairn_replay::{Latency, Options, Response, time_per_output_token};
use cairn_routing::PolicyConfig;
use serde::Serialize;
use serde_json::{Value, json};

use super::args::ReplayArgs;
use super::document::Part;
use super::fleet::Fleet;
use super::simulator::Simulator;

/// A replay explains the past if its shares are off by at most this much.
const DIFFERENCE_MAX: f64 = 0.05;
/// Cached shares are compared if this share of the served requests has a number. Some engines report only hits.
const CACHED_KNOWN_MIN: f64 = 0.9;
/// Of a longer recording, the check replays only so many requests. That takes about half a minute.
const ROWS_MAX: usize = 50_000;

/// What happened, and what the replay makes of it.
#[derive(Serialize)]
pub struct Past {
    live: Figures,
    replayed: Figures,
    /// Whether the replayed engines are those of the options, because the recorded ones didn't explain the past.
    uses_options: bool,
}

/// Both sides count the same requests. A figure is `None` if the recording doesn't show it.
#[derive(Serialize)]
struct Figures {
    requests: usize,
    /// Shares of the requests that can be judged.
    in_time: Option<f64>,
    late_first_token: Option<f64>,
    slow_response: Option<f64>,
    unserved: Option<f64>,
    /// Share of the prompt tokens.
    cached: Option<f64>,
    ttft_ms: Option<Latency>,
    tpot_ms: Option<Latency>,
    e2e_ms: Option<Latency>,
}

#[derive(Clone, Copy, PartialEq)]
enum Judgement {
    InTime,
    LateFirstToken,
    SlowResponse,
    Unserved,
}

impl Past {
    /// `None` unless the trace is a recording with outcomes. `given` has the targets by which requests are judged.
    pub fn check(
        simulator: &Simulator,
        args: &ReplayArgs,
        fleet: &Fleet,
        given: &Options,
    ) -> anyhow::Result<Option<Self>> {
        let Some((recorded, recording)) = fleet.as_recorded().zip(fleet.of_trace.as_ref()) else {
            return Ok(None);
        };
        let Some(rows) = busiest_rows(simulator.trace) else {
            return Ok(None);
        };
        let trace = &simulator.trace.part(rows).faster(1.0 / args.speed);
        let as_recorded = |options: Options| Options {
            block_size: given.block_size,
            keeps_requests: true,
            ..recorded.with_settings(options)
        };
        let plain = as_recorded(recorded.options());
        let targets = match given.slo_ttft.or(given.slo_tpot) {
            Some(_) => [given.slo_ttft, given.slo_tpot],
            None => [plain.target, plain.target_tpot],
        };
        let replay = |options: &Options, uses_options| {
            Self::replay(
                simulator,
                trace,
                (&recording.fleet.policy, options),
                targets,
                uses_options,
            )
        };
        let past = replay(&plain, false)?;
        // Options can ask about other engines, or supply what the recording has missed. Only the second kind explains the past.
        let mut described = as_recorded(args.described_engines(fleet.options()));
        let counts = fleet.regrouped(described.ranks()).and_then(Result::ok);
        (described.engines, described.prefill) = counts.unwrap_or((described.engines, described.prefill));
        if past.has_passed() || described == plain || described.validate().is_err() {
            return Ok(Some(past));
        }
        Ok(Some(
            Some(replay(&described, true)?).filter(Self::has_passed).unwrap_or(past),
        ))
    }

    fn replay(
        simulator: &Simulator,
        trace: &Trace,
        (policy, options): (&PolicyConfig, &Options),
        targets: [Option<Micros>; 2],
        uses_options: bool,
    ) -> anyhow::Result<Self> {
        let run = simulator.one_of(trace, "the recorded fleet", policy, options)?;
        let live = trace.rows.iter().map(|row| {
            let seen = trace
                .recorded(row)
                .filter(|seen| seen.outcome == RecordedOutcome::Served)?;
            Some(Response {
                ttft_ms: seen.ttft_ms.or(seen.e2e_ms)?.into(),
                e2e_ms: seen.e2e_ms?.into(),
                cached_tokens: seen.cached_tokens.unwrap_or(0),
            })
        });
        let targets_ms = targets.map(|time| time.map(|time| time.as_seconds() * 1e3));
        Ok(Self {
            live: Figures::of(trace, live, targets_ms),
            replayed: Figures::of(trace, run.requests.into_iter(), targets_ms),
            uses_options,
        })
    }

    pub fn has_passed(&self) -> bool {
        self.differences().next().is_none()
    }

    /// Whether the share in time was compared, and is right.
    pub fn confirms_times(&self) -> bool {
        self.live.in_time.is_some() && self.has_passed()
    }

    /// The name, the live and the replayed value of each share that is too far off.
    fn differences(&self) -> impl Iterator<Item = (&'static str, f64, f64)> {
        let (live, replayed) = (&self.live, &self.replayed);
        let shares = [
            ("in_time", live.in_time, replayed.in_time),
            ("cached", live.cached, replayed.cached),
        ];
        let known = shares
            .into_iter()
            .filter_map(|(name, live, replayed)| Some((name, live?, replayed?)));
        known.filter(|(_, live, replayed)| (live - replayed).abs() > DIFFERENCE_MAX)
    }

    /// What differs, as a sentence; `None` if the check has passed.
    pub fn failure(&self) -> Option<String> {
        let words = self.differences().map(|(name, live, replayed)| {
            let what = if name == "cached" {
                "of the prompt tokens cached"
            } else {
                "of the requests in time"
            };
            format!("{} {what} instead of {}", percent(replayed), percent(live))
        });
        let words = words.collect::<Vec<_>>().join(", and ");
        (!words.is_empty()).then(|| format!("A replay of your recorded fleet has {words}."))
    }

    /// The likely causes of the differences, and what couldn't be compared.
    pub fn doubts(&self, has_targets: bool) -> Vec<&'static str> {
        let (live, replayed) = (&self.live, &self.replayed);
        let difference = |name| {
            self.differences()
                .find(|one| one.0 == name)
                .map(|(_, live, replayed)| live - replayed)
        };
        let unserved = live
            .unserved
            .zip(replayed.unserved)
            .map_or(0.0, |(live, replayed)| live - replayed);
        // Other hits and failed requests change the times too.
        let is_unserved = unserved > DIFFERENCE_MAX / 2.0;
        let (cached, in_time) = (difference("cached"), difference("in_time"));
        let times = in_time.filter(|_| cached.is_none() && !is_unserved);
        let doubts = [
            (
                cached > Some(0.0),
                "Your engines found more in their caches than the simulated ones. They may have a tier or store that the routers don't see. \
                 Record with agents, or set --cpu-tokens or --shared-tokens.",
            ),
            (
                cached.is_some_and(|more| more < 0.0),
                "Your engines found less in their caches than the simulated ones. They may have restarted, cache no prefixes, or keep fewer tokens \
                 than they report. Record again, or set --capacity-tokens.",
            ),
            (
                in_time.is_some() && is_unserved,
                "Requests failed or were refused that the simulated fleet serves. Record again while all engines work.",
            ),
            (
                times > Some(0.0),
                "Your engines were faster than the simulated ones. Their number or their speed may have changed. \
                 Record a steady fleet for longer, or set --timing or --max-num-seqs.",
            ),
            (
                times.is_some_and(|more| more < 0.0),
                "Your engines were slower than the simulated ones. They may have had other clients, pauses, or limits that the routers don't see. \
                 Record all routers of a steady fleet, or set --timing or --max-num-seqs.",
            ),
            (
                has_targets && live.in_time.is_none(),
                "The share in time wasn't checked against what happened, because the routers saw no first tokens. Give both --slo-ttft and --slo-tpot.",
            ),
            (
                live.cached.is_none(),
                "The cached share wasn't checked against what happened, because neither engines nor agents have reported it.",
            ),
            (
                self.uses_options,
                "The engines that your options describe explain what happened, and the recorded ones don't.",
            ),
        ];
        doubts
            .into_iter()
            .filter_map(|(holds, doubt)| holds.then_some(doubt))
            .collect()
    }

    pub fn parts(&self) -> [Part; 3] {
        let [live, replayed] = [&self.live, &self.replayed].map(Figures::cells);
        let mut rows = vec![["", "What happened", "Replay"].map(str::to_owned).to_vec()];
        for ((name, live), (_, replayed)) in live.into_iter().zip(replayed) {
            rows.extend(live.map(|live| vec![name.to_owned(), live, replayed.unwrap_or_else(|| "-".into())]));
        }
        let result = if self.has_passed() { "matches" } else { "doesn't match" };
        [
            Part::Heading(format!("The replay of your recorded fleet {result} what happened")),
            Part::Table(rows),
            Part::Text(format!(
                "The table compares {} requests. A number of engines is firm only if the shares in time and cached are within 5 points.",
                grouped(self.live.requests as u64)
            )),
        ]
    }

    pub fn json(&self) -> Value {
        let mut value = json!(self);
        value["passed"] = json!(self.has_passed());
        value["differences"] = self.differences().map(|(name, ..)| name).collect();
        value
    }
}

/// The rows to check; `None` if no row has an outcome.
fn busiest_rows(trace: &Trace) -> Option<Range<usize>> {
    let (rows, count) = (&trace.rows, trace.rows.len().min(ROWS_MAX));
    let has_ended = |row: &Row| {
        trace
            .recorded(row)
            .is_some_and(|seen| seen.outcome != RecordedOutcome::Unknown)
    };
    let starts = (0..=rows.len() - count).filter(|start| count == rows.len() || has_ended(&rows[*start]));
    let first = starts.min_by_key(|start| rows[start + count - 1].at.since(rows[*start].at))?;
    Some(first..first + count).filter(|part| rows[part.clone()].iter().any(has_ended))
}

impl Figures {
    /// `responses` has one entry for each row. The recording decides which rows count, and which of their times.
    fn of(trace: &Trace, responses: impl Iterator<Item = Option<Response>>, targets_ms: [Option<f64>; 2]) -> Self {
        let (mut judgements, mut times) = (Vec::new(), [const { Vec::new() }; 3]);
        let (mut requests, mut served, mut counted, mut prompt, mut cached) = (0, 0usize, 0usize, 0u64, 0u64);
        for (row, response) in trace.rows.iter().zip(responses) {
            let Some(seen) = trace.recorded(row) else { continue };
            // A client that gives up after the target mustn't make the share look better.
            let is_known = match seen.outcome {
                RecordedOutcome::Served | RecordedOutcome::Refused | RecordedOutcome::Failed => true,
                RecordedOutcome::Left => targets_ms[0].is_some_and(|target| seen.e2e_ms.map(f64::from) > Some(target)),
                RecordedOutcome::Unknown => false,
            };
            if !is_known {
                continue;
            }
            let is_served = seen.outcome == RecordedOutcome::Served;
            let shows_first = seen.ttft_ms.is_some() || row.output == 1 || (seen.stream && !is_served);
            requests += 1;
            served += usize::from(is_served);
            counted += usize::from(seen.cached_tokens.is_some());
            judgements.extend(judge(response, row.output, shows_first, targets_ms));
            let Some(response) = response else { continue };
            if seen.cached_tokens.is_some() {
                prompt += u64::from(row.input);
                cached += u64::from(response.cached_tokens.min(row.input));
            }
            let tpot_ms = time_per_output_token(response.e2e_ms - response.ttft_ms, row.output.into());
            times[0].extend(shows_first.then_some(response.ttft_ms));
            times[1].extend(tpot_ms.filter(|_| shows_first));
            times[2].push(response.e2e_ms);
        }
        let share = |kind: Judgement| {
            let count = judgements.iter().filter(|judgement| **judgement == kind).count();
            (!judgements.is_empty()).then(|| count as f64 / judgements.len() as f64)
        };
        let [ttft_ms, tpot_ms, e2e_ms] = times.map(Latency::of_any);
        let knows_cached = counted > 0 && counted as f64 >= CACHED_KNOWN_MIN * served as f64;
        Self {
            requests,
            in_time: share(Judgement::InTime),
            late_first_token: share(Judgement::LateFirstToken),
            slow_response: share(Judgement::SlowResponse),
            unserved: share(Judgement::Unserved),
            cached: knows_cached.then(|| cached as f64 / prompt.max(1) as f64),
            ttft_ms,
            tpot_ms,
            e2e_ms,
        }
    }

    fn cells(&self) -> [(&'static str, Option<String>); 9] {
        let time = |latency: Option<Latency>, of: fn(Latency) -> f64| latency.map(of).map(milliseconds);
        [
            ("In time", self.in_time.map(percent)),
            ("Late first token", self.late_first_token.map(percent)),
            ("Slow response", self.slow_response.map(percent)),
            ("Not served", self.unserved.map(percent)),
            ("Cached prompt tokens", self.cached.map(percent)),
            ("Half start within", time(self.ttft_ms, |ms| ms.p50)),
            ("90 % start within", time(self.ttft_ms, |ms| ms.p90)),
            ("Median time per later token", time(self.tpot_ms, |ms| ms.p50)),
            ("90 % end within", time(self.e2e_ms, |ms| ms.p90)),
        ]
    }
}

/// Judges as routers do: without a first token, the whole response has the time of both targets. `None` if that isn't possible.
fn judge(
    response: Option<Response>,
    output: u32,
    shows_first: bool,
    [first, each]: [Option<f64>; 2],
) -> Option<Judgement> {
    let later = each.map(|ms| ms * f64::from(output - 1));
    let whole = if shows_first {
        first.or(later).map(|_| f64::INFINITY)?
    } else {
        first? + later?
    };
    Some(match response {
        None => Judgement::Unserved,
        Some(it) if shows_first && first.is_some_and(|ms| it.ttft_ms > ms) => Judgement::LateFirstToken,
        Some(it) if shows_first && output > 1 && later.is_some_and(|ms| it.e2e_ms - it.ttft_ms > ms) => {
            Judgement::SlowResponse
        }
        Some(it) if it.e2e_ms > whole => Judgement::SlowResponse,
        Some(_) => Judgement::InTime,
    })
}
