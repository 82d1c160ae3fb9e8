//! The requests that wait for one pool, in the order in which they get their turn.
//!
//! Higher classes go first, and within a class those that can still meet their target. Among those, the tenant goes first that has
//! used the least engine time for its weight. Within a tenant, the earliest rank goes first.
//!
//! Requests that need the same of a worker form a lane. A lane that can't move is passed over as a whole, so it delays no other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;

use super::peers::Backlog;
use crate::{Claim, Micros, Occupancy, QueueId};

/// Maximum number of tenants with an account of their own in a pool. Further ones share one.
const FLOWS_MAX: usize = 4_096;

/// The requests of one tenant that are equally urgent. The smaller key is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FlowKey {
    level: Level,
    tenant: u64,
}

/// A class, and whether the requests are late.
type Level = (Reverse<i32>, bool);

/// What the requests of a lane need.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Needs {
    pub(crate) adapter: String,
    pub(crate) other_pools: Vec<String>,
    pub(crate) excluded: Vec<WorkerId>,
    /// The least `max_model_len`; 0 if every worker has enough.
    pub(crate) length: u32,
    pub(crate) may_split: bool,
    /// Whether they begin conversations, and so need room in the working set.
    pub(crate) begins: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct LaneId(u64);

#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) needs: Needs,
    /// The oldest first.
    pub(crate) waiting: BTreeSet<QueueId>,
}

/// What a request takes of its best worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    /// Its prefill as tokens, work and time.
    pub(crate) new_tokens: u32,
    pub(crate) work: u64,
    pub(crate) prefill_us: u64,
    /// Engine time until its response ends.
    pub(crate) engine_us: u64,
}

/// A waiting request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) claim: Claim,
    pub(crate) arrived: Micros,
    /// It goes before the requests of its flow with a later rank.
    pub(crate) rank: Micros,
    /// From this time it can't meet its target.
    pub(crate) late_from: Micros,
    pub(crate) size: Size,
    /// See [`Needs::begins`].
    pub(crate) begins: bool,
    /// The worker that it prefers to one with room, and when that choice is made again.
    pub(crate) pin: Option<(WorkerId, Micros)>,
    /// The mark and the worker of the turn that it continues.
    pub(crate) previous: Option<(BlockKey, WorkerId)>,
    /// It isn't examined again before this time.
    pub(crate) next_turn: Micros,
    pub(crate) flow: FlowKey,
    pub(crate) lane: LaneId,
}

impl Entry {
    pub(crate) fn is_late(&self) -> bool {
        self.flow.level.1
    }

    /// When it leaves, whatever its place.
    pub(crate) fn leaves_by(&self) -> Micros {
        let deadline = self.claim.deadline.map(|time| time.since(Micros(self.size.prefill_us)));
        self.arrived
            .plus(deadline.unwrap_or(Micros(u64::MAX)).min(self.claim.max_wait))
    }

    fn due(&self) -> Micros {
        let late_from = if self.is_late() {
            Micros(u64::MAX)
        } else {
            self.late_from
        };
        self.leaves_by().min(late_from)
    }
}

#[derive(Debug, Default)]
struct Flow {
    /// Engine time that it has used, divided by its weight.
    used_us: u64,
    /// The request with which it began to wait. It decides between flows that have used the same.
    since: Option<QueueId>,
    by_lane: BTreeMap<LaneId, BTreeSet<(Micros, QueueId)>>,
    /// Prefill time of its waiting requests.
    prefill_us: u64,
}

impl Flow {
    fn place(&self, key: FlowKey) -> Option<Place> {
        Some((key.level, self.used_us, self.since?, key.tenant))
    }
}

type Place = (Level, u64, QueueId, u64);

/// The queue of one pool.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The oldest first.
    pub(crate) entries: BTreeMap<QueueId, Entry>,
    pub(crate) lanes: BTreeMap<LaneId, Lane>,
    lane_ids: BTreeMap<Needs, LaneId>,
    flows: BTreeMap<FlowKey, Flow>,
    /// Flows with waiting requests, in the order of their turns.
    turns: BTreeSet<Place>,
    by_due: BTreeSet<(Micros, QueueId)>,
    /// The used time of the flow that last had its turn. A flow can't save up time while it sends nothing.
    clocks: BTreeMap<Level, u64>,
    pub(crate) backlog: Backlog,
    pub(crate) occupancy: Occupancy,
    /// Engine time that other requests get before the next overdue one goes first.
    pub(crate) overdue_debt_us: u64,
    /// One target after the last request that left in time for it. Until then, more of those are expected.
    pub(crate) in_time_until: Micros,
    /// The tenant of the last request that left, and until when the pool counts as shared by several.
    pub(crate) last_tenant: Option<u64>,
    pub(crate) shared_until: Micros,
}

