//! Compares the revisions of a pool's engines by failures, by missed SLOs, and by their times compared with the learned model of the pool.
//!
//! Only the time in which several revisions of one role run side by side counts, because they then see the same traffic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_checks::thresholds::{REVISION_FAILED_MULTIPLE_MIN, REVISION_FAILED_SHARE_MIN, REVISION_SLOWER_FROM};
use cairn_index::Role;

use crate::fleet::Fleet;
use crate::fleet::outcomes::{Taken, learned_pace};
use crate::fleet::routing_core::RoutingCore;
use crate::pages::revisions::Revision;

/// Requests count for this time, and a revision is forgotten this long after its last comparison.
const WINDOW: Duration = Duration::from_secs(3_600);
/// Requests are summed over this time.
const STEP: Duration = Duration::from_secs(60);
/// An engine's pace is the median of its latest responses.
const PACES_MIN: usize = 16;
const PACES_MAX: usize = 64;
/// A revision's time is the median of the latest samples, so that a passing stall is no verdict.
const SAMPLES_MIN: usize = 5;
const SAMPLES_MAX: usize = 9;
/// A revision fails, or misses SLOs, clearly more often only from this score of a two-proportion z-test.
const Z_SCORE_MIN: f64 = 3.0;
/// One crash fails many requests at once, so failures must show in this number of samples.
const FAILING_SAMPLES_MIN: u64 = 3;

