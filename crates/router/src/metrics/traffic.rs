//! Counts requests, tokens, latencies and SLO outcomes by pool, priority class and tenant. The metrics with these
//! labels and the console's table are sums of these counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};

use super::deleted::{DELETED, Existing, Unused};
use super::distribution::{Distribution, Latency};
use super::targets::Outcome;
use crate::pages::traffic::{Row, Table};

/// Maximum number of groups, of at most 5 kB each. Further requests count for the pool [`OTHER`].
const GROUPS_MAX: usize = 20_000;
const OTHER: &str = "other";
/// Recent figures cover between one and two of these steps.
const STEP: Duration = Duration::from_secs(120);

/// The names of a group. All come from the configuration or the fleet. A name that doesn't apply is empty.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Names<'a> {
    pub pool: &'a str,
    pub class: &'a str,
    pub tenant: &'a str,
}

/// The requests of one tenant to one pool, in one class.
pub(crate) struct Group {
    pool: String,
    class: String,
    tenant: String,
    /// Whether the class is meant to wait. A gateway's objective may change its priority.
    is_batch: AtomicBool,
    counts: Mutex<Counts>,
    /// The counts at the last two steps, the earlier one first.
    earlier: Mutex<[Counts; 2]>,
    unused: Unused,
}

impl Names<'_> {
    /// Whether the counts are those of deleted tenants or models.
    pub(super) fn is_deleted(self) -> bool {
        self.pool == DELETED || self.tenant == DELETED
    }
}

impl Group {
    fn new(names: Names<'_>, is_batch: bool) -> Arc<Self> {
        Arc::new(Self {
            pool: names.pool.to_owned(),
            class: names.class.to_owned(),
            tenant: names.tenant.to_owned(),
            is_batch: is_batch.into(),
            counts: Mutex::default(),
            earlier: Mutex::default(),
            unused: Unused::default(),
        })
    }

    /// Adds all counts of another group, also the earlier ones.
    fn inherit(&self, other: &Self) {
        let (mut earlier, zero) = (self.earlier.lock(), Counts::default());
        for (own, others) in earlier.iter_mut().zip(other.earlier.lock().iter()) {
            own.add_increase(others, &zero);
        }
        self.counts().add_increase(&other.counts(), &zero);
    }

    pub(crate) fn names(&self) -> Names<'_> {
        Names {
            pool: &self.pool,
            class: &self.class,
            tenant: &self.tenant,
        }
    }

    pub(crate) fn is_batch(&self) -> bool {
        self.is_batch.load(Ordering::Relaxed)
    }

    /// The counts since the router's start.
    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }

    /// The [recent](Period::Recent) requests with [too long prefills](Counts::too_long), and all that had an SLO.
    pub(crate) fn too_long_and_judged(&self) -> [u64; 2] {
        let of = |counts: &Counts| [counts.too_long, counts.outcomes.iter().sum()];
        let before = of(&self.earlier.lock()[0]);
        let now = of(&self.counts());
        [0, 1].map(|at| now[at] - before[at])
    }
}

/// What the requests of a group add up to.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    pub requests: u64,
    /// Requests that got status 429 or 5xx, or whose response broke off.
    pub failed: u64,
    /// Requests that got another status of 400 or above, such as for a prompt that is too long.
    pub invalid: u64,
    pub input_tokens: u64,
    pub output_tokens: u64,
    /// The TTFT SLO of the last request.
    pub ttft_slo: Option<Duration>,
    /// Late requests whose prefill alone exceeds their TTFT SLO.
    pub too_long: u64,
    /// In the order of [`Outcome::ALL`].
    pub(super) outcomes: [u64; 4],
    latencies: [Distribution; 3],
}

impl Counts {
    pub(crate) fn observe(&mut self, latency: Latency, time: Duration) {
        self.latencies[latency as usize].observe(latency, time);
    }

    pub(crate) fn judge(&mut self, outcome: Outcome) {
        self.outcomes[outcome as usize] += 1;
    }

    pub(super) fn latency(&self, latency: Latency) -> &Distribution {
        &self.latencies[latency as usize]
    }

    /// Adds the increase from `before` to `now`.
    fn add_increase(&mut self, now: &Self, before: &Self) {
        self.requests += now.requests - before.requests;
        self.failed += now.failed - before.failed;
        self.invalid += now.invalid - before.invalid;
        self.too_long += now.too_long - before.too_long;
        self.input_tokens += now.input_tokens - before.input_tokens;
        self.output_tokens += now.output_tokens - before.output_tokens;
        for (at, count) in self.outcomes.iter_mut().enumerate() {
            *count += now.outcomes[at] - before.outcomes[at];
        }
        for (at, distribution) in self.latencies.iter_mut().enumerate() {
            distribution.add(&now.latencies[at]);
            distribution.subtract(&before.latencies[at]);
        }
    }
}

