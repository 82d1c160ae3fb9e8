//! Checks that each waiting request has a reason to wait.
//!
//! `docs/queue.md` states the reasons: a cached prefix, and the working set. `docs/targets.md` has slack, pauses, headroom and
//! lent engines.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;
use cairn_routing::Micros;

use super::findings::{Findings, Rule};
use super::loans::{is_trickle, may_wait_for_loan};
use super::order::{OVERDUE_AFTER, may_be_overdue};
use super::plan::{Plan, SHORT_PROMPT};
use crate::world::{Call, Engine, World};

const LOOK_INTERVAL: Micros = Micros::from_ms(100);
/// Time in which the queue has to follow a change: a frame's lifetime, and one update.
pub const AT_ONCE: Micros = Micros::from_ms(1_500);

/// From this usage, a router may take an engine's KV memory for full.
pub const FULL_FROM: f64 = 0.8;

#[derive(Default)]
pub struct Waits {
    next_look: Micros,
    /// The number of calls that had arrived at the last look.
    arrived: usize,
    /// When each call was last held for the working set.
    held: BTreeMap<usize, Micros>,
    /// When an engine last had less of a call's prompt than another one.
    had_less: BTreeMap<(usize, WorkerId), Micros>,
    /// When a router last had a limit for the working set.
    limited: Option<Micros>,
    /// Since when calls have waited without a reason.
    needless: BTreeMap<(Rule, usize), Micros>,
    /// The routers that may have used their share for overdue requests.
    has_sent_overdue: BTreeSet<usize>,
}

impl Waits {
    pub fn look(&mut self, plan: &Plan, world: &mut World, findings: &mut Findings) {
        // A prefix can be evicted between a call's first decision and the next regular look.
        for call in &world.calls[std::mem::replace(&mut self.arrived, world.calls.len())..] {
            self.note_cached(world, call);
        }
        if world.now < self.next_look {
            return;
        }
        self.next_look = world.now.plus(LOOK_INTERVAL);
        let (now, before) = (world.now, std::mem::take(&mut self.needless));
        if world.is_due(Micros::from_ms(500))
            && world
                .routers
                .iter_mut()
                .any(|router| router.demand(now).working_set_limit.is_some())
        {
            self.limited = Some(now);
        }
        let with_room: Vec<&Engine> = world
            .engines
            .iter()
            .filter(|engine| has_room(plan, world, engine))
            .collect();
        let slack = plan.has_token_target_above(i32::MIN).then_some(Rule::Slack);
        for rule in [Rule::IdleEngine, Rule::Reservation].into_iter().chain(slack) {
            if !with_room.is_empty() && world.waiting(0).next().is_some() {
                findings.check(rule, now, true, String::new);
            }
        }
        let is_trickle = is_trickle(plan, world);
        for call in (0..world.routers.len()).flat_map(|router| world.waiting(router)) {
            self.note_cached(world, call);
            if may_be_held(world, call) {
                self.held.insert(call.id, now);
                self.limited = Some(now);
            } else if let Some((rule, engine)) = self.unused_engine(plan, world, &with_room, is_trickle, call) {
                let since = before.get(&(rule, call.id)).copied().unwrap_or(now);
                self.needless.insert((rule, call.id), since);
                findings.bound(rule, now, now.since(since).ms(), AT_ONCE.ms(), || {
                    format!(
                        "{call} waits although {:?} has room, with {} requests",
                        engine.facts.worker,
                        engine.calls.len()
                    )
                });
            }
        }
    }

    fn note_cached(&mut self, world: &World, call: &Call) {
        let cached = |engine: &Engine| (engine.facts.worker, engine.reuse(&call.request).tokens());
        let cached = Vec::from_iter(world.engines.iter().map(cached));
        let most = cached.iter().map(|(_, tokens)| *tokens).max();
        for (worker, _) in cached.iter().filter(|(_, tokens)| Some(*tokens) < most) {
            self.had_less.insert((call.id, *worker), world.now);
        }
    }

    /// Looks at a call that its router has just sent or refused.
    pub fn on_decided(&mut self, plan: &Plan, call: &Call) {
        if call.sent.is_some() && may_be_overdue(plan, call) {
            self.has_sent_overdue.insert(call.router);
        }
    }

