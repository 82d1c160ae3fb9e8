//! The requests that wait in a router, in the order in which they get their turn.
//!
//! Higher classes go first. Within a class, the tenant goes first that has used the least engine time for its weight. Within a
//! tenant, little uncached work goes first, and waiting makes up for work. `routing/admission.rs` says when a request leaves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_index::WorkerId;

use crate::{Micros, Occupancy};

/// A second of prefill ranks like arriving this many seconds later. Under lasting overload, larger values serve more
/// requests in time, and make long prompts wait longer. Otherwise the value hardly matters.
const WORK_WEIGHT: u64 = 400;
/// Maximum number of tenants that are told apart in a pool. Further ones count as one.
const FLOWS_MAX: usize = 1_024;

/// Names a waiting request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct QueueId(pub(crate) u64);

/// Who sends a request, and what it may wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The tenant, as any number.
    pub tenant: u64,
    /// Whose part of the queue's limits it takes. Several tenants can have one owner.
    pub owner: u64,
    /// The tenant's weight, from 1.
    pub weight: u32,
    /// Higher classes go first.
    pub class: i32,
    /// Time from now within which it needs its first token, or is refused.
    pub deadline: Option<Micros>,
    /// Time after which it is sent in any case.
    pub max_wait: Micros,
    /// Memory that it holds while it waits.
    pub bytes: u64,
}

impl Default for Claim {
    fn default() -> Self {
        Self {
            tenant: 0,
            owner: 0,
            weight: 1,
            class: 0,
            deadline: None,
            max_wait: Micros(u64::MAX),
            bytes: 0,
        }
    }
}

impl Claim {
    /// What is left of it when it has `waited` elsewhere.
    #[must_use]
    pub fn after(self, waited: Micros) -> Self {
        Self {
            deadline: self.deadline.map(|deadline| deadline.since(waited)),
            max_wait: self.max_wait.since(waited),
            ..self
        }
    }
}

/// Why a request waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitReason {
    /// The engines have enough to do.
    Busy,
    /// Its prompt would evict those of conversations that are about to be continued.
    WorkingSet,
    /// Its pool has no engine yet. It then waits outside of the routing core.
    NoEngine,
}

impl WaitReason {
    /// The name in logs, metrics and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Busy => "engines_busy",
            Self::WorkingSet => "working_set",
            Self::NoEngine => "no_engine",
        }
    }
}

/// The requests of one tenant in one class. The greater key is the lower class.
pub(crate) type FlowKey = (Reverse<i32>, u64);

/// A waiting request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) flow: FlowKey,
    pub(crate) claim: Claim,
    pub(crate) arrived: Micros,
    /// Its prefill on the best worker, as tokens, work and time.
    pub(crate) new_tokens: u32,
    pub(crate) work: u64,
    pub(crate) prefill_us: u64,
    /// The part of that time which counts for its rank.
    pub(crate) ranked_us: u64,
    /// Tokens that it would add to the working set, if it waits for room there.
    pub(crate) held: Option<u64>,
    pub(crate) was_held: bool,
    /// The worker that it waits for, and when that choice is made again.
    pub(crate) pin: Option<(WorkerId, Micros)>,
}

impl Entry {
    pub(crate) fn rank(&self) -> u64 {
        self.arrived
            .0
            .saturating_add(self.ranked_us.saturating_mul(WORK_WEIGHT))
    }

    /// When it leaves in any case.
    fn due(&self) -> Micros {
        let latest = self
            .claim
            .deadline
            .map(|deadline| deadline.since(Micros(self.prefill_us)));
        self.arrived
            .plus(latest.unwrap_or(self.claim.max_wait).min(self.claim.max_wait))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// Engine time that it has used, divided by its weight.
    pub(crate) used_us: u64,
    /// Requests that wait for an engine, by rank, and for the working set, by age.
    pub(crate) ready: BTreeSet<(u64, QueueId)>,
    pub(crate) held: BTreeSet<QueueId>,
    /// Prefill time of the ready ones.
    pub(crate) ready_us: u64,
    /// Recent share of its requests that continued a conversation.
    pub(crate) reuse: f32,
}

impl Flow {
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.held.len()
    }
}

/// The queue of one pool.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The oldest first.
    pub(crate) entries: BTreeMap<QueueId, Entry>,
    pub(crate) flows: BTreeMap<FlowKey, Flow>,
    /// Flows with waiting requests.
    active: BTreeSet<FlowKey>,
    by_due: BTreeSet<(Micros, QueueId)>,
    /// For each class, the used time of the flow that last had its turn. A flow can't save up time while it sends nothing.
    clocks: BTreeMap<i32, u64>,
    pub(crate) held: usize,
    pub(crate) occupancy: Occupancy,
    /// Time from which the next overdue request may go first.
    pub(crate) overdue_from: Micros,
}

