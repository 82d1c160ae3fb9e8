//! Follows each engine through a recording: the routers' descriptions, and the served requests.

use std::collections::{BTreeMap, VecDeque};

use cairn_fleet::engine_model::ModelConfig;
use cairn_fleet::engine_model::constants::RANKS_MAX;
use cairn_replay::{EngineKind, EngineRole};
use cairn_router::record::{Fate, Place, Roster, Worker};

use super::costs::{self, Mean};
use super::fit::{COST_S_MAX, Limits, fit};
use super::kinds::Measured;
use super::timeline::Visit;
use super::trace::Request;

/// The latest visits that are kept of each engine, in 0.5 MiB.
const VISITS_MAX: usize = 8_192;
/// Number of requests that must find all slots taken before an engine's slot count is confirmed.
const SLOT_WAITS_MIN: usize = 5;
/// A tier that holds fewer tokens is as good as none.
const TIER_TOKENS_MIN: u64 = 4_096;
/// The share of requests that need a recorded course before an engine's costs are fitted.
const KNOWN_SHARE_MIN: f64 = 0.95;

/// The engines of a recording.
#[derive(Default)]
pub struct Census {
    engines: BTreeMap<u64, Engine>,
    /// The latest roster, without the workers, and with the largest sizes of tiers.
    pub roster: Option<Roster>,
    /// The weight of all rosters.
    weight: f64,
    /// Ended requests, and the subset whose work is unknown.
    requests: u64,
    unknown_requests: u64,
    /// The time that routers took to read the prompts of the others.
    read_s: f64,
}

#[derive(Default)]
struct Engine {
    /// The engine's first rank as last listed in a roster, with the largest size of a tier.
    worker: Option<Worker>,
    ranks: u32,
    /// The weight of the rosters that had the engine.
    weight: f64,
    learned: Mean,
    visits: VecDeque<Visit>,
}

impl Census {
    /// Adds a roster that stands for `requests` requests. The roster's speeds have the weight `trust` per request.
    pub fn add_roster(&mut self, mut roster: Roster, requests: usize, trust: f64) {
        // A roster without requests counts only if there are no others.
        let weight = requests as f64 + 1e-6;
        self.weight += weight;
        roster.workers.sort_by_key(|worker| worker.place);
        for ranks in std::mem::take(&mut roster.workers).chunk_by(|a, b| a.place.engine == b.place.engine) {
            let engine = self.engines.entry(ranks[0].place.engine).or_default();
            let held = ranks.iter().chain(&engine.worker).map(|worker| worker.cpu_tokens).max();
            engine.worker = Some(Worker {
                cpu_tokens: held.unwrap_or(0),
                assumed_slots: ranks.iter().map(|worker| worker.assumed_slots).max().flatten(),
                ..ranks[0]
            });
            engine.ranks = engine.ranks.max(ranks.len() as u32).min(RANKS_MAX);
            engine.weight += weight;
            engine.learned.add(&costs::learned(&ranks[0].speeds), weight * trust);
        }
        if let Some(before) = &self.roster {
            roster.shared_tokens = roster.shared_tokens.max(before.shared_tokens);
            roster.engines_per_host = roster.engines_per_host.max(before.engines_per_host);
        }
        roster.shared_tokens = as_tier(roster.shared_tokens);
        self.roster = Some(roster);
    }

    /// Adds a request that is written to the trace.
    pub fn add_request(&mut self, request: &Request) {
        if request.outcome.is_none() || request.course.is_some_and(|course| course.fate != Fate::Served) {
            return;
        }
        self.requests += 1;
        let Some(visits) = visits_of(request) else {
            self.unknown_requests += 1;
            return;
        };
        self.read_s += request.course.map_or(0.0, |course| course.read_us as f64 / 1e6);
        for (place, visit) in visits {
            let kept = &mut self.engines.entry(place.engine).or_default().visits;
            if kept.len() == VISITS_MAX {
                kept.pop_front();
            }
            let rank = place.rank.min(RANKS_MAX);
            kept.push_back(Visit { rank, ..visit });
        }
    }

