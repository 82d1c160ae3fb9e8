//! Replays the recorded fleet, and compares the result with the recorded outcomes.

mod figures;
mod times;

use std::ops::Range;

use cairn_page::{grouped, milliseconds, percent};
use cairn_replay::trace::{RecordedOutcome, Row, Trace};
use cairn_replay::{EngineKind, Kinds, Options};
use cairn_routing::PolicyConfig;
use serde::Serialize;
use serde_json::{Value, json};

use self::figures::Figures;
use self::times::{Direction, LATENCY_FACTOR_MAX, Percentile, SPEED_FACTOR_MAX};
use super::args::ReplayArgs;
use super::document::Part;
use super::fleet::{Fleet, USUAL_POLICY};
use super::simulator::Simulator;

/// Largest difference between replayed and live shares at which a replay explains the past.
const DIFFERENCE_MAX: f64 = 0.05;
/// Maximum number of requests that the check replays, which takes about half a minute.
const ROWS_MAX: usize = 50_000;
/// The most differences that a failure names. The table has all.
const DIFFERENCES_NAMED: usize = 3;

const MORE_CACHED: &str = "Your engines found more in their caches than the simulated ones. They may have a tier or store that the routers don't see. \
    Record with agents, or set --cpu-tokens or --shared-tokens.";
const LESS_CACHED: &str = "Your engines found less in their caches than the simulated ones. They may have restarted, cache no prefixes, or keep fewer tokens \
    than they report. Record again, or set --capacity-tokens.";
const UNSERVED: &str =
    "Requests failed or were refused that the simulated fleet serves. Record again while all engines work.";
const FASTER: &str = "Your engines were faster than the simulated ones. Their number or their speed may have changed. \
    Record a steady fleet for longer, or set --timing or --max-num-seqs.";
const SLOWER: &str = "Your engines were slower than the simulated ones. They may have had other clients, pauses, or limits that the routers don't see. \
    Record all routers of a steady fleet, or set --timing or --max-num-seqs.";

/// The live results and the replayed results.
#[derive(Serialize)]
pub struct Past {
    live: Figures,
    replayed: Figures,
    /// Whether the replayed engines come from the options, because the recorded engines didn't explain the past.
    uses_options: bool,
    /// The policy that stands in for another router, if the recorded requests were passed through.
    stand_in_policy: Option<String>,
    /// The latencies that the replay doesn't explain.
    #[serde(skip)]
    wrong_times: Vec<(Percentile, Direction)>,
}

/// A figure that is too far off, with the live and the replayed value.
struct Difference {
    name: &'static str,
    title: &'static str,
    values: [f64; 2],
    show: fn(f64) -> String,
}

