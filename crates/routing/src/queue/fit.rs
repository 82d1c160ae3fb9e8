//! The one rule that says whether a request fits a worker. A worker gets just enough to stay busy, so that later requests can still
//! go first.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::allowance::Allowance;
use super::entry::Size;
use super::view::Worker;
use crate::{IneligibleReason, Micros};

/// A worker has room while its prefills take less than this, or than a few of its steps. The next prompt then arrives before it has
/// run out of work. A prompt that takes longer is a long one.
pub(super) const LOOKAHEAD: Micros = Micros::from_ms(300);
const LOOKAHEAD_STEPS: u64 = 4;
/// In a large pool, a request's best worker takes it so much earlier for each worker, up to twice the lookahead. There, the
/// best worker is rarely the one that has just got room, and to choose again is expensive.
const SLACK_US_PER_WORKER: u64 = 1_000;
/// Between tenants, a router sends a long prompt without room only after it has waited for so many like it of other routers.
const CONTESTED_PROMPTS: u64 = 3;
/// In larger pools, long prompts don't wait for a step of their own. Each would need several choices among all workers.
const SMALL_POOL: u64 = 64;

/// Whether a request fits a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(tag = "when", content = "why", rename_all = "snake_case")]
pub enum Fit {
    /// It may go there.
    Now,
    /// It has to wait.
    Later(Obstacle),
    /// The worker can't serve it.
    Never(IneligibleReason),
}

/// What a request has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// Room for a new conversation in the pool's caches.
    WorkingSet,
    /// The worker's KV memory.
    Memory,
    /// One of its sequence slots.
    Slots,
    /// The prompts that it has.
    Prefills,
    /// Its responses, which would miss their targets.
    Responses,
    /// A request that ranks before this one and waits for the worker.
    Reserved,
}

/// What a worker is to do for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Part {
    /// Any short prompt.
    #[default]
    Any,
    Prompt,
    /// An overdue prompt that higher classes keep passing. It can't reserve a step of its own against them.
    Outranked,
    /// Only the response, after a transfer.
    Response,
}

/// A request, as far as it decides whether it fits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ask {
    pub(super) part: Part,
    pub(super) size: Size,
    pub(super) class: i32,
    /// Whether it has to wait for room in the working set.
    pub(super) is_held: bool,
    /// The harm that it may do to the targets of running responses; `None` for any.
    pub(super) allowance: Option<Allowance>,
}

/// The workers for whose memory a request of this router waits, with its class, and since when one has.
pub(super) type Awaited = BTreeMap<WorkerId, (i32, Micros)>;

/// Who competes for the workers of a pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contest<'a> {
    pub(super) awaited: &'a Awaited,
    pub(super) workers: u64,
    pub(super) other_routers: u64,
    /// Requests that wait in this router, and in the others.
    pub(super) own_queue: u64,
    pub(super) other_queues: u64,
    /// Whether long prompts leave room for other tenants' short ones, which a router sees late if they come from other routers.
    /// Conversations would lose their caches more often, so this ends with a limit of the working set.
    pub(super) leaves_room: bool,
}

/// The requests that were passed over, by the one worker that each reserves, and with what they wait for there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ahead(pub(super) BTreeMap<WorkerId, Vec<(Ask, Obstacle)>>);

impl Ahead {
    pub(crate) const NONE: &Self = &Self(BTreeMap::new());

    /// Those that reserve a worker against a class.
    pub(super) fn against(&self, worker: WorkerId, class: i32) -> impl Iterator<Item = &(Ask, Obstacle)> {
        let all = self.0.get(&worker).into_iter().flatten();
        all.filter(move |(first, _)| first.class >= class)
    }

    /// The workers for whose memory a request waits, with the highest such class.
    pub(super) fn for_memory(&self) -> impl Iterator<Item = (WorkerId, i32)> {
        let class =
            |(ask, awaited): &(Ask, _)| (ask.size.is_bulky && *awaited == Obstacle::Memory).then_some(ask.class);
        (self.0.iter()).filter_map(move |(id, all)| Some((*id, all.iter().filter_map(class).max()?)))
    }

    /// The number of requests that reserve a worker, and their prefill work.
    pub(crate) fn work_for(&self, worker: WorkerId) -> (u32, u64) {
        let all = self.against(worker, i32::MIN);
        all.fold((0, 0), |(count, sum), (first, _)| (count + 1, sum + first.size.work))
    }
}

