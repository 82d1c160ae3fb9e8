//! The admission rule: whether a worker takes a request now. `docs/formulas.md` lists the conditions.
//!
//! A worker gets just enough to stay busy. All other requests wait in the router, where more urgent requests can still
//! move ahead.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::allowance::UNLIMITED;
use super::entry::Footprint;
use super::headroom::takes_headroom;
use super::reservations::QueueReservations;
use super::view::WorkerView;
use crate::choice::shortlist::SMALL_POOL;
use crate::load::concurrency::{self, LOOKAHEAD, PIPELINE_DEPTH_MIN};
use crate::model::speeds::time_us;
use crate::units::Prefills;
use crate::{IneligibleReason, Micros};

/// On a slow engine, the [`LOOKAHEAD`] lasts at least this number of steps.
const LOOKAHEAD_STEPS: u64 = 4;
/// Steps until the router has refilled a slot. When a response ends, the engine has begun the next step, and may have
/// scheduled one more.
const REFILL_STEPS: f64 = 2.0;
/// In a large pool, the chosen worker has rarely just become free. So the lookahead grows by this time for each worker
/// of the pool, to at most twice the usual lookahead.
const LARGE_POOL_US_PER_WORKER: u64 = 1_000;

/// Whether a worker admits a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(tag = "when", content = "why", rename_all = "snake_case")]
pub enum Fit {
    /// The worker admits the request now.
    Now,
    /// The request has to wait.
    Later(Obstacle),
    /// The worker can't serve the request.
    Never(IneligibleReason),
}

/// The resource that a request has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// Room for a new conversation in the pool's caches.
    WorkingSet,
    /// The worker's KV memory.
    Memory,
    /// A free sequence slot.
    Slots,
    /// The prefills that the worker already has.
    Prefills,
    /// The worker's responses, which would miss their TPOT SLOs.
    Responses,
    /// The prefills of other ranks of the DP group, which would stall the request's response for too long.
    OtherRanks,
    /// Step time that the responses of a higher priority class need.
    Steps,
    /// Slots or KV memory that stay free for the TTFT SLO of a higher priority class.
    Headroom,
    /// Higher classes need the worker, so a background request has to wait for a lent one.
    NotLent,
    /// A slot for the request's adapter.
    AdapterSlot,
    /// A request further ahead in the queue, which has reserved the worker.
    Reserved,
}

/// The part of a request that a worker would serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Part {
    /// Any short prompt. A scan uses this part to find the free workers.
    Any,
    /// The prefill, and the response too unless the request is disaggregated.
    Prompt,
    /// Only the response, after a KV transfer.
    Response,
}

/// Whose SLOs a request has to respect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Precedence {
    pub(super) class: i32,
    /// Whether the request has waited for 30 s and uses the overdue share. Only such a request may spend the slack and the
    /// headroom of higher classes.
    pub(super) is_starved: bool,
    /// See [`crate::Claim::is_background`].
    pub(super) is_job: bool,
    /// Whether the request is confined to lent workers.
    pub(super) borrows: bool,
}

/// The properties of a request that decide its admission.
#[derive(Clone, Copy, Debug)]
pub(super) struct AdmissionRequest {
    pub(super) part: Part,
    /// Whether the request is overdue, has no TTFT SLO, or is in time and ranks before all that arrive from now on.
    pub(super) is_next: bool,
    pub(super) size: Footprint,
    pub(super) precedence: Precedence,
    /// Whether the request has to wait for room in the working set.
    pub(super) is_held: bool,
    /// Whether the request has just arrived, and others have waited far longer.
    pub(super) overtakes: bool,
    /// The TPOT SLO misses that the request may cause in the same class, in units of 1/[`crate::ONE_MISS`].
    pub(super) allowance: u32,
}

impl AdmissionRequest {
    /// The smallest request with this precedence. A worker that doesn't admit this request admits no other.
    pub(super) fn least(part: Part, precedence: Precedence) -> Self {
        Self {
            part,
            is_next: false,
            size: Footprint::default(),
            precedence,
            is_held: false,
            overtakes: false,
            allowance: UNLIMITED,
        }
    }
}

/// The workers for whose memory a request of this router waits, with the request's class and the start of the wait.
pub(super) type MemoryWaits = BTreeMap<WorkerId, (i32, Micros)>;

/// The routers and requests that compete for the workers of a pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contention<'a> {
    pub(super) awaited: &'a MemoryWaits,
    pub(super) workers: u64,
    /// The other routers that have requests for the pool.
    pub(super) other_routers: u64,
    /// Requests that wait in this router, and in the others.
    pub(super) own_queue: u64,
    pub(super) other_queues: u64,
}

impl Contention<'_> {
    pub(super) fn is_large(&self) -> bool {
        self.workers > SMALL_POOL as u64
    }
}