    /// The mean time that a router takes to read a prompt.
    pub fn read_s(&self) -> f64 {
        (self.read_s / (self.requests - self.unknown_requests).max(1) as f64).min(COST_S_MAX)
    }

    /// Whether all engines have reported a slot count.
    pub fn are_slots_named(&self) -> bool {
        self.workers().all(|(_, worker)| worker.named_slots.is_some())
    }

    /// Measures each engine. The recording lacks the share `missing` of the requests.
    pub fn measure(&self, missing: f64, passes_through: bool) -> Vec<Measured> {
        let known = (1.0 - missing) * (1.0 - self.unknown_requests as f64 / self.requests.max(1) as f64);
        let is_complete = known >= KNOWN_SHARE_MIN;
        // Routers also assume slots where prompts wait for prefills or transfers, and pass that number on to other workers.
        let is_split = self.workers().any(|(_, worker)| !worker.decodes);
        let has_shown = |(engine, worker): (&Engine, &Worker)| {
            let slots = worker.assumed_slots.filter(|_| worker.decodes)?;
            (engine.slot_waits(slots) >= SLOT_WAITS_MIN || !(is_complete || is_split)).then_some(slots)
        };
        let shown: Vec<u32> = self.workers().filter_map(has_shown).collect();
        // Without agents, routers have read these limits of some engines only.
        let adapter_slots = self.workers().find_map(|(_, worker)| worker.adapter_slots);
        let capacity_tokens = self.workers().find_map(|(_, worker)| worker.capacity_tokens);
        let measure = |(engine, worker): (&Engine, &Worker)| {
            let assumed = worker
                .assumed_slots
                .filter(|slots| worker.decodes && shown.contains(slots));
            let kind = EngineKind {
                engines: 1,
                role: match (worker.prefills, worker.decodes) {
                    (true, true) => EngineRole::Both,
                    (true, false) => EngineRole::Prefill,
                    (false, _) => EngineRole::Decode,
                },
                ranks: engine.ranks,
                timing: None,
                capacity_tokens: worker.capacity_tokens.or(capacity_tokens),
                slots: worker.named_slots.or(assumed),
                cpu_tokens: as_tier(worker.cpu_tokens),
                adapter_slots: worker.adapter_slots.or(adapter_slots),
                step_tokens: worker.step_tokens,
            };
            let limits = Limits {
                slots: kind.slots,
                step_tokens: kind.step_tokens.unwrap_or(ModelConfig::default().max_batched_tokens),
            };
            let mut visits = Vec::from_iter(engine.visits.iter().copied().filter(|_| is_complete));
            visits.sort_by(|a, b| a.sent.total_cmp(&b.sent));
            let learned = engine.learned.get();
            // Routers learn nothing from passed-through requests, so the fit then begins with the routers' defaults.
            let start = learned.or(passes_through.then(|| costs::learned(&worker.speeds)));
            Measured {
                kind,
                presence: engine.weight / self.weight,
                learned,
                fit: start.and_then(|start| fit(&visits, start, limits)),
            }
        };
        self.workers().map(measure).collect()
    }

    fn workers(&self) -> impl Iterator<Item = (&Engine, &Worker)> {
        self.engines
            .values()
            .filter_map(|engine| Some((engine, engine.worker.as_ref()?)))
    }
}

impl Engine {
    /// The number of requests that found `slots` other requests running on the same rank.
    fn slot_waits(&self, slots: u32) -> usize {
        let changes = self.visits.iter().flat_map(|visit| {
            let (begins, sequences) = (visit.first.unwrap_or(visit.sent), visit.sequences as i64);
            [(visit.sent, 0), (begins, sequences), (visit.end, -sequences)].map(|(at, change)| (visit.rank, at, change))
        });
        let mut changes: Vec<(u32, f64, i64)> = changes.collect();
        changes.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        let mut running = 0;
        let finds_full = |(_, _, change): &(u32, f64, i64)| {
            running += change;
            *change == 0 && running >= i64::from(slots)
        };
        changes.into_iter().filter(finds_full).count()
    }
}