/// The inputs that all replays of a check share.
struct Check<'a> {
    simulator: &'a Simulator<'a>,
    trace: Trace,
    policy: PolicyConfig,
    stand_in_policy: Option<String>,
    targets_ms: [Option<f64>; 2],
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
        let present = args.present_policy(fleet)?.filter(|_| recording.fleet.passes_through);
        let (label, policy) = present.map_or_else(
            || (USUAL_POLICY.into(), recording.fleet.policy.clone()),
            |present| (present.label, present.config),
        );
        let check = Check {
            simulator,
            trace: simulator.trace.part(rows).faster(1.0 / args.speed),
            policy,
            stand_in_policy: recording.fleet.passes_through.then_some(label),
            targets_ms: targets.map(|time| time.map(|time| time.as_seconds() * 1e3)),
        };
        // Options can ask about other engines, or supply what the recording has missed. Only the second kind explains the past.
        let mut described = as_recorded(args.described_engines(fleet.options()));
        let counts = fleet.regrouped(described.ranks()).and_then(Result::ok);
        (described.engines, described.prefill) = counts.unwrap_or((described.engines, described.prefill));
        let described = Some(described).filter(|it| *it != plain && it.validate().is_ok());
        if let Some(described) = described.as_ref().filter(|_| plain.timing.is_none()) {
            // The recording has no costs, so only the options' costs can be checked.
            return check.of(described, true).map(Some);
        }
        let past = check.of(&plain, false)?;
        let Some(described) = described.filter(|_| !past.has_passed()) else {
            return Ok(Some(past));
        };
        Ok(Some(
            Some(check.of(&described, true)?)
                .filter(Self::has_passed)
                .unwrap_or(past),
        ))
    }

    pub fn has_passed(&self) -> bool {
        self.differences().next().is_none()
    }

    /// Whether TTFTs were compared, and all figures are right. End-to-end times alone can hide wrong costs of prefills.
    pub fn confirms_times(&self) -> bool {
        self.live.times.has_ttft() && self.has_passed()
    }

    fn differences(&self) -> impl Iterator<Item = Difference> {
        let (live, replayed) = (&self.live, &self.replayed);
        let shares = [
            ("in_time", "SLO attainment", live.in_time, replayed.in_time),
            ("cached", "Cached prompt tokens", live.cached, replayed.cached),
        ];
        let shares = shares.into_iter().filter_map(|(name, title, live, replayed)| {
            let values = [live?, replayed?];
            let show = percent;
            ((live? - replayed?).abs() > DIFFERENCE_MAX).then_some(Difference {
                name,
                title,
                values,
                show,
            })
        });
        shares.chain(self.wrong_times.iter().filter_map(|(it, _)| {
            Some(Difference {
                name: it.name,
                title: it.title,
                values: [live.times.ms(*it)?, replayed.times.ms(*it)?],
                show: milliseconds,
            })
        }))
    }

    /// The differences, as sentences; `None` if the check has passed.
    pub fn failure(&self) -> Option<String> {
        let words = self.differences().take(DIFFERENCES_NAMED).map(|difference| {
            let [live, replayed] = difference.values.map(difference.show);
            format!(" {}: {replayed} instead of {live}.", difference.title)
        });
        let words: String = words.collect();
        (!words.is_empty()).then(|| format!("A replay of your recorded fleet differs from what happened.{words}"))
    }

    /// The likely causes of the differences, and what couldn't be compared.
    pub fn doubts(&self, has_targets: bool) -> Vec<String> {
        let stand_in = self.stand_in_policy.as_ref().map(|policy| match self.has_passed() {
            true => format!("Another router chose the engines, and the recording doesn't show how. The policy {policy} stands in for it, and explains what happened."),
            false => format!("Another router chose the engines, and the policy {policy} doesn't explain what happened. Name a closer one in --present-policy."),
        });
        let gaps = [
            (
                has_targets && self.live.in_time.is_none(),
                "The SLO attainment wasn't checked against what happened, because the routers saw no first tokens. Give both --slo-ttft and --slo-tpot.",
            ),
            (
                !self.live.times.has_ttft(),
                "TTFT and TPOT weren't checked against what happened, because the recording has too few streamed responses.",
            ),
            (
                self.live.cached.is_none(),
                "The cached share wasn't checked against what happened, because neither engines nor agents have reported it.",
            ),
            (
                self.uses_options && self.has_passed(),
                "The engines that your options describe explain what happened, and the recorded ones don't.",
            ),
        ];
        let all = self.causes().into_iter().chain(gaps);
        let all = all.filter(|(holds, _)| *holds).map(|(_, doubt)| doubt.to_owned());
        stand_in.into_iter().chain(all).collect()
    }

    /// Each possible cause of a difference, and whether the cause is likely.
    fn causes(&self) -> [(bool, &'static str); 5] {
        let excess = |name| {
            let difference = self.differences().find(|one| one.name == name);
            difference.map(|one| one.values[0] - one.values[1])
        };
        let (cached, in_time) = (excess("cached"), excess("in_time"));
        let unserved = self.live.unserved.zip(self.replayed.unserved);
        let is_unserved =
            in_time.is_some() && unserved.is_some_and(|(live, replayed)| live - replayed > DIFFERENCE_MAX / 2.0);
        let by_share = in_time.map(|more| {
            if more > 0.0 {
                Direction::LiveIsFaster
            } else {
                Direction::LiveIsSlower
            }
        });
        // Other hits and failed requests change the times too.
        let direction = by_share.or(self.wrong_times.first().map(|(_, direction)| *direction));
        let direction = direction.filter(|_| cached.is_none() && !is_unserved);
        [
            (cached > Some(0.0), MORE_CACHED),
            (cached.is_some_and(|more| more < 0.0), LESS_CACHED),
            (is_unserved, UNSERVED),
            (direction == Some(Direction::LiveIsFaster), FASTER),
            (direction == Some(Direction::LiveIsSlower), SLOWER),
        ]
    }

    pub fn parts(&self) -> [Part; 3] {
        let mut rows = vec![["", "What happened", "Replay"].map(str::to_owned).to_vec()];
        for ((name, live), (_, replayed)) in self.live.cells().zip(self.replayed.cells()) {
            rows.extend(live.map(|live| vec![name.to_owned(), live, replayed.unwrap_or_else(|| "-".into())]));
        }
        let result = if self.has_passed() { "matches" } else { "doesn't match" };
        [
            Part::Heading(format!("The replay of your recorded fleet {result} what happened")),
            Part::Table(rows),
            Part::Text(format!(
                "The table compares {} requests. SLO attainment and cached tokens must be within {:.0} points. \
                 Beyond chance, each latency must be within a factor of {LATENCY_FACTOR_MAX}, or follow from one of {SPEED_FACTOR_MAX} in the engines' speed.",
                grouped(self.live.requests as u64),
                DIFFERENCE_MAX * 100.0
            )),
        ]
    }

    pub fn json(&self) -> Value {
        let mut value = json!(self);
        value["passed"] = json!(self.has_passed());
        value["differences"] = self.differences().map(|difference| difference.name).collect();
        value
    }
}

