//! The requests that wait for one pool, in the order of dispatch.
//!
//! Higher classes go first, and within a class the requests that can still meet the TTFT SLO. Next, the tenant with the
//! least engine time per weight goes first. Within a tenant, the highest urgency goes first, and then the earliest rank.
//! The order among tenants is [weighted fair queueing](https://en.wikipedia.org/wiki/Weighted_fair_queueing), with engine time in place of bytes.
//!
//! Requests with the same requirements on a worker form a lane. A blocked lane is skipped as a whole, which avoids
//! head-of-line blocking.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::entry::{Entry, Hold, Needs};
use crate::fleet::classes::WaitingByClass;
use crate::load::class_load::ClassKey;
use crate::load::ledger::Backlog;
use crate::{Claim, Micros, Occupancy, QueueId};

/// Maximum number of flows with separate accounts in a pool. Further tenants share an account.
const FLOWS_MAX: usize = 4_096;
/// Maximum lead of a flow over the virtual clock, which a skipped flow holds back. New flows start at the clock.
const CREDIT_MAX_US: u64 = 60_000_000;

/// The requests of one tenant on one level. The smaller key goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FlowKey {
    level: Level,
    tenant: u64,
}

/// A class, and whether the requests are late.
type Level = (Reverse<i32>, bool);

/// The sort key of a request within its flow.
type FlowOrder = (Reverse<i64>, Micros, QueueId);

fn order_of(entry: &Entry) -> FlowOrder {
    (Reverse(entry.claim.urgency), entry.rank, entry.id)
}

impl FlowKey {
    pub(super) fn is_late(self) -> bool {
        self.level.1
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct LaneId(u64);

/// The blocked lanes, each with the highest blocked class.
pub(super) type Closed = BTreeMap<LaneId, i32>;

/// A scan's position in the line.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    pub(super) closed: Closed,
    /// For each flow and lane, the last request that has been passed over.
    passed: BTreeMap<(FlowKey, LaneId), FlowOrder>,
}

/// The requests of one flow in one lane, and their prefill time.
#[derive(Debug, Default)]
struct Ranks {
    waiting: BTreeSet<FlowOrder>,
    prefill_us: u64,
    /// See [`Entry::delay_us`].
    delay_us: u64,
}

#[derive(Debug, Default)]
struct Flow {
    /// Engine time used, divided by the tenant's weight.
    used_us: u64,
    /// The part of `used_us` that is an estimate for running requests. Estimates don't advance the clock, which can't
    /// go back.
    running_us: u64,
    /// The request with which the flow began to wait. The id breaks ties in `used_us`.
    since: Option<QueueId>,
    by_lane: BTreeMap<LaneId, Ranks>,
}

impl Flow {
    fn place(&self, key: FlowKey) -> Option<Place> {
        Some((key.level, self.used_us, self.since?, key.tenant))
    }
}

type Place = (Level, u64, QueueId, u64);

#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The oldest first.
    entries: BTreeMap<QueueId, Entry>,
    lanes: BTreeMap<LaneId, (Needs, BTreeSet<QueueId>)>,
    lane_ids: BTreeMap<Needs, LaneId>,
    /// No id is used twice, because a scan remembers lanes.
    last_lane: LaneId,
    flows: BTreeMap<FlowKey, Flow>,
    /// Flows with waiting requests, in the order of dispatch.
    turns: BTreeSet<Place>,
    by_due: BTreeSet<(Micros, QueueId)>,
    /// The virtual time of each level: the used time of the flow that was served last. A flow can't save up time while
    /// idle.
    clocks: BTreeMap<Level, u64>,
    /// Whether requests with different urgencies have waited together.
    has_urgencies: bool,
    pub(crate) backlog: Backlog,
    pub(super) by_class: WaitingByClass,
    pub(crate) occupancy: Occupancy,
}

impl Line {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn get(&self, id: QueueId) -> Option<&Entry> {
        self.entries.get(&id)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// The oldest request of each lane.
    pub(super) fn oldest(&self) -> impl Iterator<Item = &Entry> {
        self.lanes.values().filter_map(|(_, ids)| self.get(*ids.first()?))
    }