/// Whether a request fits a worker now, later or never, and why.
pub(super) fn fit(ask: &Ask, worker: &Worker<'_>, contest: &Contest<'_>, ahead: &Ahead) -> Fit {
    if let Some(reason) = worker.unsuitable {
        return Fit::Never(reason);
    }
    let is_delayed = |(first, awaited): &(Ask, Obstacle)| match awaited {
        Obstacle::Memory => takes_memory(ask, worker) || ask.size.new_tokens > first.size.new_tokens / 2,
        Obstacle::Slots | Obstacle::Prefills => true,
        Obstacle::Responses => ask.size.work > first.size.work / 2,
        Obstacle::Reserved | Obstacle::WorkingSet => false,
    };
    match lack(ask, worker, contest) {
        _ if ask.is_held => Fit::Later(Obstacle::WorkingSet),
        _ if ask.allowance.is_some_and(|own| own.is_exceeded(ask, worker)) => Fit::Later(Obstacle::Responses),
        Some(obstacle) => Fit::Later(obstacle),
        None if ahead.against(worker.id, ask.class).any(is_delayed) => Fit::Later(Obstacle::Reserved),
        None => Fit::Now,
    }
}

/// Whether a request would delay one that waits for memory. That is freed by whole requests, so half of one is left over on average.
fn takes_memory(ask: &Ask, worker: &Worker<'_>) -> bool {
    let left_over = worker.used_tokens() / u64::from(2 * worker.load.in_flight().max(1));
    ask.size.is_bulky || u64::from(ask.size.memory_tokens) > left_over
}

/// What the worker itself lacks for a request.
fn lack(ask: &Ask, worker: &Worker<'_>, contest: &Contest<'_>) -> Option<Obstacle> {
    let (load, speeds) = (&worker.load, worker.speeds);
    let is_long = ask.size.is_long() && ask.part != Part::Response;
    // A bulky prompt would wait there for memory, and no request could pass it. So routers wait in line for that, by class.
    let is_bulky = ask.size.is_bulky && ask.part != Part::Response;
    let own_since = contest.awaited.get(&worker.id).map_or(Micros::NEVER, |own| own.1);
    let is_awaited = worker
        .awaited
        .is_some_and(|(class, since)| (class, own_since) > (ask.class, since));
    let is_full =
        is_bulky && load.own.requests + load.others.requests > 0 && worker.lacks_memory(ask.size.new_tokens.into());
    let is_further = load.own.requests > 0 && ask.part != Part::Response && takes_memory(ask, worker);
    if is_full || (is_awaited && (is_bulky || is_further)) {
        return Some(Obstacle::Memory);
    }
    // Each router may always have one request waiting there, so that others can't crowd it out. If its queue has grown beyond theirs,
    // it may have as many as they. Nothing else would even out the waits of routers.
    let has_none = load.own.waiting + load.own.transferring == 0;
    let (routers, theirs) = (contest.other_routers, u64::from(load.others.waiting));
    let is_behind = 2 * contest.own_queue * routers > 3 * (contest.other_queues + routers);
    if (has_none && !is_long) || (is_behind && theirs > (u64::from(load.own.waiting) * routers).max(1)) {
        return None;
    }
    let whole_us = speeds.prefill_us(load.own.prefill_work + load.others.prefill_work);
    let rest_us = whole_us.saturating_sub(load.head_done_us(speeds) + u64::from(speeds.prefill_start_us));
    let mut lookahead_us = LOOKAHEAD.0.max(LOOKAHEAD_STEPS * u64::from(speeds.prefill_start_us));
    let patience = if contest.leaves_room { CONTESTED_PROMPTS } else { 1 };
    if has_none && load.waiting() > 0 && load.own_idle.0 / patience >= ask.size.prefill_us {
        return None;
    }
    if is_long && ask.part != Part::Outranked {
        // The engine would compute it in one step with a request that waits there, and answer neither before its end.
        if contest.workers <= SMALL_POOL && load.own.waiting + load.others.waiting > 1 && whole_us > lookahead_us {
            return Some(Obstacle::Prefills);
        }
        lookahead_us >>= u8::from(contest.leaves_room);
        // Routers take turns. Otherwise, all would see the same room at the same time.
        lookahead_us >>= u8::from(!has_none && contest.other_queues > 0);
    }
    if has_none {
        return (rest_us >= lookahead_us && ask.part != Part::Outranked).then_some(Obstacle::Prefills);
    }
    if ask.part != Part::Any && contest.workers > SMALL_POOL {
        lookahead_us += (contest.workers * SLACK_US_PER_WORKER).min(LOOKAHEAD.0);
    }
    if worker.slots > 0 && load.in_flight() > worker.slots.saturating_add(worker.slots / 16) {
        Some(Obstacle::Slots)
    } else if worker.lacks_memory(0) {
        Some(Obstacle::Memory)
    } else {
        (ask.part != Part::Response && load.own.waiting > 0 && rest_us >= lookahead_us).then_some(Obstacle::Prefills)
    }
}
