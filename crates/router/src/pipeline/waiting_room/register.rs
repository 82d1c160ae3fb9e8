//! The requests that wait in this router, with the reason and the start of each wait.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_routing::{Claim, IN_USE_FOR, Micros, Occupancy, QueueId, QueueLimits, Refusal, Status, WaitReason};
use parking_lot::Mutex;

use crate::error::ApiError;
use crate::fleet::routing_core::RoutingCore;
use crate::live::Live;
use crate::metrics::Metrics;
use crate::metrics::exits::Left;
use crate::metrics::queue::QueueMetrics;
use crate::pipeline::admit::limit::Limit;
use crate::pipeline::admit::party::Party;
use crate::pipeline::admit::shares::{Portion, Shares};
use crate::pipeline::choose::Waited;
use crate::pipeline::choose::decision::refused;
use crate::pipeline::prepare::Parsed;
use crate::pipeline::queue::settings;
use crate::pipeline::track::journal::Journal;

/// The waiting requests.
pub(crate) struct Register {
    live: Arc<Live>,
    metrics: QueueMetrics,
    state: Mutex<State>,
}

/// The key by which waiting requests are grouped. All parts come from the configuration or the fleet, so the number of
/// groups is bounded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    pub pool: String,
    pub class: i32,
    /// Empty without tenants.
    pub tenant: String,
}

/// The requests of one group that wait for one reason.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub requests: usize,
    pub longest: Duration,
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.longest = self.longest.max(other.longest);
    }
}

/// The seats that a tally reads at a time.
const SEATS_PER_LOCK: usize = 512;

pub(crate) type Tallies = BTreeMap<(Group, WaitReason), Tally>;

#[derive(Default)]
struct State {
    seats: BTreeMap<u64, Entry>,
    /// Of the requests without an engine. The routing core counts the others.
    occupancy: Occupancy,
    without_engine: HashMap<String, usize>,
    /// When a request last found no engine in a known pool.
    asked: HashMap<String, Instant>,
    /// The longest waits that have ended since the last sample.
    ended: Tallies,
}

struct Entry {
    group: Group,
    since: Instant,
    place: Where,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Where {
    Entering,
    Queued(QueueId),
    NoEngine,
}

/// One request's wait, for operators, the access log, a span and a metric. The wait ends when this is dropped.
pub(crate) struct Seat {
    register: Arc<Register>,
    number: u64,
    pool: String,
    /// The name in the request.
    pub(super) model: Option<String>,
    claim: Claim,
    since: Instant,
    reason: Option<WaitReason>,
    span: tracing::Span,
    /// Counts the request's place and bytes for its party.
    _portions: Option<[Portion; 2]>,
    /// The exit reason that is recorded if the wait ends now.
    pub(super) left: Left,
}

/// Identifies a seat. Numbers are used again.
#[derive(Clone, Copy)]
pub(crate) struct SeatId {
    number: u64,
    since: Instant,
}

impl Register {
    fn limits(&self) -> QueueLimits {
        settings::limits(&self.live.host, &self.live.sections().queue)
    }

    pub(super) fn new(live: Arc<Live>, metrics: &Metrics) -> Self {
        Self {
            live,
            metrics: metrics.queue.clone(),
            state: Mutex::default(),
        }
    }

    pub(super) fn seat(self: &Arc<Self>, pool: &str, request: &Parsed) -> Seat {
        let group = Group {
            pool: pool.to_owned(),
            class: request.claim.class,
            tenant: request
                .tenant
                .as_ref()
                .map(|tenant| tenant.name.clone())
                .unwrap_or_default(),
        };
        let since = Instant::now();
        let place = Where::Entering;
        let mut state = self.state.lock();
        let number = state.seats.last_key_value().map_or(0, |(last, _)| last + 1);
        state.seats.insert(number, Entry { group, since, place });
        Seat {
            register: Arc::clone(self),
            number,
            pool: pool.to_owned(),
            model: request.name().map(str::to_owned),
            claim: request.claim,
            since,
            reason: None,
            _portions: None,
            left: Left::ClientGone,
            span: tracing::info_span!("queue", reason = tracing::field::Empty),
        }
    }