/// Whether a worker admits a request now, later or never, and why. `ahead` has the reservations of the requests further
/// ahead.
pub(super) fn fit(
    request: &AdmissionRequest,
    worker: &WorkerView,
    contention: &Contention<'_>,
    ahead: &QueueReservations,
) -> Fit {
    if let Some(reason) = worker.unsuitable {
        return Fit::Never(reason);
    }
    let size = request.size.at(&worker.speeds);
    let request = &AdmissionRequest { size, ..*request };
    let check = AdmissionCheck {
        request,
        worker,
        contention,
    };
    if let Some(obstacle) = check.hard_limit() {
        Fit::Later(obstacle)
    } else if let Some(obstacle) = check.capacity_limit()
        && !check.has_fair_share(obstacle)
    {
        Fit::Later(obstacle)
    } else if ahead.is_delayed_by(request, worker) {
        Fit::Later(Obstacle::Reserved)
    } else {
        Fit::Now
    }
}

/// One request at one worker.
struct AdmissionCheck<'a> {
    request: &'a AdmissionRequest,
    worker: &'a WorkerView,
    contention: &'a Contention<'a>,
}

/// Hard limits protect caches and SLOs, and bind every router.
impl AdmissionCheck<'_> {
    /// Any limit makes the request wait. The order only decides which obstacle is named and reserved.
    fn hard_limit(&self) -> Option<Obstacle> {
        Some(if self.request.is_held {
            Obstacle::WorkingSet
        } else if self.needs_loan() || self.overfills_shared_worker() {
            Obstacle::NotLent
        } else if self.worker.refuses_adapter {
            Obstacle::AdapterSlot
        } else if self.crowds_higher_class() || self.owes_higher_class() {
            Obstacle::Steps
        } else if takes_headroom(self.request, self.worker, self.contention) {
            Obstacle::Headroom
        } else if self.overdraws_slack() {
            Obstacle::Responses
        } else if self.would_be_stalled() {
            Obstacle::OtherRanks
        } else if self.is_full_next_to_idle(0) {
            Obstacle::Slots
        } else if self.prompt_exceeds_memory()
            || self.memory_is_promised()
            || self.is_full_next_to_idle(self.worker.capacity_tokens)
        {
            Obstacle::Memory
        } else {
            return None;
        })
    }

    /// The request would wait in a full engine, from where it could no longer move to the idle worker. Without `capacity_tokens`, only slots count.
    fn is_full_next_to_idle(&self, capacity_tokens: u64) -> bool {
        let size = self.request.size;
        size.has_idle_alternative && (self.worker.load).is_full(self.worker.slots, capacity_tokens, size.new_tokens)
    }

    /// The request is background, and the worker is neither lent nor shared with such prompts.
    fn needs_loan(&self) -> bool {
        let Precedence {
            borrows, is_starved, ..
        } = self.request.precedence;
        let is_too_long = |longest| self.request.size.borrowing_tokens.max(1) > longest;
        borrows && self.worker.kept.is_some_and(is_too_long) && !(is_starved && self.worker.starves_background)
    }

    /// The request is background, and the other requests of a shared worker have no time for one more prefill. They have time for
    /// the longest prompt that may share the worker, however many routers, probes or idle ranks would send further prompts.
    fn overfills_shared_worker(&self) -> bool {
        let WorkerView { load, speeds, .. } = self.worker;
        let precedence = self.request.precedence;
        if !precedence.borrows || !self.computes_prompt() || (precedence.is_starved && self.worker.starves_background) {
            return false;
        }
        // Short prompts need the whole lookahead to keep a worker busy.
        let Some(longest_us) = self.long_shared_prefill_us() else {
            return false;
        };
        let token_ns = speeds.prefill_ns_per_token.saturating_add(speeds.expert_ns_per_token);
        let backlog_us = time_us(load.prefill_work().0, token_ns).max(load.group.backlog_us(speeds));
        if time_us(self.request.size.work, token_ns) > longest_us / 2 {
            // There is time for only one such prompt, and another router would see the idle worker at the same moment.
            backlog_us > 0 || self.contention.other_queues > 0
        } else {
            !precedence.is_starved && backlog_us > longest_us / 4
        }
    }

    /// The response would make the steps too slow for the TPOT SLO of a higher class.
    fn crowds_higher_class(&self) -> bool {
        let WorkerView {
            slack_budget,
            load,
            speeds,
            ..
        } = self.worker;
        let size = self.request.size;
        !self.request.precedence.is_starved
            && slack_budget.crowds_higher_class(load, speeds, size.sequences, size.context_tokens)
    }

    /// The request is a job's, and jobs have had their share of a worker on which a higher class has responses without a TPOT SLO.
    fn owes_higher_class(&self) -> bool {
        let AdmissionRequest { size, precedence, .. } = self.request;
        let pause = self.worker.pause;
        precedence.is_job
            && self.computes_prompt()
            && (pause.binds_overdue || !precedence.is_starved)
            && pause.binds(&self.worker.stall(), size.work, size.new_tokens.into())
    }

    /// The prefill would put any response of a higher class at risk, or more responses of the same class than the
    /// allowance permits.
    fn overdraws_slack(&self) -> bool {
        if !self.computes_prompt() {
            return false;
        }
        let request = self.request;
        let slack_budget = &self.worker.slack_budget;
        let stall_us = self
            .worker
            .stall()
            .us(request.size.work, request.size.new_tokens.into());
        // Prefills that overlap share their stall, so a wait would only leave stages idle.
        let overlaps =
            self.worker.depth >= PIPELINE_DEPTH_MIN && !self.worker.has_first_probe && self.worker.load.waiting() > 0;
        (self.may_wait_for_slack() && !overlaps && slack_budget.own_class.of_stall(stall_us) > request.allowance)
            || (!request.precedence.is_starved && slack_budget.stalls_higher_class(stall_us))
    }

    /// The response would stall while other ranks of the DP group compute prompts. A later start hardly delays the
    /// response's end.
    fn would_be_stalled(&self) -> bool {
        let WorkerView { load, speeds, .. } = self.worker;
        let size = self.request.size;
        let Some(bearable) = size.bearable_stall else {
            return false;
        };
        if !self.may_wait_for_slack() {
            return false;
        }
        let unavoidable_us = size.prefill_us + load.group.step_us(speeds);
        load.group.backlog_us(speeds).saturating_sub(unavoidable_us) > bearable.0
    }

    /// A bulky prompt would wait in the engine for KV memory, and block all later requests.
    fn prompt_exceeds_memory(&self) -> bool {
        let size = self.request.size;
        let load = &self.worker.load;
        self.computes_prompt()
            && size.is_bulky
            && load.own.requests + load.others.requests > 0
            && self.worker.lacks_memory(size.start_tokens.into())
    }

    /// A bulky prompt in another router waits for this memory, with a higher class or for longer. That prompt would
    /// starve if this router kept refilling the worker. Each router may still run one small request.
    fn memory_is_promised(&self) -> bool {
        let size = self.request.size;
        let worker = self.worker;
        let Some((their_class, their_start)) = worker.awaited else {
            return false;
        };
        let own_start = (self.contention.awaited.get(&worker.id)).map_or(Micros::NEVER, |(_, start)| *start);
        let takes_it = size.is_bulky || (worker.load.own.requests > 0 && worker.is_much_memory(size));
        self.computes_prompt() && takes_it && (their_class, own_start) > (self.request.precedence.class, their_start)
    }
}