    pub(super) fn needs(&self, lane: LaneId) -> &Needs {
        &self.lanes[&lane].0
    }

    /// The lane that the requests of `lane` join after the maximum wait, if that lane exists.
    pub(super) fn lane_after_hold(&self, lane: LaneId) -> Option<LaneId> {
        let needs = Some(self.needs(lane)).filter(|needs| needs.hold == Hold::Possible)?;
        let hold = Hold::Ended;
        self.lane_ids.get(&Needs { hold, ..needs.clone() }).copied()
    }

    /// Whether the pool has had several tenants, classes or urgencies.
    pub(super) fn has_rivals(&self) -> bool {
        let mut clients = self.flows.keys().map(|key| (key.level.0, key.tenant));
        self.has_urgencies || clients.next().is_some_and(|first| clients.any(|other| other != first))
    }

    /// Whether a request is short, and other flows have at least three quarters of the waiting requests, including
    /// `other_queues`.
    pub(super) fn is_light(&self, entry: &Entry, other_queues: u64) -> bool {
        let lanes = self
            .flows
            .get(&entry.flow)
            .into_iter()
            .flat_map(|flow| flow.by_lane.values());
        let own: usize = lanes.map(|ranks| ranks.waiting.len()).sum();
        !entry.size.is_bulky && 4 * own <= self.entries.len() + other_queues as usize && self.has_rivals()
    }

    pub(super) fn highest_class(&self) -> Option<i32> {
        self.turns.first().map(|((class, _), ..)| class.0)
    }

    /// Returns the flow of a claim, creating the flow if needed.
    pub(super) fn flow_of(&mut self, claim: &Claim, is_late: bool) -> FlowKey {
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
    pub(super) fn insert(&mut self, mut entry: Entry, needs: Needs) -> LaneId {
        *self.backlog.count_of(entry.hold != Hold::None) += 1;
        let oldest = self.entries.values().next();
        self.has_urgencies |= oldest.is_some_and(|oldest| oldest.claim.urgency != entry.claim.urgency);
        self.last_lane.0 += 1;
        entry.lane = *self.lane_ids.entry(needs.clone()).or_insert(self.last_lane);
        let (_, ids) = self.lanes.entry(entry.lane).or_insert((needs, BTreeSet::new()));
        ids.insert(entry.id);
        self.occupancy.add(&entry.claim);
        *self.by_class.entry(ClassKey::of(&entry.claim)).or_default() += 1;
        let flow = self.flows.entry(entry.flow).or_default();
        let ranks = flow.by_lane.entry(entry.lane).or_default();
        ranks.waiting.insert(order_of(&entry));
        ranks.prefill_us += entry.size.prefill_us;
        ranks.delay_us += entry.delay_us();
        flow.since.get_or_insert(entry.id);
        self.turns.extend(flow.place(entry.flow));
        self.by_due.insert((entry.due(), entry.id));
        self.entries.insert(entry.id, entry);
        entry.lane
    }

    pub(super) fn remove(&mut self, id: QueueId) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        *self.backlog.count_of(entry.hold != Hold::None) -= 1;
        self.occupancy.remove(&entry.claim);
        *self.by_class.entry(ClassKey::of(&entry.claim)).or_default() -= 1;
        self.by_due.remove(&(entry.due(), id));
        let (needs, ids) = self.lanes.get_mut(&entry.lane)?;
        if ids.remove(&id) && ids.is_empty() {
            self.lane_ids.remove(needs);
            self.lanes.remove(&entry.lane);
        }
        let flow = self.flows.get_mut(&entry.flow)?;
        let ranks = flow.by_lane.get_mut(&entry.lane)?;
        ranks.prefill_us -= entry.size.prefill_us;
        ranks.delay_us -= entry.delay_us();
        if ranks.waiting.remove(&order_of(&entry)) && ranks.waiting.is_empty() {
            flow.by_lane.remove(&entry.lane);
        }
        if flow.by_lane.is_empty() {
            self.turns.remove(&flow.place(entry.flow)?);
            flow.since = None;
        }
        Some(entry)
    }