/// A role and a revision.
type Key = (&'static str, Arc<str>);

/// The comparisons of all pools.
#[derive(Default)]
pub(crate) struct Revisions {
    tallies: BTreeMap<String, BTreeMap<Key, Tally>>,
    /// By pool and role.
    incumbents: BTreeMap<(String, &'static str), Incumbent>,
}

/// The revision that has last served alone, with its engines at that time.
#[derive(Clone)]
struct Incumbent {
    revision: Arc<str>,
    engines: usize,
    at: Instant,
}

/// A worker at one sample.
struct Reading {
    role: &'static str,
    revision: Arc<str>,
    engine: u64,
    /// The engine's attempts since the last sample; only one of its ranks has them.
    attempts: Taken,
    /// See [`learned_pace`].
    learned_pace: Option<f64>,
}

/// What an engine has shown during a comparison.
#[derive(Default)]
struct Evidence {
    has_failed: bool,
    /// The newest first.
    paces: VecDeque<f64>,
}

#[derive(Default)]
struct Tally {
    /// For each step of the window: the served attempts, the failed ones, the samples with a failure, the requests with an
    /// SLO, and those that missed it.
    steps: VecDeque<(Instant, [u64; 5])>,
    /// The engines that run now.
    engines: BTreeMap<u64, Evidence>,
    /// The latest times for equal work, relative to the fastest revision.
    time_factors: VecDeque<f64>,
    /// Set if the revision served alone before the comparison.
    incumbent: Option<Incumbent>,
    is_being_replaced: bool,
}

/// One revision of one role, as this router has seen it.
pub(crate) struct Summary {
    pool: String,
    pub role: &'static str,
    pub revision: String,
    pub engines: usize,
    pub requests: u64,
    pub failures: u64,
    /// The time for equal work, relative to the fastest revision; `None` until two are measured.
    time_factor: Option<f64>,
    /// Whether the revision served alone before the comparison, so that the others probably replace it.
    pub is_incumbent: bool,
    /// Whether the revision served alone within the last hour, and has fewer engines now.
    pub is_being_replaced: bool,
    /// Whether failures recur, and aren't those of one engine among several.
    fails_widely: bool,
    /// The requests that missed an SLO, and all that had one.
    slo_misses: [u64; 2],
}

impl Revisions {
    /// Takes the engines' counts and speeds. Call it every few seconds.
    pub(crate) fn sample(&mut self, fleet: &Fleet, routing: &RoutingCore, now: Instant) {
        self.forget(now);
        self.incumbents.retain(|(pool, _), _| fleet.pool(pool).is_some());
        for pool in &fleet.pools {
            let locked = routing.lock();
            let status = locked.status();
            let readings = pool.workers.iter().filter_map(|worker| {
                let attempts = worker.engine.outcomes.take();
                let revision = worker.revision.as_ref()?;
                (!worker.draining).then(|| Reading {
                    role: role_name(worker.spec.role),
                    revision: Arc::clone(&revision.text),
                    engine: worker.engine_id(),
                    attempts,
                    learned_pace: learned_pace(status, worker.id),
                })
            });
            let readings: Vec<Reading> = readings.collect();
            drop(locked);
            self.add(&pool.name, &readings, now);
        }
    }

    /// The compared revisions of a pool.
    pub(crate) fn of(&self, pool: &str) -> Vec<Summary> {
        let tallies = self.tallies.get(pool).into_iter().flatten();
        tallies
            .map(|((role, revision), tally)| tally.summary(pool, role, revision))
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<Summary> {
        self.tallies.keys().flat_map(|pool| self.of(pool)).collect()
    }

    fn forget(&mut self, now: Instant) {
        self.tallies.retain(|_, tallies| {
            tallies.retain(|_, tally| {
                tally.steps.retain(|(at, _)| now.duration_since(*at) < WINDOW);
                !tally.steps.is_empty()
            });
            !tallies.is_empty()
        });
    }

    fn add(&mut self, pool: &str, readings: &[Reading], now: Instant) {
        let mut roles: BTreeMap<&'static str, BTreeMap<&Arc<str>, Vec<&Reading>>> = BTreeMap::new();
        for reading in readings {
            let revisions = roles.entry(reading.role).or_default();
            revisions.entry(&reading.revision).or_default().push(reading);
        }
        for ((role, revision), tally) in self.tallies.get_mut(pool).into_iter().flatten() {
            let workers = roles.get(role).and_then(|revisions| revisions.get(revision));
            let running: BTreeSet<u64> = workers.into_iter().flatten().map(|worker| worker.engine).collect();
            tally.engines.retain(|engine, _| running.contains(engine));
            tally.is_being_replaced = (tally.incumbent.as_ref())
                .is_some_and(|alone| running.len() < alone.engines && now.duration_since(alone.at) < WINDOW);
            for engine in running {
                tally.engines.entry(engine).or_default();
            }
        }
        for (role, revisions) in roles {
            let place = (pool.to_owned(), role);
            if let (1, Some((revision, workers))) = (revisions.len(), revisions.first_key_value()) {
                if workers.iter().any(|worker| worker.attempts.served > 0) {
                    let incumbent = Incumbent {
                        revision: Arc::clone(revision),
                        engines: BTreeSet::from_iter(workers.iter().map(|worker| worker.engine)).len(),
                        at: now,
                    };
                    self.incumbents.insert(place, incumbent);
                }
                continue;
            }
            let tallies = self.tallies.entry(pool.to_owned()).or_default();
            let mut measured = Vec::new();
            for (revision, workers) in revisions {
                let key = (role, Arc::clone(revision));
                let tally = tallies.entry(key.clone()).or_insert_with(|| Tally {
                    incumbent: (self.incumbents.get(&place))
                        .filter(|alone| alone.revision == *revision)
                        .cloned(),
                    ..Tally::default()
                });
                tally.count(&workers, now);
                measured.extend(tally.pace(&workers).map(|pace| (key, pace)));
            }
            if measured.len() < 2 {
                continue;
            }
            let fastest = measured.iter().map(|(_, pace)| *pace).fold(f64::INFINITY, f64::min);
            for (key, pace) in measured {
                let factors = &mut tallies.entry(key).or_default().time_factors;
                factors.push_front(pace / fastest.max(f64::MIN_POSITIVE));
                factors.truncate(SAMPLES_MAX);
            }
        }
    }
}

impl Tally {
    fn count(&mut self, workers: &[&Reading], now: Instant) {
        let (mut served, mut failed, mut judged, mut missed) = (0, 0, 0, 0);
        for worker in workers {
            let engine = self.engines.entry(worker.engine).or_default();
            engine.has_failed |= worker.attempts.failed > 0;
            worker
                .attempts
                .paces
                .iter()
                .for_each(|pace| engine.paces.push_front(*pace));
            engine.paces.truncate(PACES_MAX);
            served += worker.attempts.served;
            failed += worker.attempts.failed;
            judged += worker.attempts.judged;
            missed += worker.attempts.missed;
        }
        let added = [served, failed, u64::from(failed > 0), judged, missed];
        match self.steps.back_mut() {
            Some((at, sums)) if now.duration_since(*at) < STEP => {
                *sums = std::array::from_fn(|at| sums[at] + added[at])
            }
            Some(_) | None => self.steps.push_back((now, added)),
        }
    }

    /// The lower median of the measured workers, so that one sick GPU doesn't speak for its revision.
    fn pace(&self, workers: &[&Reading]) -> Option<f64> {
        let measured = |worker: &&Reading| {
            let paces = &self.engines.get(&worker.engine)?.paces;
            if paces.len() >= PACES_MIN {
                return lower_median(paces.iter().copied());
            }
            // A worker that routing has set apart may get only probes.
            worker.learned_pace.filter(|pace| *pace != 1.0)
        };
        lower_median(workers.iter().filter_map(measured))
    }

    fn summary(&self, pool: &str, role: &'static str, revision: &str) -> Summary {
        let [served, failures, failing_samples, judged, missed] =
            std::array::from_fn(|at| self.steps.iter().map(|(_, sums)| sums[at]).sum::<u64>());
        let failing_engines = self.engines.values().filter(|engine| engine.has_failed).count();
        let is_measured = self.time_factors.len() >= SAMPLES_MIN;
        Summary {
            pool: pool.to_owned(),
            role,
            revision: revision.to_owned(),
            engines: self.engines.len(),
            requests: served + failures,
            failures,
            time_factor: if is_measured {
                lower_median(self.time_factors.iter().copied())
            } else {
                None
            },
            is_incumbent: self.incumbent.is_some(),
            is_being_replaced: self.is_being_replaced,
            fails_widely: failing_samples >= FAILING_SAMPLES_MIN && failing_engines >= self.engines.len().min(2),
            slo_misses: [missed, judged],
        }
    }
}

impl From<Summary> for Revision {
    fn from(own: Summary) -> Self {
        Self {
            pool: own.pool,
            role: own.role.into(),
            revision: own.revision,
            engines: own.engines,
            requests: own.requests,
            failures: own.failures,
            time_factor: own.time_factor,
        }
    }
}

impl Summary {
    /// The factor by which this revision is clearly slower than the `other`.
    pub(crate) fn slower_than(&self, other: &Self) -> Option<f64> {
        let factor = self.time_factor? / other.time_factor?;
        (factor >= REVISION_SLOWER_FROM).then_some(factor)
    }

    /// Whether this revision fails clearly more often than the `other`.
    pub(crate) fn fails_more_than(&self, other: &Self) -> bool {
        self.fails_widely && is_clearly_more([self.failures, self.requests], [other.failures, other.requests])
    }

    /// Whether this revision misses SLOs clearly more often than the `other`.
    pub(crate) fn misses_more_than(&self, other: &Self) -> bool {
        is_clearly_more(self.slo_misses, other.slo_misses)
    }
}

/// Compares two shares, each given as a part and its whole.
fn is_clearly_more(own: [u64; 2], other: [u64; 2]) -> bool {
    if own[1] == 0 || other[1] == 0 {
        return false;
    }
    let [own_share, other_share] = [own, other].map(|[part, whole]| part as f64 / whole as f64);
    let pooled = (own[0] + other[0]) as f64 / (own[1] + other[1]) as f64;
    let variance = pooled * (1.0 - pooled) * (1.0 / own[1] as f64 + 1.0 / other[1] as f64);
    own_share >= REVISION_FAILED_SHARE_MIN.max(REVISION_FAILED_MULTIPLE_MIN * other_share)
        && own_share - other_share >= Z_SCORE_MIN * variance.sqrt()
}

fn lower_median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len().saturating_sub(1) / 2).copied()
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Prefill => "prefill",
        Role::Decode => "decode",
        Role::Both | Role::Store => "both",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The revision, the failures among 20 attempts, and the pace of an engine.
    type Engine = (&'static str, u64, u32);

    fn sample(revisions: &mut Revisions, engines: &[Engine], times: usize, now: Instant) {
        let reading = |(engine, (revision, failed, pace)): (u64, &Engine)| Reading {
            role: "both",
            revision: (*revision).into(),
            engine,
            attempts: Taken {
                served: 20 - failed,
                failed: *failed,
                paces: vec![f64::from(*pace); 20],
                ..Taken::default()
            },
            learned_pace: Some(1.0),
        };
        for _ in 0..times {
            revisions.forget(now);
            revisions.add("m", &Vec::from_iter((0..).zip(engines).map(reading)), now);
        }
    }

    /// By how much `new` is slower than `old`, and whether it fails more.
    fn verdict(revisions: &Revisions) -> (Option<f64>, bool) {
        let [new, old] = &revisions.of("m")[..] else {
            panic!("two revisions")
        };
        (new.slower_than(old), new.fails_more_than(old))
    }

    #[test]
    fn only_a_clear_fault_of_the_revision_counts() {
        let old = ("old", 0, 30);
        for (engines, expected) in [
            (vec![old, ("new", 0, 45)], (Some(1.5), false)),
            (vec![old, ("new", 0, 33)], (None, false)),
            (vec![old, ("new", 0, 20)], (None, false)),
            (vec![old, ("new", 4, 30)], (None, true)),
            (vec![old, ("new", 4, 45), ("new", 3, 45)], (Some(1.5), true)),
            // One sick engine, and requests that fail anywhere.
            (vec![old, ("new", 9, 90), ("new", 0, 30)], (None, false)),
            (vec![("old", 3, 30), ("new", 4, 30)], (None, false)),
        ] {
            let mut revisions = Revisions::default();
            sample(&mut revisions, &engines, 6, Instant::now());
            assert_eq!(verdict(&revisions), expected, "{engines:?}");
        }
    }

    #[test]
    fn slos_that_both_revisions_miss_count_against_neither() {
        // The misses and the requests of the new revision. The old one misses 20 of 120.
        for (missed, judged, expected) in [
            (10, 60, false),
            (16, 60, false),
            (1, 1, false),
            (0, 0, false),
            (50, 60, true),
        ] {
            let reading = |engine, revision: &str, missed, judged| Reading {
                role: "both",
                revision: revision.into(),
                engine,
                attempts: Taken {
                    judged,
                    missed,
                    ..Taken::default()
                },
                learned_pace: None,
            };
            let mut revisions = Revisions::default();
            revisions.add(
                "m",
                &[reading(0, "old", 20, 120), reading(1, "new", missed, judged)],
                Instant::now(),
            );
            let all = revisions.of("m");
            assert_eq!(all[0].misses_more_than(&all[1]), expected, "{missed} of {judged}");
        }
    }

    #[test]
    fn one_crash_is_no_verdict() {
        let (mut revisions, now) = (Revisions::default(), Instant::now());
        sample(&mut revisions, &[("old", 0, 30), ("new", 0, 30)], 6, now);
        sample(&mut revisions, &[("old", 0, 30), ("new", 20, 300)], 2, now);
        assert_eq!(verdict(&revisions), (None, false));
    }

    #[test]
    fn only_an_incumbent_that_loses_engines_is_being_replaced() {
        let (old, new, now) = (("old", 0, 30), ("new", 0, 45), Instant::now());
        let is_replaced = |revisions: &Revisions| revisions.of("m").iter().any(|one| one.is_being_replaced);
        for (before, after, expected) in [
            (vec![old, old], vec![old, new], true),
            (vec![old, old], vec![old, old, new], false),
            (vec![old, old, new], vec![old, new], false),
        ] {
            let mut revisions = Revisions::default();
            sample(&mut revisions, &before, 2, now);
            sample(&mut revisions, &after, 2, now);
            assert_eq!(is_replaced(&revisions), expected, "{before:?}, then {after:?}");
            // A pool may stay mixed.
            sample(&mut revisions, &after, 2, now + WINDOW / 2);
            sample(&mut revisions, &after, 2, now + WINDOW);
            assert!(!is_replaced(&revisions));
        }
    }

    #[test]
    fn comparison_outlasts_the_rollout_by_an_hour() {
        let (mut revisions, now) = (Revisions::default(), Instant::now());
        sample(&mut revisions, &[("old", 9, 30)], 6, now);
        assert!(revisions.all().is_empty(), "one revision is compared with nothing");
        sample(&mut revisions, &[("old", 0, 30), ("new", 0, 45)], 6, now);
        sample(&mut revisions, &[("new", 0, 45); 2], 20, now + WINDOW / 2);
        assert_eq!(verdict(&revisions), (Some(1.5), false));
        let all = revisions.all();
        let states = Vec::from_iter(all.iter().map(|one| (one.engines, one.is_incumbent)));
        assert_eq!(states, [(2, false), (0, true)]);
        sample(&mut revisions, &[("new", 0, 45); 2], 1, now + WINDOW);
        assert!(revisions.all().is_empty());
    }
}
