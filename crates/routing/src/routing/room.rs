//! When a worker has room for a request: it gets just enough to stay busy, so that later requests can still go first.

use cairn_index::Role;

use super::Routing;
use super::candidates::head_done_us;
use crate::ids::Slot;
use crate::queue::line::{Entry, Line, Size};
use crate::{Load, Micros};

/// A worker has room while its prefills take less than this, or than a few of its steps. The next prompt then arrives before it has
/// run out of work. A prompt that takes longer is a long one.
pub(super) const LOOKAHEAD: Micros = Micros::from_ms(300);
const LOOKAHEAD_STEPS: u64 = 4;
/// A request's best worker takes it so much earlier for each worker of the pool, up to twice the lookahead. In a large pool, the
/// best worker is rarely the one that has just got room, and to choose again is expensive.
const SLACK_US_PER_WORKER: u64 = 1_000;
/// Between tenants, a router sends a long prompt without room only after it has waited for so many like it of other routers.
const CONTESTED_PROMPTS: u64 = 3;
/// In larger pools, long prompts don't wait for a step of their own. Each would need several choices among all workers.
const SMALL_POOL: usize = 64;
/// A worker's responses go on for this long between a long prompt and the next late one. Long prompts in a row would slow them all,
/// and no request that can still meet its target would find the worker free.
const PAUSE_BEFORE_LATE: Micros = Micros(2 * LOOKAHEAD.0);

/// What a worker is to do for a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    /// Any short prompt.
    Any,
    /// This prompt.
    Prompt(Size),
    /// This prompt, which can't meet its target while others can.
    Late(Size),
    /// Only the response, after a transfer.
    Response,
}

impl Part {
    /// The prompt of a request that is to wait in `line`.
    pub(super) fn prompt_of(now: Micros, entry: &Entry, line: &Line) -> Self {
        match now >= entry.late_from && now < line.in_time_until {
            true => Self::Late(entry.size),
            false => Self::Prompt(entry.size),
        }
    }
}

impl Routing {
    /// Whether a worker has room for `part`.
    pub(super) fn has_room(&self, now: Micros, slot: Slot, part: Part) -> bool {
        let (Some(state), load) = (self.fleet.get(slot), self.ledger.load(now, slot)) else {
            return true;
        };
        let (facts, speeds) = (&state.facts, &state.speeds);
        let long = match part {
            Part::Prompt(size) | Part::Late(size) => Some(size).filter(|size| size.prefill_us > LOOKAHEAD.0),
            Part::Any | Part::Response => None,
        };
        let pauses = load.own.requests > 0 && now.since(state.long_prefill_ended) < PAUSE_BEFORE_LATE;
        if matches!((part, long), (Part::Late(_), Some(_))) && (load.own.waiting > 0 || pauses) {
            return false;
        }
        // Each router may always have one request waiting there, so that others can't crowd it out.
        let has_none = load.own.waiting + load.own.transferring == 0;
        if (has_none && long.is_none()) || self.catches_up(now, &facts.pool, &load) {
            return true;
        }
        let reported = facts.capacity_tokens * u64::from(load.kv_usage) / 1024;
        let used = reported.max(load.own.decode_tokens + load.others.decode_tokens) + load.own.prefill_tokens;
        let fits = |tokens: u32| facts.capacity_tokens == 0 || used + u64::from(tokens) < facts.capacity_tokens;
        let whole_us = speeds.prefill_us(load.own.prefill_work + load.others.prefill_work);
        let rest_us = whole_us.saturating_sub(head_done_us(speeds, &load) + u64::from(speeds.prefill_start_us));
        let mut lookahead_us = LOOKAHEAD.0.max(LOOKAHEAD_STEPS * u64::from(speeds.prefill_start_us));
        if let Some(long) = long {
            // A router sees the short prompts of other routers late. Sending later leaves room for those of other tenants, but
            // conversations then lose their caches more often.
            let has_tenants = self.lines.get(&facts.pool).is_some_and(|line| now < line.shared_until);
            let has_peers = self.peers.backlog(now, &facts.pool).all() > 0;
            let leaves_room = has_peers && has_tenants && !self.is_limited(&facts.pool);
            let patience = if leaves_room { CONTESTED_PROMPTS } else { 1 };
            let is_contested = load.others.waiting + load.unexplained_waiting > 0;
            if has_none && is_contested && load.own_idle.0 / patience >= long.prefill_us {
                return true;
            }
            // The engine would compute it in one step with a request that waits there, and answer neither before its end.
            let is_small = self.fleet.pool(&facts.pool).len() <= SMALL_POOL;
            let shares_step = is_small && load.own.waiting + load.others.waiting > 1 && whole_us > lookahead_us;
            // It would wait there for memory, and no request could pass it.
            let lacks_memory = load.own.requests > 0 && !fits(long.new_tokens);
            if shares_step || lacks_memory {
                return false;
            }
            if leaves_room {
                lookahead_us /= 2;
            }
            if has_none {
                return rest_us < lookahead_us;
            }
            // Routers take turns. Otherwise, all would see the same room at the same time.
            if has_peers {
                lookahead_us /= 2;
            }
        }
        let has_slot = state.slots == 0 || load.in_flight() <= state.slots.saturating_add(state.slots / 16);
        let needs_prompts = match part {
            Part::Response => true,
            Part::Any => load.own.waiting == 0 || rest_us < lookahead_us,
            Part::Prompt(_) | Part::Late(_) => {
                let slack_us = self.fleet.pool(&facts.pool).len() as u64 * SLACK_US_PER_WORKER;
                load.own.waiting == 0 || rest_us < lookahead_us + slack_us.min(LOOKAHEAD.0)
            }
        };
        has_slot && fits(0) && needs_prompts
    }

    /// Whether this router's queue has grown beyond those of the others, while they have more requests waiting in a worker. It may
    /// then have as many there. Otherwise, nothing would even out the waits of routers.
    fn catches_up(&self, now: Micros, pool: &str, load: &Load) -> bool {
        let (routers, theirs) = (self.ledger.other_routers(), u64::from(load.others.waiting));
        let own_queue = || self.lines.get(pool).map_or(0, |line| line.backlog.all());
        theirs > 1
            && u64::from(load.own.waiting) * routers < theirs
            && 2 * own_queue() * routers > 3 * (self.peers.backlog(now, pool).all() + routers)
    }

    /// Whether a worker computes prompts, and whether it generates responses.
    pub(super) fn parts_of(&self, slot: Slot, may_split: bool) -> (bool, bool) {
        self.fleet
            .get(slot)
            .map_or((false, false), |state| match state.facts.role {
                Role::Both => (true, true),
                Role::Prefill => (may_split, false),
                Role::Decode => (
                    state.facts.decode_serves_whole,
                    may_split || state.facts.decode_serves_whole,
                ),
                Role::Store => (false, false),
            })
    }
}
