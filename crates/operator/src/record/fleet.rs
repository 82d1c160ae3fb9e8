//! Summarizes the routers' descriptions of the engines during a recording.

use std::collections::BTreeMap;

use cairn_replay::{Doubt, DoubtCode, Kinds, RecordedFleet, RecordedRouting};
use cairn_router::record::Engines;

use super::census::Census;
use super::costs::{self, Mean, TRIP};
use super::kinds::{Measured, kinds};

/// Speeds from fewer measured times are still close to a router's defaults.
const OBSERVATIONS_MIN: u32 = 16;
/// Number of timing observations from which speeds get full weight.
const OBSERVATIONS_ENOUGH: u32 = 256;
/// The share of requests during which a router's doubt must hold to be kept.
const DOUBT_SHARE_MIN: f64 = 0.25;
/// Costs don't describe an engine if the median relative error of the fitted times exceeds this share.
const ERROR_MAX: f64 = 0.15;

/// The requests that are missing from a recording.
pub struct Gaps {
    /// Requests that routers have counted but the trace lacks, as a number and as a share of all requests.
    pub dropped: u64,
    pub dropped_share: f64,
    pub unseen_share: f64,
    pub doubts: Vec<Doubt>,
}

/// Means over the requests of a recording. A router's own model follows only the last minute.
pub struct FleetSummary {
    pub census: Census,
    last: Engines,
    /// The costs of the median worker.
    learned: Mean,
    observations: u32,
    requests: usize,
    /// Requests that had ended at the latest roster.
    requests_at_roster: usize,
    /// Requests that ended while the timings were unfit.
    unfit_requests: usize,
    /// The requests for each number of workers, and for each doubt.
    by_workers: BTreeMap<u32, usize>,
    by_doubt: BTreeMap<Doubt, usize>,
    has_several_policies: bool,
    has_several_namespaces: bool,
}

impl FleetSummary {
    pub fn new(first: Engines) -> Self {
        Self {
            census: Census::default(),
            last: first,
            learned: Mean::default(),
            observations: 0,
            requests: 0,
            requests_at_roster: 0,
            unfit_requests: 0,
            by_workers: BTreeMap::new(),
            by_doubt: BTreeMap::new(),
            has_several_policies: false,
            has_several_namespaces: false,
        }
    }

    /// Adds a router's description. `requests` is the number of newly ended requests.
    pub fn add(&mut self, mut engines: Engines, requests: usize) {
        let trust = match engines.observations {
            ..OBSERVATIONS_MIN => 0.0,
            observations => f64::from(observations.min(OBSERVATIONS_ENOUGH).pow(2)),
        };
        self.learned
            .add(&costs::learned(&engines.speeds), requests as f64 * trust);
        self.observations = self.observations.max(engines.observations);
        self.requests += requests;
        if let Some(roster) = engines.roster.take() {
            let before = std::mem::replace(&mut self.requests_at_roster, self.requests);
            self.census.add_roster(roster, self.requests - before, trust);
        }
        self.unfit_requests += requests * usize::from(engines.is_timing_unfit);
        *self.by_workers.entry(engines.workers).or_default() += requests;
        let codes = serde_json::from_value::<Vec<DoubtCode>>(engines.doubt_codes.clone().into()).unwrap_or_default();
        for doubt in Doubt::list(&engines.doubts, &codes) {
            *self.by_doubt.entry(doubt).or_default() += requests;
        }
        self.has_several_policies |=
            engines.policy != self.last.policy || engines.passes_through != self.last.passes_through;
        self.has_several_namespaces |= engines.namespace != self.last.namespace;
        self.last = Engines {
            capacity_tokens: engines.capacity_tokens.or(self.last.capacity_tokens),
            ..engines
        };
    }

    /// The fleet file.
    pub fn describe(&self, routers: u32, gaps: Gaps) -> RecordedFleet {
        let (census, last) = (&self.census, &self.last);
        let engines = census.measure(gaps.dropped_share + gaps.unseen_share, last.passes_through);
        let shared_tokens = census.roster.as_ref().map_or(0, |roster| roster.shared_tokens);
        let kinds = Kinds(kinds(&engines, shared_tokens > 0));
        let (mut mean, mut trip) = (Mean::default(), Mean::default());
        for (engine, costs) in engines.iter().filter_map(|engine| Some((engine, engine.costs()?))) {
            mean.add(&costs, engine.presence);
            trip.add(&costs, engine.fit.map_or(0.0, |fit| fit.work[TRIP]));
        }
        let costs = mean.get().or(self.learned.get());
        let usual = self.by_workers.iter().max_by_key(|(_, requests)| **requests);
        let mut fleet = RecordedFleet {
            version: RecordedFleet::VERSION,
            model: last.model.clone(),
            policy: last.policy.clone(),
            passes_through: last.passes_through,
            has_targets: last.has_targets,
            engines: usual.map_or(last.workers, |(workers, _)| *workers),
            routers,
            timing: costs.as_ref().map(costs::timing),
            is_timing_unfit: self.unfit_requests as f64 > DOUBT_SHARE_MIN * self.requests as f64,
            request_overhead_s: trip.get().or(costs).map_or(0.0, |costs| costs[TRIP] + census.read_s()),
            capacity_tokens: last.capacity_tokens,
            slots: last.slots,
            dropped: gaps.dropped,
            unseen_share: gaps.unseen_share,
            doubts: Vec::new(),
            doubt_codes: Vec::new(),
            kinds: Vec::new(),
            engines_per_host: census.roster.as_ref().map_or(0, |roster| roster.engines_per_host),
            shared_tokens,
            routing: self.routing(),
        };
        if kinds.is_recorded() {
            fleet.engines = kinds.0.iter().map(|kind| kind.engines * kind.ranks).sum();
            (fleet.slots, fleet.kinds) = (kinds.usual_slots(), kinds.0);
        }
        let doubts = gaps.doubts.into_iter().chain(self.doubts(&fleet, &engines));
        (fleet.doubt_codes, fleet.doubts) = doubts.map(|doubt| (doubt.code, doubt.sentence)).unzip();
        fleet
    }

