//! The one rule that says whether a request fits a worker. A worker gets just enough to stay busy, so that later requests can still
//! go first.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::ahead::Ahead;
use super::allowance::UNLIMITED;
use super::depth;
use super::entry::Size;
use super::view::Worker;
use crate::model::pause::Pause;
use crate::model::speeds::STEP_TOKENS;
use crate::model::stakes::Stakes;
use crate::{IneligibleReason, Micros};

/// A worker has room while its prefills take less than this, or than a few of its steps. The next prompt then arrives before it has
/// run out of work. A prompt that takes longer is a long one.
pub(super) const LOOKAHEAD: Micros = Micros::from_ms(300);
const LOOKAHEAD_STEPS: u64 = 4;
/// In a large pool, a request's best worker takes it so much earlier for each worker, up to twice the lookahead. There, the
/// best worker is rarely the one that has just got room, and to choose again is expensive.
const SLACK_US_PER_WORKER: u64 = 1_000;
/// In larger pools, decisions are expensive. The queue then avoids waits that would need further ones.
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
    /// The prompts of other ranks of its group, which would pause the request's response for too long.
    OtherRanks,
    /// Room in its steps, which a higher class needs for its target.
    Steps,
    /// A slot for the request's adapter.
    AdapterSlot,
    /// A request that ranks before this one and waits for the worker.
    Reserved,
}

/// What a worker is to do for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Part {
    /// Any short prompt.
    Any,
    Prompt,
    /// An overdue prompt that higher classes keep passing. It can't reserve a step of its own against them.
    Outranked,
    /// Only the response, after a transfer.
    Response,
}

/// Whose targets a request has to respect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Rank {
    pub(super) class: i32,
    /// Whether it uses the share of requests that have waited for too long. Only they may spend the slack of higher classes.
    pub(super) is_starved: bool,
}

/// A request, as far as it decides whether it fits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ask {
    pub(super) part: Part,
    pub(super) size: Size,
    pub(super) rank: Rank,
    /// Whether it has to wait for room in the working set.
    pub(super) is_held: bool,
    /// Whether it has just arrived, and others have waited far longer.
    pub(super) overtakes: bool,
    /// The harm that it may do to the targets of its own class.
    pub(super) allowance: u32,
}

impl Ask {
    /// The smallest request of a rank. No other fits where this one doesn't.
    pub(super) fn least(part: Part, rank: Rank) -> Self {
        Self {
            part,
            size: Size::default(),
            rank,
            is_held: false,
            overtakes: false,
            allowance: UNLIMITED,
        }
    }

    /// Whether its prefill would spend slack that it may not: any of a higher class, or too much of its own class.
    pub(super) fn overdraws_slack(&self, stakes: &Stakes, pause: &Pause) -> bool {
        let pause_us = u64::from(self.part != Part::Response) * pause.us(self.size.work, self.size.new_tokens.into());
        (self.allowance != UNLIMITED && stakes.own_class.of_pause(pause_us) > self.allowance)
            || (!self.rank.is_starved && stakes.pauses_higher_class(pause_us))
    }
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

impl Contest<'_> {
    pub(super) fn is_large(&self) -> bool {
        self.workers > SMALL_POOL
    }
}

/// Whether a request fits a worker now, later or never, and why.
pub(super) fn fit(ask: &Ask, worker: &Worker, contest: &Contest<'_>, ahead: &Ahead) -> Fit {
    if let Some(reason) = worker.unsuitable {
        return Fit::Never(reason);
    }
    let size = ask.size.at(&worker.speeds);
    let ask = &Ask { size, ..*ask };
    match (Case { ask, worker, contest }).obstacle() {
        Some(obstacle) => Fit::Later(obstacle),
        None if ahead.is_delayed_by(ask, worker) => Fit::Later(Obstacle::Reserved),
        None => Fit::Now,
    }
}

/// One request at one worker.
struct Case<'a> {
    ask: &'a Ask,
    worker: &'a Worker,
    contest: &'a Contest<'a>,
}