    /// A request has found no engine in a pool.
    pub(super) fn note_demand(&self, pool: &str) {
        self.state.lock().asked.insert(pool.to_owned(), Instant::now());
    }

    /// The number of requests that wait for an engine of a pool, and whether any request waits or has lately found no
    /// engine there.
    pub(crate) fn without_engine(&self, pool: &str) -> (usize, bool) {
        let state = self.state.lock();
        let is_recent = |asked: &Instant| asked.elapsed() < Duration::from_micros(IN_USE_FOR.0);
        let waiting = state.without_engine.get(pool).copied().unwrap_or(0);
        (waiting, waiting > 0 || state.asked.get(pool).is_some_and(is_recent))
    }

    /// Why a request waits now; `None` if its wait is over.
    pub(crate) fn wait_reason(&self, seat: SeatId, routing: &RoutingCore) -> Option<WaitReason> {
        let locked = routing.lock();
        let state = self.state.lock();
        let entry = state
            .seats
            .get(&seat.number)
            .filter(|entry| entry.since == seat.since)?;
        // A request whose turn has come may return to the queue.
        Some(entry.reason(locked.status()).unwrap_or(WaitReason::Busy))
    }

    /// The requests that wait now. Requests need both locks, so these are released after every few hundred seats.
    pub(crate) fn tallies(&self, routing: &RoutingCore) -> Tallies {
        let mut tallies = Tallies::new();
        let mut from = Some(0);
        while let Some(first) = from {
            let locked = routing.lock();
            let status = locked.status();
            let state = self.state.lock();
            let mut seats = state.seats.range(first..);
            let mut by_group: BTreeMap<(&Group, WaitReason), Tally> = BTreeMap::new();
            for (_, entry) in seats.by_ref().take(SEATS_PER_LOCK) {
                if let Some(reason) = entry.reason(status) {
                    let longest = entry.since.elapsed();
                    by_group
                        .entry((&entry.group, reason))
                        .or_default()
                        .add(Tally { requests: 1, longest });
                }
            }
            for ((group, reason), part) in by_group {
                tallies.entry((group.clone(), reason)).or_default().add(part);
            }
            from = seats.next().map(|(number, _)| *number);
        }
        tallies
    }

    /// The longest waits that have ended since the last call.
    pub(crate) fn take_ended(&self) -> Tallies {
        std::mem::take(&mut self.state.lock().ended)
    }
}

impl Entry {
    fn reason(&self, status: Status<'_>) -> Option<WaitReason> {
        match self.place {
            Where::Entering => None,
            Where::Queued(id) => status.wait_reason(&self.group.pool, id),
            Where::NoEngine => Some(WaitReason::NoEngine),
        }
    }
}

impl State {
    fn set(&mut self, number: u64, claim: &Claim, place: Where) {
        let Some(entry) = self.seats.get_mut(&number) else {
            return;
        };
        if std::mem::replace(&mut entry.place, place) == Where::NoEngine {
            self.occupancy.remove(claim);
            count_down(&mut self.without_engine, &entry.group.pool);
            self.asked.insert(entry.group.pool.clone(), Instant::now());
        }
        if place == Where::NoEngine {
            self.occupancy.add(claim);
            *self.without_engine.entry(entry.group.pool.clone()).or_default() += 1;
        }
    }

    fn move_to(&mut self, number: u64, pool: &str) {
        let Some(entry) = self.seats.get_mut(&number) else {
            return;
        };
        if entry.place == Where::NoEngine {
            count_down(&mut self.without_engine, &entry.group.pool);
            *self.without_engine.entry(pool.to_owned()).or_default() += 1;
        }
        pool.clone_into(&mut entry.group.pool);
    }
}

fn count_down(counts: &mut HashMap<String, usize>, pool: &str) {
    match counts.get_mut(pool) {
        Some(count @ 2..) => *count -= 1,
        Some(_) | None => _ = counts.remove(pool),
    }
}

impl Seat {
    pub(super) fn id(&self) -> SeatId {
        SeatId {
            number: self.number,
            since: self.since,
        }
    }

