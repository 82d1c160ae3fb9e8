//! Checks the routers' ledgers against what the engines really do. The ledgers' sums saturate, so nothing else shows a wrong one.

use std::collections::BTreeMap;

use cairn_fleet::State;
use cairn_index::WorkerId;
use cairn_routing::{Micros, Terms};

use crate::world::{Call, World};

/// The time between two checks, which divides no interval of the routers.
const INTERVAL: Micros = Micros::from_ms(330);

/// The least and the most that a router may have reserved on a worker.
#[derive(Clone, Copy, Default, Debug)]
struct Bounds {
    sequences: [u32; 2],
    prompt_tokens: [u64; 2],
}

impl Bounds {
    /// A router can't see that a choice has ended.
    fn add_sequences(&mut self, call: &Call) {
        self.sequences[0] += 1;
        self.sequences[1] += call.request.prompts * call.request.choices;
    }

    /// A router only estimates the end of a prefill without a stream, and reserves nothing while an adapter has no slot. The copy
    /// for a hand-over has no stream, and its estimate is the router's size of the whole prompt.
    fn add_prompt(&mut self, call: &Call) {
        let is_seen = (call.request.streamed || call.is_split()) && call.request.adapter.is_empty();
        let tokens = u64::from(call.estimate.new_tokens);
        self.prompt_tokens[0] += if is_seen { tokens } else { 0 };
        self.prompt_tokens[1] += tokens;
    }
}

/// Each router's reservations are those of its requests on the engines. Every scenario runs this check.
pub fn check_reservations(world: &World) {
    if !world.is_due(INTERVAL) {
        return;
    }
    let mut all = BTreeMap::<(usize, WorkerId), Bounds>::new();
    let calls = world.open.iter().map(|id| &world.calls[*id]);
    // Other calls without an estimate went directly to their engines.
    let is_routed = |call: &Call| call.is_copy || call.estimate != Terms::default();
    for call in calls.filter(|call| matches!(call.state, State::Running(_)) && is_routed(call)) {
        let key = |engine: usize| (call.router, world.engines[engine].facts.worker);
        all.entry(key(call.decode_engine)).or_default().add_sequences(call);
        let prefill = all.entry(key(call.prefill_engine)).or_default();
        if call.is_split() && call.cached.is_none() {
            prefill.add_sequences(call);
            prefill.add_prompt(call);
        } else if !call.is_split() && call.first_byte.is_none() {
            prefill.add_prompt(call);
        }
    }
    for (number, router) in world.routers.iter().enumerate() {
        let status = router.status(world.now);
        for worker in status.workers().map(|facts| facts.worker) {
            let own = status.load(worker).own;
            let bounds = all.get(&(number, worker)).copied().unwrap_or_default();
            let Bounds {
                sequences,
                prompt_tokens,
            } = bounds;
            assert!(
                (sequences[0]..=sequences[1]).contains(&own.requests)
                    && (prompt_tokens[0]..=prompt_tokens[1]).contains(&own.prefill_tokens.0),
                "at {:?}, router {number} has {own:?} on {worker:?}, and not {bounds:?}",
                world.now
            );
        }
    }
}

/// An amount on all workers, summed over the moments of a run.
#[derive(Debug, Default)]
struct Amount {
    in_engines: u64,
    /// Each router's own part, as that router knows it.
    at_senders: u64,
    /// The whole amount, as each router knows it.
    at_routers: BTreeMap<usize, u64>,
}

impl Amount {
    fn add(&mut self, router: usize, own: u64, whole: u64) {
        self.at_senders += own;
        *self.at_routers.entry(router).or_default() += whole;
    }

    /// Whether each router knows what the senders know, within 15 % and the `noise`. If the senders overestimate the amount, a router
    /// may be nearer to the truth.
    fn is_shared(&self, noise: u64) -> bool {
        self.at_routers.values().all(|whole| {
            whole.abs_diff(self.at_senders) <= self.at_senders * 15 / 100 + noise
                || (self.in_engines..self.at_senders).contains(whole)
        })
    }

    /// Whether the senders are within a factor of 1.5 of the engines, and the `noise`.
    fn is_true(&self, noise: u64) -> bool {
        self.at_senders <= self.in_engines * 3 / 2 + noise && self.in_engines <= self.at_senders * 3 / 2 + noise
    }
}

/// The load of a healthy fleet over a whole run. Frames and reports lag, so single moments may differ.
#[derive(Debug, Default)]
pub struct MeanLoad {
    sequences: Amount,
    /// The prompt tokens that are left to compute.
    prompt_tokens: Amount,
    moments: u64,
    /// The moments at which an engine had a prompt, summed over the engines.
    prefilling: u64,
    looked: Option<Micros>,
}

impl MeanLoad {
    pub fn look(&mut self, world: &World) {
        if !world.is_due(INTERVAL) || self.looked.replace(world.now) == Some(world.now) {
            return;
        }
        self.moments += 1;
        for engine in &world.engines {
            let worker = engine.facts.worker;
            let gauges = engine.model.gauges();
            self.sequences.in_engines += (gauges.running + gauges.waiting + gauges.loading) as u64;
            self.prompt_tokens.in_engines += engine.model.uncomputed_prompt_tokens();
            for (number, router) in world.routers.iter().enumerate() {
                let status = router.status(world.now);
                let load = status.load(worker);
                let speeds = status.speeds(worker).unwrap();
                self.prefilling += u64::from(number == 0 && load.waiting() as usize + gauges.waiting > 0);
                self.sequences
                    .add(number, load.own.requests.into(), load.in_flight().into());
                let own_left = load.own.prefill_tokens.0 - load.own_done(&speeds).0;
                let left = load.prefill_tokens().0 - load.done_tokens(&speeds).0;
                self.prompt_tokens.add(number, own_left, left);
            }
        }
    }

    /// A decode worker's reservation begins with the prefill, and an engine counts a step's tokens as computed when the step begins.
    pub fn is_right(&self, step_tokens: u64) -> bool {
        self.sequences.is_shared(self.moments)
            && self.sequences.is_true(2 * self.prefilling)
            && self.prompt_tokens.is_shared(400 * self.prefilling)
            && self.prompt_tokens.is_true(step_tokens * self.prefilling)
    }
}