impl Line {
    /// The flow of a claim, which exists afterwards.
    pub(crate) fn flow_of(&mut self, claim: &Claim) -> FlowKey {
        let mut key = (Reverse(claim.class), claim.tenant);
        if self.flows.len() >= FLOWS_MAX && !self.flows.contains_key(&key) {
            self.flows.retain(|_, flow| flow.len() > 0);
            self.clocks
                .retain(|class, _| self.flows.keys().any(|key| key.0.0 == *class));
            key.1 = if self.flows.len() >= FLOWS_MAX / 2 { 0 } else { key.1 };
        }
        let flow = self.flows.entry(key).or_default();
        if flow.len() == 0 {
            flow.used_us = flow.used_us.max(self.clocks.get(&claim.class).copied().unwrap_or(0));
        }
        key
    }

    pub(crate) fn insert(&mut self, id: QueueId, entry: Entry) {
        let flow = self.flows.entry(entry.flow).or_default();
        if entry.held.is_some() {
            flow.held.insert(id);
            self.held += 1;
        } else {
            flow.ready.insert((entry.rank(), id));
            flow.ready_us += entry.prefill_us;
        }
        self.occupancy.add(&entry.claim);
        self.active.insert(entry.flow);
        self.by_due.insert((entry.due(), id));
        self.entries.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: QueueId) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        let flow = self.flows.get_mut(&entry.flow)?;
        if flow.held.remove(&id) {
            self.held -= 1;
        } else if flow.ready.remove(&(entry.rank(), id)) {
            flow.ready_us -= entry.prefill_us;
        }
        self.occupancy.remove(&entry.claim);
        if flow.len() == 0 {
            self.active.remove(&entry.flow);
        }
        self.by_due.remove(&(entry.due(), id));
        Some(entry)
    }

    /// A request whose deadline or longest wait has come.
    pub(crate) fn due(&self, now: Micros) -> Option<QueueId> {
        self.by_due.first().filter(|(due, _)| *due <= now).map(|(_, id)| *id)
    }

    /// The flows with waiting requests, in the order of their turns.
    pub(crate) fn in_turn(&self) -> Vec<(FlowKey, &Flow)> {
        let mut flows: Vec<_> = self
            .active
            .iter()
            .filter_map(|key| Some((*key, self.flows.get(key)?)))
            .collect();
        flows.sort_by_key(|(key, flow)| (key.0, flow.used_us));
        flows
    }

    /// Whether `first` has its turn before `second`.
    pub(crate) fn precedes(&self, first: FlowKey, second: FlowKey) -> bool {
        let place = |key: FlowKey| (key.0, self.flows.get(&key).map_or(u64::MAX, |flow| flow.used_us));
        place(first) < place(second)
    }

    /// A flow has its turn. `continues`: the request continues a conversation.
    pub(crate) fn on_turn(&mut self, key: FlowKey, continues: bool) {
        let Some(flow) = self.flows.get_mut(&key) else { return };
        flow.reuse += (f32::from(u8::from(continues)) - flow.reuse) / 64.0;
        let clock = self.clocks.entry(key.0.0).or_default();
        *clock = flow.used_us.max(*clock);
    }

    /// Changes what a request of a flow has used from `before_us` to `after_us`.
    pub(crate) fn charge(&mut self, key: FlowKey, weight: u32, before_us: u64, after_us: u64) {
        if let Some(flow) = self.flows.get_mut(&key) {
            let weight = u64::from(weight.max(1));
            flow.used_us = flow
                .used_us
                .saturating_add(after_us / weight)
                .saturating_sub(before_us / weight);
        }
    }

    /// Prefill time of the requests that get their turn before `entry`.
    pub(crate) fn ahead_us(&self, entry: &Entry) -> u64 {
        const COUNTED_MAX: usize = 512;
        let Some(own) = self.flows.get(&entry.flow) else {
            return 0;
        };
        let before = || own.ready.range(..(entry.rank(), QueueId(0)));
        let own_us = match before().nth(COUNTED_MAX) {
            Some(_) => own.ready_us,
            None => before()
                .filter_map(|(_, id)| self.entries.get(id))
                .map(|other| other.prefill_us)
                .sum(),
        };
        let of_others = self
            .in_turn()
            .into_iter()
            .map(|(key, flow)| match key.0.cmp(&entry.flow.0) {
                std::cmp::Ordering::Less => flow.ready_us,
                std::cmp::Ordering::Equal if key != entry.flow => flow.ready_us.min(own_us + entry.prefill_us),
                std::cmp::Ordering::Equal | std::cmp::Ordering::Greater => 0,
            });
        own_us + of_others.sum::<u64>()
    }
}
