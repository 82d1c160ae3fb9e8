//! Sums up what the routers said about their engines during a recording.

use std::collections::BTreeMap;

use cairn_fleet::engine_model::Timing;
use cairn_replay::RecordedFleet;
use cairn_router::record::Engines;

/// Speeds from fewer measured times are still close to a router's defaults.
const OBSERVATIONS_MIN: u32 = 16;
/// Speeds from so many measured times count fully.
const OBSERVATIONS_ENOUGH: u32 = 256;
/// A router's doubt is kept if it held for this share of the requests.
const DOUBT_SHARE_MIN: f64 = 0.25;

/// Means over the requests of a recording. A router's own model follows only the last minute.
pub struct FleetSummary {
    last: Engines,
    /// Weighted sums of the costs of a step, in the order of [`Timing`].
    costs: [f64; 5],
    /// The same for the time outside of steps.
    overhead_s: f64,
    weight: f64,
    observations: u32,
    requests: usize,
    /// Those that ended while the timings were unfit.
    unfit_requests: usize,
    /// The requests for each number of workers, and for each doubt.
    by_workers: BTreeMap<u32, usize>,
    by_doubt: BTreeMap<String, usize>,
    has_several_policies: bool,
    has_several_namespaces: bool,
}

impl FleetSummary {
    pub fn new(first: Engines) -> Self {
        Self {
            last: first,
            costs: [0.0; 5],
            overhead_s: 0.0,
            weight: 0.0,
            observations: 0,
            requests: 0,
            unfit_requests: 0,
            by_workers: BTreeMap::new(),
            by_doubt: BTreeMap::new(),
            has_several_policies: false,
            has_several_namespaces: false,
        }
    }

    /// Adds a router's knowledge after so many more `requests` have ended.
    pub fn add(&mut self, engines: Engines, requests: usize) {
        if engines.observations >= OBSERVATIONS_MIN {
            let weight = requests as f64 * f64::from(engines.observations.min(OBSERVATIONS_ENOUGH).pow(2));
            let speeds = engines.speeds;
            let token_s = f64::from(speeds.prefill_ns_per_token) / 1e9;
            let costs = [
                f64::from(speeds.step_us) / 1e6,
                token_s,
                token_s / f64::from(speeds.attention_tokens.max(1)),
                f64::from(speeds.sequence_ns) / 1e9,
                f64::from(speeds.context_ps) / 1e12,
            ];
            self.costs = std::array::from_fn(|at| self.costs[at] + weight * costs[at]);
            self.overhead_s += weight * f64::from(speeds.prefill_start_us.saturating_sub(speeds.step_us)) / 1e6;
            self.weight += weight;
        }
        self.observations = self.observations.max(engines.observations);
        self.requests += requests;
        self.unfit_requests += requests * usize::from(engines.is_timing_unfit);
        *self.by_workers.entry(engines.workers).or_default() += requests;
        for doubt in &engines.doubts {
            *self.by_doubt.entry(doubt.clone()).or_default() += requests;
        }
        self.has_several_policies |= engines.policy != self.last.policy;
        self.has_several_namespaces |= engines.namespace != self.last.namespace;
        self.last = Engines {
            capacity_tokens: engines.capacity_tokens.or(self.last.capacity_tokens),
            slots: engines.slots.or(self.last.slots),
            ..engines
        };
    }

    /// The fleet file. `doubts` are those about the trace.
    pub fn finish(self, routers: u32, dropped: u64, unseen_share: f64, mut doubts: Vec<String>) -> RecordedFleet {
        let timing = self.timing();
        let own = [
            (
                timing.is_none(),
                "The routers saw too few responses to learn timings. Record for longer, or give replay --timing.",
            ),
            (
                timing.is_some() && self.observations < OBSERVATIONS_ENOUGH,
                "The timings were learned from few responses. Record for longer.",
            ),
            (
                timing.is_some(),
                "The times to load or transfer KV blocks weren't measured. They are those of a 70B model.",
            ),
            (
                self.last.capacity_tokens.is_none(),
                "The engines don't report their cache size. Give replay --capacity-tokens.",
            ),
            (
                self.by_workers.len() > 1,
                "The number of engines varied. The number that most requests found was saved.",
            ),
            (
                self.has_several_policies,
                "The routers used several policies. The last one was saved.",
            ),
            (
                self.has_several_namespaces,
                "The routers compute different block keys, so the trace lacks prefixes that their requests share.",
            ),
        ];
        doubts.extend(
            own.iter()
                .filter(|(holds, _)| *holds)
                .map(|(_, doubt)| (*doubt).to_owned()),
        );
        let lasting = self
            .by_doubt
            .into_iter()
            .filter(|(_, requests)| *requests as f64 >= DOUBT_SHARE_MIN * self.requests as f64);
        doubts.extend(lasting.map(|(doubt, _)| doubt));
        let usual = self.by_workers.into_iter().max_by_key(|(_, requests)| *requests);
        RecordedFleet {
            version: RecordedFleet::VERSION,
            model: self.last.model,
            policy: self.last.policy,
            has_targets: self.last.has_targets,
            engines: usual.map_or(self.last.workers, |(workers, _)| workers),
            routers,
            timing,
            is_timing_unfit: self.unfit_requests as f64 > DOUBT_SHARE_MIN * self.requests as f64,
            request_overhead_s: timing.map_or(0.0, |_| self.overhead_s / self.weight),
            capacity_tokens: self.last.capacity_tokens,
            slots: self.last.slots,
            dropped,
            unseen_share,
            doubts,
        }
    }

    fn timing(&self) -> Option<Timing> {
        let [
            step_base_s,
            prefill_token_s,
            prefill_pair_s,
            decode_sequence_s,
            decode_context_s,
        ] = self.costs.map(|sum| sum / self.weight);
        (self.weight > 0.0).then(|| Timing {
            step_base_s,
            prefill_token_s,
            prefill_pair_s,
            decode_sequence_s,
            decode_context_s,
            ..Timing::llama_70b_8gpu()
        })
    }
}