    /// Applies the time limits of a request that is out of the line. Among late requests, the least work goes first.
    pub(super) fn age(&mut self, now: Micros, entry: &mut Entry) {
        if now >= entry.late_from && !entry.flow.is_late() && self.has_less_urgent(entry) {
            // As a late request, it would wait behind each new request that its client has ranked lower.
            entry.late_from = Micros::NEVER;
        }
        if now >= entry.late_from {
            (entry.flow, entry.rank) = (self.flow_of(&entry.claim, true), Micros(entry.size.prefill_us));
        }
        if entry.hold == Hold::Possible && now >= entry.arrived.plus(entry.claim.max_wait) {
            entry.hold = Hold::Ended;
        }
    }

    /// Whether a less urgent request of the same tenant and class waits.
    fn has_less_urgent(&self, entry: &Entry) -> bool {
        let flows = [false, true].map(|is_late| FlowKey {
            level: (entry.flow.level.0, is_late),
            ..entry.flow
        });
        let flows = flows.iter().filter_map(|key| self.flows.get(key));
        let lanes = flows.flat_map(|flow| flow.by_lane.values());
        let mut lasts = lanes.filter_map(|ranks| ranks.waiting.last());
        self.has_urgencies && lasts.any(|(urgency, ..)| urgency.0 < entry.claim.urgency)
    }

    /// Applies the expired time limits. Returns a request that may have to be rejected as a result.
    pub(super) fn advance(&mut self, now: Micros) -> Option<QueueId> {
        loop {
            let (_, id) = *self.by_due.first().filter(|(due, _)| *due <= now)?;
            let mut entry = *self.get(id)?;
            if entry.claim.is_sheddable || entry.expires() <= now {
                return Some(id);
            }
            let mut needs = self.needs(entry.lane).clone();
            self.remove(id);
            self.age(now, &mut entry);
            needs.hold = entry.hold;
            self.insert(entry, needs);
        }
    }

    /// Calls `visit` for the requests in the order of dispatch, until `visit` returns `true`. Leaves out the closed
    /// lanes, and the requests that the `cursor` has passed.
    pub(super) fn find(
        &self,
        cursor: &mut Cursor,
        mut visit: impl FnMut(&Entry, &mut Closed) -> bool,
    ) -> Option<&Entry> {
        let Cursor { closed, passed } = cursor;
        let mut heads = Vec::new();
        for (key, flow) in self.waiting_flows() {
            let is_open = |lane: &LaneId, closed: &Closed| closed.get(lane) < Some(&key.level.0.0);
            if !self.lanes.keys().any(|lane| is_open(lane, closed)) {
                break;
            }
            heads.clear();
            heads.extend(flow.by_lane.iter().map(|(lane, ranks)| {
                let from = passed
                    .get(&(key, *lane))
                    .copied()
                    .map_or(Bound::Unbounded, Bound::Excluded);
                let mut rest = ranks.waiting.range((from, Bound::Unbounded));
                (*lane, rest.next(), rest)
            }));
            while let Some((lane, head, rest)) = heads
                .iter_mut()
                .filter(|(lane, head, _)| head.is_some() && is_open(lane, closed))
                .min_by_key(|(_, head, _)| *head)
            {
                let order = *std::mem::replace(head, rest.next())?;
                if let Some(entry) = self.get(order.2).filter(|entry| visit(entry, closed)) {
                    return Some(entry);
                }
                passed.insert((key, *lane), order);
            }
        }
        None
    }

    /// The last request of each flow, with the flow's level and length. A `new` request is the last of its urgency.
    pub(super) fn last_of_flows(&self, new: QueueId) -> impl Iterator<Item = ((Level, usize), &Entry)> {
        self.waiting_flows().filter_map(move |(key, flow)| {
            let lanes = || flow.by_lane.values().map(|ranks| &ranks.waiting);
            let last = self.get(lanes().filter_map(BTreeSet::last).max()?.2)?;
            let is_last = |new: &&Entry| new.flow == key && new.claim.urgency == last.claim.urgency;
            let last = self.get(new).filter(is_last).unwrap_or(last);
            Some(((key.level, lanes().map(BTreeSet::len).sum()), last))
        })
    }