impl Line {
    /// The flow of a claim, which exists afterwards.
    pub(crate) fn flow_of(&mut self, claim: &Claim, is_late: bool) -> FlowKey {
        let mut key = FlowKey {
            level: (Reverse(claim.class), is_late),
            tenant: claim.tenant,
        };
        if self.flows.len() >= FLOWS_MAX && !self.flows.contains_key(&key) {
            if self.turns.len() >= FLOWS_MAX / 2 {
                key.tenant = 0;
            } else {
                self.flows.retain(|_, flow| flow.since.is_some());
                let levels: BTreeSet<Level> = self.flows.keys().map(|key| key.level).collect();
                self.clocks.retain(|level, _| levels.contains(level));
            }
        }
        let flow = self.flows.entry(key).or_default();
        if flow.since.is_none() {
            flow.used_us = flow.used_us.max(self.clocks.get(&key.level).copied().unwrap_or(0));
        }
        key
    }

    /// Adds a request to the lane with these `needs`.
    pub(crate) fn insert(&mut self, id: QueueId, mut entry: Entry, needs: Needs) {
        *self.count_of(needs.begins) += 1;
        let unused = LaneId(self.lanes.last_key_value().map_or(0, |(last, _)| last.0 + 1));
        entry.lane = self.lane_ids.get(&needs).copied().unwrap_or(unused);
        let lane = self.lanes.entry(entry.lane).or_insert_with(|| {
            self.lane_ids.insert(needs.clone(), unused);
            Lane {
                needs,
                waiting: BTreeSet::new(),
            }
        });
        lane.waiting.insert(id);
        self.occupancy.add(&entry.claim);
        self.link(id, entry);
    }

    pub(crate) fn remove(&mut self, id: QueueId) -> Option<Entry> {
        let entry = self.unlink(id)?;
        self.occupancy.remove(&entry.claim);
        let lane = self.lanes.get_mut(&entry.lane)?;
        lane.waiting.remove(&id);
        let begins = lane.needs.begins;
        if lane.waiting.is_empty() {
            self.lane_ids.remove(&lane.needs);
            self.lanes.remove(&entry.lane);
        }
        *self.count_of(begins) -= 1;
        Some(entry)
    }

    fn count_of(&mut self, begins: bool) -> &mut u64 {
        match begins {
            true => &mut self.backlog.beginning,
            false => &mut self.backlog.continuing,
        }
    }

    /// Changes a waiting request. It stays in its lane.
    pub(crate) fn change(&mut self, id: QueueId, change: impl FnOnce(&mut Self, &mut Entry)) {
        if let Some(mut entry) = self.unlink(id) {
            change(self, &mut entry);
            self.link(id, entry);
        }
    }

    fn link(&mut self, id: QueueId, entry: Entry) {
        let flow = self.flows.entry(entry.flow).or_default();
        flow.by_lane.entry(entry.lane).or_default().insert((entry.rank, id));
        flow.prefill_us += entry.size.prefill_us;
        flow.since.get_or_insert(id);
        self.turns.extend(flow.place(entry.flow));
        self.by_due.insert((entry.due(), id));
        self.entries.insert(id, entry);
    }