    /// An engine that a waiting call should get, and the rule that says so.
    fn unused_engine<'a>(
        &self,
        plan: &Plan,
        world: &World,
        with_room: &[&'a Engine],
        is_trickle: bool,
        call: &Call,
    ) -> Option<(Rule, &'a Engine)> {
        let may_use =
            |engine: &&Engine| !may_wait_for_loan(world, is_trickle, engine, call) && !may_pause(world, engine, call);
        let with_room = &Vec::from_iter(with_room.iter().copied().filter(may_use));
        let (is_short, class) = (call.request.tokens <= SHORT_PROMPT, call.request.claim.class);
        let usable = || (with_room.iter().copied()).filter(|engine| is_as_good_as_any(world, engine, call));
        let mut idle = with_room
            .iter()
            .copied()
            .filter(|engine| ranks_with(world, engine).all(|rank| rank.calls.is_empty()));
        // In full caches, a long prompt would evict the conversations of an idle engine.
        let would_evict = !is_short && self.is_limited(world.now);
        if let Some(idle) = idle.find(|engine| !would_evict && is_as_good_as_any(world, engine, call)) {
            return Some((Rule::IdleEngine, idle));
        }
        if !is_short {
            // A long prompt may also wait for the slack of its own class.
            let may_yield = plan.has_token_target_above(class - 1) || plan.has_slo_above(class);
            let has_no_reason = !may_yield && fits_everywhere(plan, world, with_room, call);
            return Some((Rule::Slack, usable().take_while(|_| has_no_reason).next()?));
        }
        if plan.has_slo_above(class) {
            let has_share = world.now.since(call.arrived) >= OVERDUE_AFTER
                && !self.has_sent_overdue.contains(&call.router)
                && world.waiting(call.router).all(|other| other.id >= call.id);
            return Some((Rule::Slack, usable().take_while(|_| has_share).next()?));
        }
        let is_pausing = |engine: &Engine| {
            let mut calls = ranks_with(world, engine).flat_map(|rank| &rank.calls);
            may_avoid_group(world, engine, call) && calls.any(|id| world.calls[*id].generated == 0)
        };
        let usable = || usable().filter(|engine| !is_pausing(engine));
        usable().next()?;
        // Another router's prompt reserves only memory (`docs/formulas.md`).
        let lacks_memory = |other: &Call| {
            let share = f64::from(other.request.tokens) / f64::from(plan.fleet.memory_tokens);
            with_room
                .iter()
                .any(|engine| engine.model.gauges().kv_usage + share > FULL_FROM)
        };
        let may_reserve = |other: &&Call| {
            let is_ahead = other.request.tokens > SHORT_PROMPT && other.request.claim.class >= class;
            is_ahead && (other.router == call.router || lacks_memory(other))
        };
        let reserved = (0..world.routers.len())
            .flat_map(|router| world.waiting(router))
            .filter(may_reserve)
            .take(with_room.len())
            .count();
        Some((Rule::Reservation, usable().nth(reserved)?))
    }

    /// Whether a call is held for the working set, or was a moment ago.
    pub fn is_held(&self, world: &World, call: &Call) -> bool {
        may_be_held(world, call)
            || self
                .held
                .get(&call.id)
                .is_some_and(|at| world.now.since(*at) <= LOOK_INTERVAL)
    }

    /// Whether another engine had more of a call's prompt a moment ago. Routers hear of a change only after the engine's step.
    pub fn had_more_elsewhere(&self, world: &World, engine: &Engine, call: &Call) -> bool {
        let (own, keys) = (engine.reuse(&call.request).tokens(), &call.request.keys);
        let is_recent = |at: Micros| world.now.since(at) <= AT_ONCE;
        // The eviction may precede the call's arrival.
        let next = (own / super::plan::BLOCK) as usize;
        let left_more = |other: &Call| {
            other.ended.is_some_and(is_recent)
                && other.sent.is_some_and(|(_, at)| at != engine.facts.worker.0 as usize)
                && keys
                    .get(next)
                    .is_some_and(|key| other.request.keys.get(next) == Some(key))
        };
        (self.had_less.get(&(call.id, engine.facts.worker))).is_some_and(|at| is_recent(*at))
            || world.calls.iter().any(left_more)
    }

    /// From when a call has waited only for engines.
    pub fn free_from(&self, call: &Call) -> Micros {
        self.held.get(&call.id).copied().unwrap_or(call.arrived)
    }