    /// Charges a flow for a dispatch that is expected to take `engine_us`.
    pub(super) fn on_turn(&mut self, key: FlowKey, weight: u32, engine_us: u64) {
        let flow = self.flows.entry(key).or_default();
        let settled_us = flow.used_us.saturating_sub(flow.running_us);
        flow.running_us += engine_us / u64::from(weight.max(1));
        let place = |used_us| (key.level, used_us, QueueId(0), 0);
        let passed = self.turns.range(place(0)..place(settled_us)).next();
        let clock = self.clocks.entry(key.level).or_default();
        *clock = passed.map_or(settled_us, |first| first.1).max(*clock);
        let middle_us = *clock + CREDIT_MAX_US / 2;
        if settled_us > middle_us + CREDIT_MAX_US / 2 {
            // Move all leading flows back together, which keeps the order within the leaders and within the rest.
            let leads = |(other, flow): &(&FlowKey, &mut Flow)| other.level == key.level && flow.used_us > middle_us;
            (self.flows.iter_mut().filter(leads)).for_each(|(_, flow)| flow.used_us -= CREDIT_MAX_US / 4);
            self.turns = self.flows.iter().filter_map(|(key, flow)| flow.place(*key)).collect();
        }
        self.charge(key, weight, 0, engine_us);
    }

    /// Changes a flow's charge for a request from `before_us` to `after_us`.
    pub(super) fn charge(&mut self, key: FlowKey, weight: u32, before_us: u64, after_us: u64) {
        let Some(flow) = self.flows.get_mut(&key) else { return };
        if let Some(place) = flow.place(key) {
            self.turns.remove(&place);
        }
        let weight = u64::from(weight.max(1));
        flow.running_us = flow.running_us.saturating_sub(before_us / weight);
        flow.used_us = (flow.used_us.saturating_sub(before_us / weight)).saturating_add(after_us / weight);
        self.turns.extend(flow.place(key));
    }

    /// Prefill time of all waiting requests.
    pub(crate) fn prefill_us(&self) -> u64 {
        let lanes = self.waiting_flows().flat_map(|(_, flow)| flow.by_lane.values());
        lanes.map(|ranks| ranks.prefill_us).sum()
    }

    fn waiting_flows(&self) -> impl Iterator<Item = (FlowKey, &Flow)> {
        let keys = self.turns.iter().map(|&(level, .., tenant)| FlowKey { level, tenant });
        keys.filter_map(|key| Some((key, self.flows.get(&key)?)))
    }

    /// The [delay](Entry::delay_us) by the requests in `lane` that are dispatched before a new `entry`.
    pub(super) fn ahead_us(&self, entry: &Entry, lane: LaneId) -> u64 {
        let own_us = self.flows[&entry.flow].by_lane.get(&lane).map_or(0, |own| {
            // Few requests have a later rank than a new request.
            let behind = own.waiting.range(order_of(entry)..);
            own.delay_us - behind.map(|(.., id)| self.entries[id].delay_us()).sum::<u64>()
        });
        let of_flow = |(key, flow): (FlowKey, &Flow)| match (flow.by_lane.get(&lane), key.level) {
            _ if key == entry.flow => own_us,
            (Some(ranks), level) if level < entry.flow.level => ranks.delay_us,
            (Some(ranks), level) if level == entry.flow.level => ranks.delay_us.min(own_us + entry.delay_us()),
            _ => 0,
        };
        self.waiting_flows().map(of_flow).sum()
    }

    /// Age of the first request in the flow and the lane of `entry`.
    pub(super) fn wait_in_flow(&self, now: Micros, entry: &Entry) -> Micros {
        let first = self.flows[&entry.flow].by_lane[&entry.lane].waiting.first();
        first.map_or(Micros(0), |(.., id)| now.since(self.entries[id].arrived))
    }

    /// Age of the oldest request; with `only_beginning`, of the oldest request that begins a conversation.
    pub(crate) fn longest_wait(&self, now: Micros, only_beginning: bool) -> Micros {
        let oldest = self
            .oldest()
            .filter(|first| first.hold != Hold::None || !only_beginning);
        oldest.map(|entry| now.since(entry.arrived)).max().unwrap_or_default()
    }
}
