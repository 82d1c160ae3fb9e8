//! The requests that a scan has passed over. Each reserves one worker, against the same and lower classes.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::fit::{AdmissionRequest, Obstacle};
use super::view::WorkerView;
use crate::units::{PrefillSize, Work};

/// The requests of one class that reserve one worker. The size doesn't depend on the number of requests.
#[derive(Clone, Copy, Debug, Default)]
struct Reservers {
    class: i32,
    requests: u32,
    prefills: PrefillSize,
    /// Whether any request waits for something that every request takes, such as a slot.
    needs_next_place: bool,
    /// The least prefill work among the requests that wait for slack, and the fewest tokens among the requests that
    /// wait for memory.
    work_for_slack: Option<u64>,
    tokens_for_memory: Option<u32>,
    is_bulky_for_memory: bool,
}

/// The reservations by worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueReservations {
    workers: BTreeMap<WorkerId, Vec<Reservers>>,
    /// Per DP group, the highest class that waits for the group's prefills to end. Lower classes must not add prefills.
    groups: BTreeMap<u64, i32>,
}

impl QueueReservations {
    pub(crate) const NONE: &Self = &Self {
        workers: BTreeMap::new(),
        groups: BTreeMap::new(),
    };

    /// Reserves a worker for a request that waits because of `obstacle`.
    pub(super) fn reserve(&mut self, worker: WorkerId, admission: &AdmissionRequest, obstacle: Obstacle) {
        let own = self.of(worker, admission.precedence.class);
        let size = admission.size;
        own.requests += 1;
        // The engine computes other prompts first while an adapter has no slot.
        if obstacle != Obstacle::AdapterSlot {
            own.prefills += PrefillSize {
                tokens: size.new_tokens.into(),
                work: Work(size.work),
            };
        }
        match obstacle {
            Obstacle::Slots | Obstacle::Prefills | Obstacle::Steps | Obstacle::Headroom => own.needs_next_place = true,
            Obstacle::Responses => own.work_for_slack = Some(size.work.min(own.work_for_slack.unwrap_or(u64::MAX))),
            Obstacle::Memory => {
                own.tokens_for_memory = Some(size.start_tokens.min(own.tokens_for_memory.unwrap_or(u32::MAX)));
                own.is_bulky_for_memory |= size.is_bulky;
            }
            Obstacle::AdapterSlot
            | Obstacle::NotLent
            | Obstacle::OtherRanks
            | Obstacle::Reserved
            | Obstacle::WorkingSet => {}
        }
    }

    /// Closes a worker to all classes below `class`.
    pub(super) fn close_below(&mut self, worker: WorkerId, class: i32) {
        if let Some(lower) = class.checked_sub(1) {
            self.of(worker, lower).needs_next_place = true;
        }
    }

    /// Closes all ranks of a DP group to all classes below `class`.
    pub(super) fn close_group_below(&mut self, group: u64, class: i32) {
        let highest = self.groups.entry(group).or_insert(class);
        *highest = class.max(*highest);
    }

    fn of(&mut self, worker: WorkerId, class: i32) -> &mut Reservers {
        let all = self.workers.entry(worker).or_default();
        let at = all.iter().position(|own| own.class == class).unwrap_or_else(|| {
            all.push(Reservers {
                class,
                ..Reservers::default()
            });
            all.len() - 1
        });
        &mut all[at]
    }

    fn against(&self, worker: WorkerId, class: i32) -> impl Iterator<Item = &Reservers> {
        let all = self.workers.get(&worker).into_iter().flatten();
        all.filter(move |first| first.class >= class)
    }

    /// Whether a request would delay a request that has reserved the worker. A much smaller prompt takes little of the
    /// awaited slack or memory, and may pass.
    pub(super) fn is_delayed_by(&self, admission: &AdmissionRequest, worker: &WorkerView) -> bool {
        let size = admission.size;
        let highest = worker.group.and_then(|group| self.groups.get(&group));
        highest.is_some_and(|class| *class > admission.precedence.class)
            || self.against(worker.id, admission.precedence.class).any(|first| {
                let takes_their_memory = |tokens: u32| worker.is_much_memory(size) || size.start_tokens > tokens / 2;
                first.needs_next_place
                    || first.work_for_slack.is_some_and(|work| size.work > work / 2)
                    || first.tokens_for_memory.is_some_and(takes_their_memory)
            })
    }

    /// The workers for whose memory a bulky prompt waits, with the highest such class.
    pub(super) fn for_memory(&self) -> impl Iterator<Item = (WorkerId, i32)> {
        let class = |first: &Reservers| first.is_bulky_for_memory.then_some(first.class);
        (self.workers.iter()).filter_map(move |(id, all)| Some((*id, all.iter().filter_map(class).max()?)))
    }

    /// The number of requests that reserve a worker against a class, and their prefills.
    pub(crate) fn waiting_for(&self, worker: WorkerId, class: i32) -> (u32, PrefillSize) {
        let mut requests = 0;
        let mut prefills = PrefillSize::default();
        for first in self.against(worker, class) {
            requests += first.requests;
            prefills += first.prefills;
        }
        (requests, prefills)
    }
}