    /// Whether the working set has a limit, or had one a moment ago.
    pub fn is_limited(&self, now: Micros) -> bool {
        self.limited.is_some_and(|at| now.since(at) <= AT_ONCE)
    }
}

/// All ranks that step together with this one, including itself.
pub fn ranks_with<'a>(world: &'a World, rank: &Engine) -> impl Iterator<Item = &'a Engine> + use<'a> {
    world.engines[world.ranks_of(rank.facts.worker.0 as usize)].iter()
}

/// With both SLOs, a call may avoid a group whose prompts would pause its response, until its TTFT SLO is over.
/// See `docs/groups.md`.
pub fn may_avoid_group(world: &World, rank: &Engine, call: &Call) -> bool {
    let claim = &call.request.claim;
    let has_time = claim
        .ttft_slo
        .is_some_and(|target| world.now.since(call.arrived) < target);
    ranks_with(world, rank).count() > 1 && claim.tpot_slo.is_some() && has_time
}

/// Whether a call is a job's, which may pause for a higher class's response that has no TPOT SLO.
fn may_pause(world: &World, engine: &Engine, call: &Call) -> bool {
    let mut running = ranks_with(world, engine).flat_map(|rank| &rank.calls);
    let is_protected = |id: &usize| {
        let theirs = &world.calls[*id].request.claim;
        theirs.class > call.request.claim.class && theirs.tpot_slo.is_none()
    };
    call.request.claim.is_background() && running.any(is_protected)
}

/// Whether an engine suits a call, and no failure speaks against it.
pub fn is_eligible(world: &World, engine: &Engine, call: &Call) -> bool {
    engine.suits(&call.request)
        && engine.errors.is_none()
        && world.routers[call.router].trusts(world.now, engine.facts.worker)
}

/// Whether an engine is eligible for a call, and no other has more of its prompt or is computing that.
pub fn is_as_good_as_any(world: &World, engine: &Engine, call: &Call) -> bool {
    let request = &call.request;
    is_eligible(world, engine, call) && {
        let cached = engine.reuse(request).tokens();
        let next = (cached / super::plan::BLOCK) as usize;
        let computes =
            |id: &usize| next < request.keys.len() && world.calls[*id].request.keys.get(next) == request.keys.get(next);
        !world
            .engines
            .iter()
            .any(|other| other.reuse(request).tokens() > cached || other.calls.iter().any(computes))
    }
}

/// The longest wait ends a hold, whatever the router says. Even then, a call can't pass others that are still held.
fn may_be_held(world: &World, call: &Call) -> bool {
    let is_held = |other: &Call| {
        let claim = &other.request.claim;
        claim.class >= call.request.claim.class
            && world.now.since(other.arrived) <= claim.max_wait
            && world.is_held(other)
    };
    is_held(call) || (world.is_held(call) && world.waiting(call.router).any(is_held))
}

/// Whether an engine would begin a short prompt with its next step, and routers can know that.
fn has_room(plan: &Plan, world: &World, engine: &Engine) -> bool {
    let gauges = engine.model.gauges();
    // Without a stream, no router sees the first token. Routers then assume that the prefill takes the estimated time.
    let is_past_prefill = |call: &Call| {
        call.generated > 0 && (call.request.streamed || world.now >= call.waited_until().plus(call.estimate.ttft()))
    };
    gauges.waiting == 0
        && gauges.running < plan.fleet.slots as usize
        && gauges.kv_usage < FULL_FROM
        && engine.calls.iter().all(|id| is_past_prefill(&world.calls[*id]))
}

/// Whether each engine that suits a long prompt has room and plenty of memory for it, and only lower classes wait with it.
fn fits_everywhere(plan: &Plan, world: &World, with_room: &[&Engine], call: &Call) -> bool {
    let share = f64::from(call.request.tokens) / f64::from(plan.fleet.memory_tokens);
    let fits = |engine: &Engine| {
        with_room.iter().any(|other| std::ptr::eq(*other, engine)) && engine.model.gauges().kv_usage + share < 0.5
    };
    let mut waiting = (0..world.routers.len()).flat_map(|router| world.waiting(router));
    world
        .engines
        .iter()
        .filter(|engine| engine.suits(&call.request))
        .all(fits)
        && waiting.all(|other| other.id == call.id || other.request.claim.class < call.request.claim.class)
}