    pub(super) fn pool(&self) -> &str {
        &self.pool
    }

    /// The request's name refers to `pool` now. Returns whether that is another pool.
    pub(super) fn move_to(&mut self, pool: &str) -> bool {
        if self.pool == pool {
            return false;
        }
        pool.clone_into(&mut self.pool);
        self.register.state.lock().move_to(self.number, pool);
        true
    }

    pub(super) fn claim(&self) -> Claim {
        self.claim
    }

    /// Replaces the claim of a request that is queued. Returns whether that is a change.
    pub(super) fn set_claim(&mut self, claim: Claim) -> bool {
        if std::mem::replace(&mut self.claim, claim) == claim {
            return false;
        }
        if let Some(entry) = self.register.state.lock().seats.get_mut(&self.number) {
            entry.group.class = claim.class;
        }
        true
    }

    pub(super) fn waited(&self) -> Duration {
        self.since.elapsed()
    }

    /// Fails if the wait exceeds the party's share of the queue. A request that waits for an engine isn't queued.
    pub(super) fn take_portions(
        &mut self,
        shares: &Arc<Shares>,
        party: &Party,
        is_queued: bool,
    ) -> Result<(), ApiError> {
        // A queue that rejects makes room when it is needed, by displacing the requests that rank last.
        let may_be_displaced = self.register.limits().refuses && is_queued;
        let take = |limit, amount| match may_be_displaced {
            true => Ok(shares.hold(party, limit, amount)),
            false => shares.take(party, limit, amount),
        };
        self._portions = Some([take(Limit::QueuePlaces, 1)?, take(Limit::QueueBytes, self.claim.bytes)?]);
        Ok(())
    }

    /// The request has a place in the queue.
    pub(super) fn queued(&self, id: QueueId) {
        self.register
            .state
            .lock()
            .set(self.number, &self.claim, Where::Queued(id));
    }

    /// The request waits for an engine, within the limits of the queue. Otherwise the request fails, by default with
    /// `error`.
    pub(super) fn without_engine(&mut self, error: ApiError) -> Result<(), ApiError> {
        let limits = self.register.limits();
        let mut state = self.register.state.lock();
        state.set(self.number, &self.claim, Where::NoEngine);
        if limits.are_exceeded([&state.occupancy], self.claim.owner) == (false, false) {
            return Ok(());
        }
        state.set(self.number, &self.claim, Where::Entering);
        self.left = Left::Full;
        Err(if limits.refuses {
            refused(Refusal::Full(Micros(u64::MAX)))
        } else {
            error
        })
    }

    /// The wait ends with an error.
    pub(super) fn fail(&mut self, error: ApiError) -> ApiError {
        self.left = error.left.unwrap_or(Left::NoWorker);
        error
    }

    /// Records the wait so far. The first reason stays.
    pub(super) fn note(&mut self, reason: WaitReason, journal: &mut Journal) -> Waited {
        let time = self.since.elapsed();
        let reason = *self.reason.get_or_insert(reason);
        journal.waited(time, reason.as_str());
        Waited { time, reason }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let waited = self.waited();
        let mut state = self.register.state.lock();
        state.set(self.number, &self.claim, Where::Entering);
        if let Some((entry, reason)) = state.seats.remove(&self.number).zip(self.reason) {
            let tally = state.ended.entry((entry.group, reason)).or_default();
            tally.longest = tally.longest.max(waited);
            self.span.record("reason", reason.as_str());
        }
        drop(state);
        // A span's end time is the time of the last entry.
        self.span.in_scope(|| ());
        self.register.metrics.count_exit(&self.pool, self.left);
        self.register.metrics.wait_seconds.observe(waited.as_secs_f64());
    }
}