fn as_tier(tokens: u64) -> u64 {
    if tokens < TIER_TOKENS_MIN { 0 } else { tokens }
}

/// The visits of a request that was served; `None` if the work is unknown.
fn visits_of(request: &Request) -> Option<Vec<(Place, Visit)>> {
    let (course, cached, output) = (request.course?, request.cached_tokens()?, request.output_tokens()?);
    let (attempt, arrival) = (course.attempt?, &request.arrival);
    let at = |after_us: u64| request.at_us.saturating_add(after_us) as f64 / 1e6;
    let prompts = || arrival.prompts.iter().map(|prompt| prompt.tokens as f32);
    let (all, choices) = (prompts().sum::<f32>().max(1.0), arrival.choices.max(1) as f32);
    let cached_share = (cached as f32 / all).min(1.0);
    let whole = Visit {
        sent: at(attempt.sent_us),
        first: course.first_token_us.map(at),
        end: at(course.end_us),
        tokens: all * (1.0 - cached_share),
        pairs: prompts().map(|tokens| tokens * tokens / 2.0).sum::<f32>() * (1.0 - cached_share.powi(2)),
        loaded: (attempt.loaded_tokens as f32).min(cached as f32),
        sequences: choices * prompts().len() as f32,
        context: choices * prompts().map(|tokens| tokens + output as f32 / 2.0).sum::<f32>(),
        output: u32::try_from(output).ok()?,
        ..Visit::default()
    };
    let Some(decode) = attempt.decode else {
        return Some(vec![(attempt.prefill, whole)]);
    };
    let prefilled = at(course.prefilled_us?);
    let prompt = Visit {
        first: Some(prefilled),
        end: prefilled,
        output: 1,
        ..whole
    };
    let response = Visit {
        sent: prefilled,
        tokens: 0.0,
        pairs: 0.0,
        loaded: 0.0,
        transferred: Some(attempt.transferred_tokens as f32),
        ..whole
    };
    Some(vec![(attempt.prefill, prompt), (decode, response)])
}

#[cfg(test)]
mod tests {
    use cairn_routing::DEFAULT_SPEEDS;

    use super::*;

    /// A router assumes two slots. Each second, the engine gets one more request, which runs until `overlap` later
    /// requests have arrived.
    fn engine(decodes: bool, overlap: f64) -> Engine {
        let visit = |second: u32| Visit {
            sent: second.into(),
            first: Some(f64::from(second) + 0.2),
            end: f64::from(second) + overlap + 0.1,
            sequences: 1.0,
            ..Visit::default()
        };
        let worker = Worker {
            place: Place { engine: 0, rank: 0 },
            prefills: !decodes,
            decodes,
            speeds: DEFAULT_SPEEDS,
            capacity_tokens: None,
            cpu_tokens: 0,
            named_slots: None,
            assumed_slots: Some(2),
            adapter_slots: None,
            step_tokens: None,
        };
        Engine {
            worker: Some(worker),
            visits: (0..20).map(visit).collect(),
            ..Engine::default()
        }
    }

    #[test]
    fn slots_count_only_if_responses_have_filled_them() {
        for (overlap, expected) in [(1.0, None), (2.0, Some(2))] {
            let census = Census {
                engines: [(0, engine(false, 2.0)), (1, engine(true, overlap))].into(),
                ..Census::default()
            };
            let slots = census.measure(0.0, false).into_iter().map(|engine| engine.kind.slots);
            assert_eq!(Vec::from_iter(slots), [None, expected]);
        }
    }
}