    fn routing(&self) -> Option<RecordedRouting> {
        let roster = self.census.roster.as_ref()?;
        Some(RecordedRouting {
            queue: roster.has_queue,
            target_ttft_ms: roster.targets_ms[0],
            target_tpot_ms: roster.targets_ms[1],
            target_share: roster.target_share,
            deadline_ms: roster.deadline_ms,
            disaggregation: roster.disaggregation,
            decoders_serve_whole: roster.decoders_serve_whole,
            slots_known: self.census.are_slots_named(),
        })
    }

    /// The summary's own doubts, and the routers' doubts that the kinds of engines don't settle.
    fn doubts(&self, fleet: &RecordedFleet, engines: &[Measured]) -> Vec<Doubt> {
        let mut lasting = engines.iter().filter(|engine| engine.presence >= DOUBT_SHARE_MIN);
        let is_fitted = !engines.is_empty() && lasting.all(|engine| engine.fit.is_some());
        let own = [
            (
                fleet.timing.is_none() && fleet.passes_through,
                DoubtCode::Timings,
                "The KV events didn't show which engines the other router chose, so there are no timings. Give replay --timing, for \
                 example from `cairn calibrate`.",
            ),
            (
                fleet.timing.is_none() && !fleet.passes_through,
                DoubtCode::Timings,
                "The routers saw too few responses to learn timings. Record for longer, or give replay --timing.",
            ),
            (
                fleet.timing.is_some()
                    && self.observations < OBSERVATIONS_ENOUGH
                    && !(fleet.passes_through && is_fitted),
                DoubtCode::Timings,
                "The timings were learned from few responses. Record for longer.",
            ),
            (
                engines
                    .iter()
                    .any(|engine| engine.fit.is_some_and(|fit| fit.error > ERROR_MAX)),
                DoubtCode::Timings,
                "The timings describe some engines badly, because their speed varied.",
            ),
            (
                fleet.timing.is_some(),
                DoubtCode::LoadTimes,
                "Unless the recording has measured them, the times to load or transfer KV blocks are those of a 70B model.",
            ),
            (
                fleet.capacity_tokens.is_none(),
                DoubtCode::CacheSize,
                "The engines don't report their cache size. Give replay --capacity-tokens.",
            ),
            (
                fleet.shared_tokens > 0 || fleet.kinds.iter().any(|kind| kind.cpu_tokens > 0),
                DoubtCode::TierSize,
                "A tier or store counts as large as the most that it has held. If it wasn't full, a plan may name too many engines. \
                 Give replay its size in --cpu-tokens or --shared-tokens.",
            ),
            (
                self.census.roster.as_ref().is_some_and(|roster| roster.adapters_differ),
                DoubtCode::Other,
                "Some engines lack adapters that others have, but every simulated engine has all.",
            ),
            (
                self.by_workers.len() > 1,
                DoubtCode::Other,
                "The number of engines varied. The usual number was saved.",
            ),
            (
                self.has_several_policies,
                DoubtCode::Other,
                "The routers used several policies. The last one was saved.",
            ),
            (
                self.has_several_namespaces,
                DoubtCode::Requests,
                "The routers compute different block keys, so the trace lacks prefixes that their requests share.",
            ),
        ];
        let is_open = |(doubt, requests): &(&Doubt, &usize)| {
            let is_settled = match doubt.code {
                DoubtCode::UnequalSpeeds | DoubtCode::UnequalCaches | DoubtCode::Roles | DoubtCode::Tier => {
                    !fleet.kinds.is_empty()
                }
                DoubtCode::Ranks => fleet.kinds.iter().any(|kind| kind.ranks > 1),
                code => code == DoubtCode::Timings && is_fitted,
            };
            !is_settled && **requests as f64 >= DOUBT_SHARE_MIN * self.requests as f64
        };
        let own = own.into_iter().filter(|(holds, ..)| *holds);
        let of_routers = self.by_doubt.iter().filter(is_open).map(|(doubt, _)| doubt.clone());
        own.map(|(_, code, sentence)| Doubt::new(code, sentence))
            .chain(of_routers)
            .collect()
    }
}