/// Capacity limits keep the engine's own queue short.
impl AdmissionCheck<'_> {
    /// Any limit makes the request wait. The order only decides which obstacle is named and reserved.
    fn capacity_limit(&self) -> Option<Obstacle> {
        Some(if self.would_share_a_step() && !self.has_idle_part() {
            Obstacle::Prefills
        } else if self.slots_are_taken() {
            Obstacle::Slots
        } else if self.memory_is_full() {
            Obstacle::Memory
        } else if self.has_enough_prefills() && !self.has_idle_part() {
            Obstacle::Prefills
        } else {
            return None;
        })
    }

    /// The engine would compute a long prompt in one step with a prompt that waits there, and both would have the longer TTFT.
    fn would_share_a_step(&self) -> bool {
        self.is_long()
            && !self.contention.is_large()
            && self.worker.load.prefills() > Prefills::ONE
            && self.prefills_us() > self.lookahead_us()
    }

    /// A few requests beyond the slots may wait in the engine, which can then fill a slot without the router.
    fn slots_are_taken(&self) -> bool {
        let slots = self.worker.slots;
        !self.has_no_own_prefill()
            && slots > 0
            && self.worker.load.in_flight() > slots.saturating_add(self.beyond_slots())
    }

    /// The sequences that may wait for a slot: a sixteenth of the slots, or those that short responses free within the
    /// [`REFILL_STEPS`]. Long responses may hold most slots, so the worker must really free as many within the lookahead.
    fn beyond_slots(&self) -> u32 {
        let freed = self.worker.turnover.map_or(0.0, |turnover| {
            let routers = self.contention.other_routers + 1;
            (REFILL_STEPS * turnover.per_step).min(turnover.per_us * (routers * self.lookahead_us()) as f64)
        });
        (freed as u32).max(self.worker.slots / 16)
    }

    fn memory_is_full(&self) -> bool {
        !self.has_no_own_prefill() && self.worker.lacks_memory(0)
    }

    /// The worker has enough prefills to stay busy until the router can send the next prompt.
    fn has_enough_prefills(&self) -> bool {
        let worker = self.worker;
        let contention = self.contention;
        let mut enough_us = self.lookahead_us();
        if self.is_long() && !self.has_no_own_prefill() && contention.other_queues > 0 {
            // The other routers get the first chance. Otherwise, all would see the same capacity at the same time.
            enough_us /= 2;
        }
        if self.request.part != Part::Any && contention.is_large() {
            enough_us += (contention.workers * LARGE_POOL_US_PER_WORKER).min(LOOKAHEAD.0);
        }
        let done_us = worker.load.head_done_us(&worker.speeds) + u64::from(worker.speeds.prefill_start_us);
        self.computes_prompt() && self.prefills_us().saturating_sub(done_us) >= enough_us
    }

    /// The worker computes several prompts at once, and has too few for all pipeline stages or ranks.
    fn has_idle_part(&self) -> bool {
        let worker = self.worker;
        let load = &self.worker.load;
        let work = load.prefill_work().0;
        let is_deep = worker.depth > 1 && !self.avoids_probe();
        (is_deep && !concurrency::is_full(worker.depth, load.prefills(), work, &worker.speeds))
            || self.would_idle_in_group()
    }

    /// The worker's depth is only a first probe, and most first probes fail. A request that overtakes the queue would
    /// lose its lead behind the probe's prompts, and so waits for another worker.
    fn avoids_probe(&self) -> bool {
        self.worker.has_first_probe && self.request.overtakes && self.contention.workers > 1
    }

    /// Other ranks of the DP group have prefills, and this rank has too few tokens to fill the current and the next
    /// step.
    fn would_idle_in_group(&self) -> bool {
        let load = &self.worker.load;
        load.group.waiting > load.waiting() && load.prefill_tokens().0 < 2 * u64::from(self.worker.speeds.step_tokens)
    }
}