/// The time that figures cover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Period {
    /// The last two to four minutes.
    Recent,
    SinceStart,
}

impl Row {
    fn new(group: &Group, counts: &Counts) -> Self {
        let ms = |latency, share| {
            let seconds = counts.latency(latency).quantile(latency, share)?;
            Some((seconds * 1e5).round() / 100.0)
        };
        Self {
            pool: group.pool.clone(),
            class: group.class.clone(),
            tenant: group.tenant.clone(),
            is_batch: group.is_batch(),
            requests: counts.requests,
            failed: counts.failed,
            invalid: counts.invalid,
            input_tokens: counts.input_tokens,
            output_tokens: counts.output_tokens,
            slo_requests: counts.outcomes.iter().sum(),
            slo_met: counts.outcomes[Outcome::InTime as usize],
            ttft_p50_ms: ms(Latency::Ttft, 0.5),
            ttft_p95_ms: ms(Latency::Ttft, 0.95),
            tpot_p50_ms: ms(Latency::Tpot, 0.5),
            tpot_p95_ms: ms(Latency::Tpot, 0.95),
            duration_p50_ms: ms(Latency::Duration, 0.5),
            duration_p95_ms: ms(Latency::Duration, 0.95),
            ttft_buckets: counts.latency(Latency::Ttft).used_buckets(Latency::Ttft),
            tpot_buckets: counts.latency(Latency::Tpot).used_buckets(Latency::Tpot),
        }
    }
}

/// All groups.
pub(crate) struct Traffic {
    /// Sorted by name.
    groups: ArcSwap<Vec<Arc<Group>>>,
    started: Instant,
    /// The times of the last two steps, the earlier one first. The lock also serializes changes of `groups`.
    steps: Mutex<[Instant; 2]>,
}

impl Traffic {
    pub(super) fn new(started: Instant) -> Self {
        Self {
            groups: ArcSwap::default(),
            started,
            steps: Mutex::new([started; 2]),
        }
    }

    /// The group with these names, which is made if it is new.
    pub(crate) fn group(&self, names: Names<'_>, is_batch: bool) -> Arc<Group> {
        let groups = self.groups.load();
        let Ok(at) = groups.binary_search_by(|group| group.names().cmp(&names)) else {
            return self.add_group(names, is_batch);
        };
        if groups[at].is_batch() != is_batch {
            groups[at].is_batch.store(is_batch, Ordering::Relaxed);
        }
        Arc::clone(&groups[at])
    }

    fn add_group(&self, mut names: Names<'_>, mut is_batch: bool) -> Arc<Group> {
        let _changing = self.steps.lock();
        let groups = self.groups.load_full();
        if groups.len() >= GROUPS_MAX {
            names = Names {
                pool: OTHER,
                ..Names::default()
            };
            is_batch = false;
        }
        let at = match groups.binary_search_by(|group| group.names().cmp(&names)) {
            Ok(at) => return Arc::clone(&groups[at]),
            Err(at) => at,
        };
        let new = Group::new(names, is_batch);
        let mut groups = Vec::clone(&groups);
        groups.insert(at, Arc::clone(&new));
        self.groups.store(Arc::new(groups));
        new
    }

    /// Moves the counts of deleted names to their heirs.
    pub(super) fn forget_deleted(&self, existing: Existing<'_>, now: Instant) {
        let _changing = self.steps.lock();
        let groups = self.groups.load_full();
        let mut kept = BTreeMap::new();
        let mut ended = Vec::new();
        for group in groups.iter() {
            let has_request = Arc::strong_count(group) > 1;
            let heir = group
                .unused
                .heir([&group.pool, &group.tenant], has_request, existing, now);
            match heir.filter(|_| group.pool != OTHER) {
                Some([pool, tenant]) => ended.push((
                    group,
                    Names {
                        pool,
                        tenant,
                        ..group.names()
                    },
                )),
                None => drop(kept.insert(group.names(), Arc::clone(group))),
            }
        }
        if ended.is_empty() {
            return;
        }

        // A scrape may still read the old list, so no group in it changes.
        let mut heirs = BTreeMap::new();
        for (group, names) in ended {
            let heir = heirs.entry(names).or_insert_with(|| {
                let heir = Group::new(names, group.is_batch());
                kept.get(&names).inspect(|earlier| heir.inherit(earlier));
                heir
            });
            heir.inherit(group);
        }
        kept.extend(heirs);
        self.groups.store(Arc::new(kept.into_values().collect()));
    }

    pub(crate) fn groups(&self) -> Arc<Vec<Arc<Group>>> {
        self.groups.load_full()
    }