impl Case<'_> {
    /// The first obstacle counts. A router that is owed a place ignores the later ones.
    fn obstacle(&self) -> Option<Obstacle> {
        let (ask, worker) = (self.ask, self.worker);
        match () {
            () if ask.is_held => Some(Obstacle::WorkingSet),
            () if worker.refuses_adapter => Some(Obstacle::AdapterSlot),
            () if self.crowds_higher_class() => Some(Obstacle::Steps),
            () if ask.overdraws_slack(&worker.stakes, &worker.pause()) => Some(Obstacle::Responses),
            () if self.would_be_paused() => Some(Obstacle::OtherRanks),
            () if self.prompt_exceeds_memory() || self.memory_is_promised() => Some(Obstacle::Memory),
            () if self.router_is_owed_a_place() && !self.can_spare_its_place() => None,
            () if self.would_share_a_step() && !self.has_idle_part() => Some(Obstacle::Prefills),
            () if self.slots_are_taken() => Some(Obstacle::Slots),
            () if self.memory_is_full() => Some(Obstacle::Memory),
            () if self.has_enough_prefills() && !self.has_idle_part() => Some(Obstacle::Prefills),
            () => None,
        }
    }

    /// Its response would make the steps too slow for a higher class.
    fn crowds_higher_class(&self) -> bool {
        let Worker {
            stakes, load, speeds, ..
        } = self.worker;
        !self.ask.rank.is_starved && stakes.crowds_higher_class(load, speeds, self.ask.size.memory_tokens)
    }

    /// Its response would stand still while other ranks compute prompts. It ends about as soon if it begins later.
    fn would_be_paused(&self) -> bool {
        let Worker { load, speeds, .. } = self.worker;
        let bearable = self.ask.size.bearable_pause.filter(|_| self.ask.allowance != UNLIMITED);
        bearable.is_some_and(|pause| {
            let unavoidable_us = self.ask.size.prefill_us + load.group.step_us(speeds);
            load.group.backlog_us(speeds).saturating_sub(unavoidable_us) > pause.0
        })
    }

    /// A bulky prompt would wait in the engine for memory, and no request could pass it there.
    fn prompt_exceeds_memory(&self) -> bool {
        let (size, load) = (self.ask.size, &self.worker.load);
        self.computes_prompt()
            && size.is_bulky
            && load.own.requests + load.others.requests > 0
            && self.worker.lacks_memory(size.start_tokens.into())
    }

    /// Another router waits for this memory, with a higher class or for longer. Each router may still run one small request.
    fn memory_is_promised(&self) -> bool {
        let (size, worker) = (self.ask.size, self.worker);
        let Some(theirs) = worker.awaited else { return false };
        let own_since = self.contest.awaited.get(&worker.id).map_or(Micros::NEVER, |own| own.1);
        let takes_it = size.is_bulky || (worker.load.own.requests > 0 && worker.is_much_memory(size));
        self.computes_prompt() && takes_it && (theirs.0, own_since) > (self.ask.rank.class, theirs.1)
    }

    /// Other routers must not crowd this one out. So it may always have one request waiting in the engine, and more if it has fallen
    /// behind them. A long prompt first waits for those of the others.
    fn router_is_owed_a_place(&self) -> bool {
        let is_outranked = self.ask.part == Part::Outranked;
        (self.is_routers_first() && (!self.is_long() || is_outranked || self.has_waited_for_others()))
            || self.router_is_behind()
    }

    /// It has time to wait, and another rank may be free by then. Behind a prompt of its own rank, it would pause the group for longer.
    fn can_spare_its_place(&self) -> bool {
        self.ask.size.bearable_pause.is_some() && self.ask.allowance != UNLIMITED && self.worker.load.waiting() > 0
    }

    /// The worker has spent as much time on the prompts of other routers as this one takes.
    fn has_waited_for_others(&self) -> bool {
        let load = &self.worker.load;
        load.waiting() > 0 && load.own_idle.0 >= self.ask.size.prefill_us
    }

    /// This router's queue is half as long again as those of the others, and it has fewer requests waiting in the engine. Nothing
    /// else would even out the waits of routers.
    fn router_is_behind(&self) -> bool {
        let (contest, load, routers) = (self.contest, &self.worker.load, self.contest.other_routers);
        2 * contest.own_queue * routers > 3 * (contest.other_queues + routers)
            && u64::from(load.others.prefills()) > (u64::from(load.own.prefills()) * routers).max(1)
    }

    /// The engine would compute a long prompt in one step with one that waits there, and answer neither before its end.
    fn would_share_a_step(&self) -> bool {
        let load = &self.worker.load;
        self.needs_own_step()
            && !self.contest.is_large()
            && load.prefills() > 1
            && self.prefills_us() > self.lookahead_us()
    }

    /// A few requests beyond the slots wait in the engine, so that it can fill a slot without the router.
    fn slots_are_taken(&self) -> bool {
        let slots = self.worker.slots;
        !self.is_routers_first() && slots > 0 && self.worker.load.in_flight() > slots.saturating_add(slots / 16)
    }

    /// The requests that the worker has take all its memory.
    fn memory_is_full(&self) -> bool {
        !self.is_routers_first() && self.worker.lacks_memory(0)
    }

    /// The worker stays busy with its prompts until the router can send the next one.
    fn has_enough_prefills(&self) -> bool {
        let (worker, contest, mut enough_us) = (self.worker, self.contest, self.lookahead_us());
        if self.needs_own_step() {
            enough_us >>= u8::from(contest.leaves_room);
            // Routers take turns. Otherwise, all would see the same room at the same time.
            enough_us >>= u8::from(!self.is_routers_first() && contest.other_queues > 0);
        }
        if self.ask.part != Part::Any && contest.is_large() {
            enough_us += (contest.workers * SLACK_US_PER_WORKER).min(LOOKAHEAD.0);
        }
        let done_us = worker.load.head_done_us(&worker.speeds) + u64::from(worker.speeds.prefill_start_us);
        self.computes_prompt() && self.prefills_us().saturating_sub(done_us) >= enough_us
    }

    /// The worker computes several prompts at once, and has too few for all its stages or ranks.
    fn has_idle_part(&self) -> bool {
        let (worker, load) = (self.worker, &self.worker.load);
        let (prompts, work) = (load.prefills(), load.own.prefill_work + load.others.prefill_work);
        let is_deep = worker.depth > 1 && !self.avoids_trial();
        (is_deep && !depth::is_full(worker.depth, prompts, work, &worker.speeds)) || self.would_idle_in_group()
    }

    /// The worker's depth is only a first trial, and most of those fail. A request that overtakes the queue would lose its lead
    /// behind the trial's prompts, so it waits for another worker.
    fn avoids_trial(&self) -> bool {
        self.worker.has_first_trial && self.ask.overtakes && self.contest.workers > 1
    }

    /// Other ranks have prompts too, and it has too few tokens to fill the step under way and the next one.
    fn would_idle_in_group(&self) -> bool {
        let load = &self.worker.load;
        load.group.waiting > load.waiting() && load.own.prefill_tokens + load.others.prefill_tokens < 2 * STEP_TOKENS
    }

    fn computes_prompt(&self) -> bool {
        self.ask.part != Part::Response
    }

    fn is_long(&self) -> bool {
        self.computes_prompt() && self.ask.size.is_long
    }

    fn needs_own_step(&self) -> bool {
        self.is_long() && self.ask.part != Part::Outranked
    }

    /// Whether no request of this router waits in the engine.
    fn is_routers_first(&self) -> bool {
        self.worker.load.own.waiting + self.worker.load.own.transferring == 0
    }

    fn prefills_us(&self) -> u64 {
        let load = &self.worker.load;
        (self.worker.speeds).prefill_us(load.own.prefill_work + load.others.prefill_work)
    }

    fn lookahead_us(&self) -> u64 {
        (LOOKAHEAD_STEPS * u64::from(self.worker.speeds.prefill_start_us)).max(LOOKAHEAD.0)
    }
}