    fn unlink(&mut self, id: QueueId) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.by_due.remove(&(entry.due(), id));
        let flow = self.flows.get_mut(&entry.flow)?;
        flow.prefill_us -= entry.size.prefill_us;
        let ranks = flow.by_lane.get_mut(&entry.lane)?;
        ranks.remove(&(entry.rank, id));
        if ranks.is_empty() {
            flow.by_lane.remove(&entry.lane);
        }
        if flow.by_lane.is_empty() {
            self.turns.remove(&flow.place(entry.flow)?);
            flow.since = None;
        }
        Some(entry)
    }

    /// Puts a request among the late ones. There, the least work goes first, and the oldest have the share of overdue requests.
    pub(crate) fn make_late(&mut self, entry: &mut Entry) {
        (entry.flow, entry.rank) = (self.flow_of(&entry.claim, true), Micros(entry.size.prefill_us));
    }

    /// Moves the requests that have become late behind the others. Returns one that may have to leave now.
    pub(crate) fn due(&mut self, now: Micros) -> Option<QueueId> {
        loop {
            let (_, id) = *self.by_due.first().filter(|(due, _)| *due <= now)?;
            let entry = self.entries.get(&id)?;
            if entry.claim.is_sheddable || entry.leaves_by() <= now {
                return Some(id);
            }
            self.change(id, Self::make_late);
        }
    }

    /// Shows `look` the requests in the order of their turns, until it has found one. Leaves out the `closed` lanes.
    pub(crate) fn find(
        &self,
        closed: &mut BTreeSet<LaneId>,
        mut look: impl FnMut(QueueId, &Entry, &mut BTreeSet<LaneId>) -> bool,
    ) -> Option<QueueId> {
        let mut heads = Vec::new();
        for &(level, _, _, tenant) in &self.turns {
            if closed.len() == self.lanes.len() {
                break;
            }
            let lanes = self.flows.get(&FlowKey { level, tenant })?.by_lane.iter();
            heads.clear();
            heads.extend(lanes.map(|(lane, ranks)| (*lane, ranks.iter(), ranks.first())));
            while let Some((_, rest, head)) = heads
                .iter_mut()
                .filter(|(lane, _, head)| head.is_some() && !closed.contains(lane))
                .min_by_key(|(_, _, head)| *head)
            {
                let &(_, id) = rest.next()?;
                *head = rest.clone().next();
                if look(id, self.entries.get(&id)?, closed) {
                    return Some(id);
                }
            }
        }
        None
    }

    /// A flow has its turn, and is charged for `engine_us`.
    pub(crate) fn on_turn(&mut self, key: FlowKey, weight: u32, engine_us: u64) {
        let used_us = self.flows.get(&key).map_or(0, |flow| flow.used_us);
        let clock = self.clocks.entry(key.level).or_default();
        *clock = used_us.max(*clock);
        self.charge(key, weight, 0, engine_us);
    }

    /// Changes what a request of a flow has used from `before_us` to `after_us`.
    pub(crate) fn charge(&mut self, key: FlowKey, weight: u32, before_us: u64, after_us: u64) {
        let Some(flow) = self.flows.get_mut(&key) else { return };
        if let Some(place) = flow.place(key) {
            self.turns.remove(&place);
        }
        let weight = u64::from(weight.max(1));
        flow.used_us = flow
            .used_us
            .saturating_add(after_us / weight)
            .saturating_sub(before_us / weight);
        self.turns.extend(flow.place(key));
    }

    /// Prefill time of all waiting requests.
    pub(crate) fn prefill_us(&self) -> u64 {
        self.waiting_flows().map(|(_, flow)| flow.prefill_us).sum()
    }

    fn waiting_flows(&self) -> impl Iterator<Item = (FlowKey, &Flow)> {
        let keys = self
            .turns
            .iter()
            .map(|&(level, _, _, tenant)| FlowKey { level, tenant });
        keys.filter_map(|key| Some((key, self.flows.get(&key)?)))
    }

    /// Prefill time of the requests that get their turn before a new `entry`.
    pub(crate) fn ahead_us(&self, entry: &Entry) -> u64 {
        let Some(own) = self.flows.get(&entry.flow) else {
            return 0;
        };
        // Few have a later rank than a new request.
        let behind = own
            .by_lane
            .values()
            .flat_map(|ranks| ranks.range((entry.rank, QueueId(u64::MAX))..));
        let behind_us: u64 = behind
            .filter_map(|(_, id)| Some(self.entries.get(id)?.size.prefill_us))
            .sum();
        let own_us = own.prefill_us - behind_us;
        let of_others = self
            .waiting_flows()
            .map(|(key, flow)| match key.level.cmp(&entry.flow.level) {
                std::cmp::Ordering::Less => flow.prefill_us,
                std::cmp::Ordering::Equal if key != entry.flow => flow.prefill_us.min(own_us + entry.size.prefill_us),
                std::cmp::Ordering::Equal | std::cmp::Ordering::Greater => 0,
            });
        own_us + of_others.sum::<u64>()
    }

    /// Age of the oldest request, of all or of those that begin a conversation.
    pub(crate) fn longest_wait(&self, now: Micros, only_beginning: bool) -> Micros {
        let lanes = self.lanes.values().filter(|lane| lane.needs.begins || !only_beginning);
        let oldest = lanes.filter_map(|lane| self.entries.get(lane.waiting.first()?));
        oldest.map(|entry| now.since(entry.arrived)).max().unwrap_or_default()
    }
}