    /// Whether a batch class has had a request.
    pub(crate) fn has_batch_class(&self) -> bool {
        self.groups.load().iter().any(|group| group.is_batch())
    }

    /// The number of a pool's requests that had an SLO, and the number that missed an SLO.
    pub(crate) fn judged_and_missed(&self, pool: &str) -> (u64, u64) {
        let groups = self.groups.load();
        let first = groups.partition_point(|group| group.pool.as_str() < pool);
        let of_pool = groups[first..].iter().take_while(|group| group.pool == pool);
        of_pool.fold((0, 0), |(judged, missed), group| {
            let [in_time, others @ ..] = group.counts().outcomes;
            let others: u64 = others.iter().sum();
            (judged + in_time + others, missed + others)
        })
    }

    /// Begins the next step if that is due.
    pub(crate) fn advance(&self, now: Instant) {
        let mut steps = self.steps.lock();
        if now.saturating_duration_since(steps[1]) < STEP {
            return;
        }
        *steps = [steps[1], now];
        drop(steps);
        for group in self.groups().iter() {
            let mut earlier = group.earlier.lock();
            earlier.swap(0, 1);
            earlier[1] = group.counts().clone();
        }
    }

    /// The figures of each group, by name.
    pub(crate) fn rows(&self, now: Instant, period: Period) -> Table {
        let since = match period {
            Period::Recent => self.steps.lock()[0],
            Period::SinceStart => self.started,
        };
        let row = |group: &Arc<Group>| {
            let earlier = group.earlier.lock();
            let mut counts = Counts::default();
            match period {
                Period::Recent => counts.add_increase(&group.counts(), &earlier[0]),
                Period::SinceStart => counts = group.counts().clone(),
            }
            let is_active = counts.requests > 0 || counts.latency(Latency::Ttft).count() > 0;
            is_active.then(|| Row::new(group, &counts))
        };
        Table {
            seconds: now.saturating_duration_since(since).as_secs(),
            rows: self.groups().iter().filter_map(row).collect(),
        }
    }
}

/// The sums of a latency over the groups that have the same `key`. Groups without a key or an observation are left out.
pub(super) fn sum_by<'a>(
    groups: &'a [Arc<Group>],
    latency: Latency,
    key: impl Fn(Names<'a>) -> Option<Names<'a>>,
) -> BTreeMap<Names<'a>, Distribution> {
    let mut sums = BTreeMap::<Names<'a>, Distribution>::new();
    for group in groups {
        let Some(names) = key(group.names()).filter(|names| !names.is_deleted()) else {
            continue;
        };
        let counts = group.counts();
        if counts.latency(latency).count() > 0 {
            sums.entry(names).or_default().add(counts.latency(latency));
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(traffic: &Traffic, [pool, class, tenant]: [&str; 3], ttft_ms: u64, outcome: Outcome) {
        let group = traffic.group(Names { pool, class, tenant }, false);
        let mut counts = group.counts();
        counts.requests += 1;
        counts.observe(Latency::Ttft, Duration::from_millis(ttft_ms));
        counts.judge(outcome);
    }

    #[test]
    fn recent_rows_forget_earlier_requests() {
        let start = Instant::now();
        let traffic = Traffic::new(start);
        count(&traffic, ["m", "chat", "a"], 9_000, Outcome::LateFirstToken);
        count(&traffic, ["m", "chat", "gone"], 100, Outcome::InTime);
        traffic.advance(start + STEP);
        count(&traffic, ["m", "chat", "a"], 100, Outcome::InTime);
        traffic.advance(start + STEP + STEP / 2);
        assert_eq!(traffic.rows(start, Period::Recent).rows[0].requests, 2);
        traffic.advance(start + 2 * STEP);
        let table = traffic.rows(start + 2 * STEP, Period::Recent);
        let [row] = &table.rows[..] else { panic!("{table:?}") };
        assert_eq!(
            (table.seconds, row.requests, row.slo_requests, row.slo_met),
            (120, 1, 1, 1)
        );
        assert!((80.0..125.0).contains(&row.ttft_p95_ms.unwrap()), "{row:?}");
        assert_eq!(traffic.rows(start, Period::SinceStart).rows.len(), 2);
    }

    #[test]
    fn outcomes_of_a_pool_are_those_of_all_its_groups() {
        let traffic = Traffic::new(Instant::now());
        count(&traffic, ["m2", "", "a"], 1, Outcome::Unserved);
        count(&traffic, ["m", "voice", "b"], 1, Outcome::SlowResponse);
        count(&traffic, ["a", "", "a"], 1, Outcome::InTime);
        count(&traffic, ["m", "chat", "a"], 1, Outcome::InTime);
        assert_eq!(traffic.judged_and_missed("m"), (2, 1));
        assert_eq!(traffic.judged_and_missed("n"), (0, 0));
    }
}