/// Fairness between routers overrides the capacity limits. Otherwise, other routers could keep a worker full forever.
impl AdmissionCheck<'_> {
    /// A router may always have one request waiting in the engine, and more after falling behind. A long prompt first
    /// waits for the other routers' prompts.
    fn has_fair_share(&self, obstacle: Obstacle) -> bool {
        // In an engine's queue, a long prompt would delay the more urgent ones of all routers. But on a worker that a job shares, the
        // job's prompts in other routers would take each turn that it gives up.
        let outranks_job = !self.request.precedence.borrows && self.long_shared_prefill_us().is_some();
        let gives_way = self.is_long() && !self.request.is_next && !outranks_job;
        if obstacle == Obstacle::Prefills && gives_way && self.worker.group.is_none() {
            return false;
        }
        (self.has_no_own_prefill() && (!self.is_long() || self.has_waited_for_others())) || self.router_is_behind()
    }

    /// The worker has prefills of other routers, and this router's last first token there is longer ago than this prefill takes.
    fn has_waited_for_others(&self) -> bool {
        let load = &self.worker.load;
        load.waiting() > 0 && load.own_idle.0 >= self.request.size.prefill_us
    }

    /// This router's queue is over 1.5 times the other routers' mean, and this router has fewer prefills in the engine
    /// than their mean.
    fn router_is_behind(&self) -> bool {
        let contention = self.contention;
        let load = &self.worker.load;
        let routers = self.contention.other_routers;
        2 * contention.own_queue * routers > 3 * (contention.other_queues + routers)
            && u64::from(load.others.prefills().0) > (u64::from(load.own.prefills().0) * routers).max(1)
    }
}

impl AdmissionCheck<'_> {
    fn computes_prompt(&self) -> bool {
        self.request.part != Part::Response
    }

    fn is_long(&self) -> bool {
        self.computes_prompt() && self.request.size.is_long
    }

    /// The prefill time of the longest prompt with which a job may share the worker; `None` unless that prompt is long.
    fn long_shared_prefill_us(&self) -> Option<u64> {
        let speeds = &self.worker.speeds;
        let token_ns = speeds.prefill_ns_per_token.saturating_add(speeds.expert_ns_per_token);
        let longest_us = time_us(speeds.work(self.worker.kept?, 0), token_ns);
        (longest_us > 2 * LOOKAHEAD.0).then_some(longest_us)
    }

    fn may_wait_for_slack(&self) -> bool {
        self.request.allowance != UNLIMITED
    }

    /// Whether no request of this router waits in the engine.
    fn has_no_own_prefill(&self) -> bool {
        self.worker.load.own.waiting + self.worker.load.own.transferring == 0
    }

    fn prefills_us(&self) -> u64 {
        let load = &self.worker.load;
        (self.worker.speeds).prefill_us(load.prefill_work().0)
    }

    fn lookahead_us(&self) -> u64 {
        (LOOKAHEAD_STEPS * u64::from(self.worker.speeds.prefill_start_us)).max(LOOKAHEAD.0)
    }
}