impl Check<'_> {
    /// Compares a fleet with the past. Only a latency that is far off takes a further replay, with faster or slower engines.
    fn of(&self, options: &Options, uses_options: bool) -> anyhow::Result<Past> {
        let (live, replayed) = (Figures::recorded(&self.trace, self.targets_ms), self.replay(options)?);
        let difference = |it| Some((it, live.times.difference(&replayed.times, it, LATENCY_FACTOR_MAX)?));
        let mut wrong_times: Vec<_> = Percentile::ALL.into_iter().filter_map(difference).collect();
        for (direction, speed) in [
            (Direction::LiveIsFaster, SPEED_FACTOR_MAX),
            (Direction::LiveIsSlower, SPEED_FACTOR_MAX.recip()),
        ] {
            if wrong_times.iter().any(|wrong| wrong.1 == direction) {
                let limit = self.replay(&faster(options, speed))?.times;
                let is_beyond = |it| live.times.difference(&limit, it, 1.0) == Some(direction);
                wrong_times.retain(|wrong| wrong.1 != direction || is_beyond(wrong.0));
            }
        }
        Ok(Past {
            live,
            replayed,
            uses_options,
            stand_in_policy: self.stand_in_policy.clone(),
            wrong_times,
        })
    }

    fn replay(&self, options: &Options) -> anyhow::Result<Figures> {
        let run = self
            .simulator
            .one_of(&self.trace, "the recorded fleet", &self.policy, options)?;
        Ok(Figures::of(&self.trace, run.requests.into_iter(), self.targets_ms))
    }
}

/// The same fleet with engines that are `speed` times as fast.
fn faster(options: &Options, speed: f64) -> Options {
    let kind = |kind: &EngineKind| EngineKind {
        timing: kind.shaped_timing().map(|timing| timing.faster(speed)),
        ..*kind
    };
    Options {
        timing: Some(options.default_timing().faster(speed)),
        kinds: Kinds(options.kinds.0.iter().map(kind).collect()),
        ..options.clone()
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
