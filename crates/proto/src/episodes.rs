//! Turns the findings of each moment into their beginnings and ends, for routers' logs and the index's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::v1::Finding;

/// A finding ends once it has been absent for this time. One that flaps so has two steps, and not two for each flap.
const ENDS_AFTER: Duration = Duration::from_secs(30);
/// Least time between two steps that name further workers of one finding.
const SPREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The findings that have begun, by pool and check. All workers of a pool share one entry.
#[derive(Default)]
pub struct Episodes {
    /// A shorter finding has no steps.
    least: Duration,
    open: BTreeMap<(String, String), Open>,
}

struct Open {
    began: Instant,
    seen: Instant,
    /// The time of the last step; `None` before the first.
    told: Option<Instant>,
    /// `None` if somebody else has told them.
    subjects: Option<BTreeSet<Subject>>,
}

/// Tells the findings of one check apart: the worker, the router, the severity, and a number among equal ones. Their texts have figures
/// that keep changing.
type Subject = ([String; 3], usize);

fn subjects_of(findings: &[&Finding]) -> Vec<Subject> {
    let mut counts = BTreeMap::<[&String; 3], usize>::new();
    let subjects = findings.iter().map(|finding| {
        let key = [&finding.worker, &finding.router, &finding.severity];
        let count = counts.entry(key).or_default();
        *count += 1;
        (key.map(String::clone), *count)
    });
    subjects.collect()
}

/// A change of the findings of one pool and check.
#[derive(Debug, PartialEq)]
pub struct Step<'a> {
    /// Empty for findings about routers.
    pub pool: String,
    /// The check's name.
    pub check: String,
    /// The time since the change.
    pub ago: Duration,
    /// What has changed.
    pub kind: StepKind<'a>,
}

/// The findings are those that no step has named yet, and at least one.
#[derive(Debug, PartialEq)]
pub enum StepKind<'a> {
    /// The first step.
    Began(Vec<&'a Finding>),
    /// Further workers, or another severity.
    Spread(Vec<&'a Finding>),
    /// The last step, with the time for which the findings have lasted.
    Ended(Duration),
}

impl Episodes {
    /// Leaves out findings that last for less than `least`.
    #[must_use]
    pub fn lasting(least: Duration) -> Self {
        Self {
            least,
            open: BTreeMap::new(),
        }
    }

    /// Takes over findings whose beginning somebody else has told.
    pub fn resume(&mut self, pool: &str, check: &str, began: Instant, now: Instant) {
        let open = Open {
            began,
            seen: now,
            told: Some(began),
            subjects: None,
        };
        self.open.insert((pool.to_owned(), check.to_owned()), open);
    }

    /// The steps since the last call.
    pub fn observe<'a>(&mut self, findings: &'a [Finding], now: Instant) -> Vec<Step<'a>> {
        let mut present = BTreeMap::<(&str, &str), Vec<&Finding>>::new();
        for finding in findings {
            let of_check = present.entry((&finding.pool, &finding.check));
            of_check.or_default().push(finding);
        }

        let mut steps = Vec::new();
        for ((pool, check), findings) in present {
            let (pool, check) = (pool.to_owned(), check.to_owned());
            let open = self.open.entry((pool.clone(), check.clone())).or_insert_with(|| Open {
                began: now,
                seen: now,
                told: None,
                subjects: Some(BTreeSet::new()),
            });
            if let Some((ago, kind)) = open.see(findings, self.least, now) {
                steps.push(Step { pool, check, ago, kind });
            }
        }

        let ended = self.open.extract_if(.., |_, open| now >= open.seen + ENDS_AFTER);
        let ended = ended.filter(|(_, open)| open.told.is_some());
        steps.extend(ended.map(|((pool, check), open)| Step {
            pool,
            check,
            ago: now - open.seen,
            kind: StepKind::Ended(open.seen - open.began),
        }));
        steps
    }
}

impl Open {
    fn see<'a>(
        &mut self,
        mut findings: Vec<&'a Finding>,
        least: Duration,
        now: Instant,
    ) -> Option<(Duration, StepKind<'a>)> {
        self.seen = now;
        if now < self.told.map_or(self.began + least, |told| told + SPREAD_INTERVAL) {
            return None;
        }

        let subjects = subjects_of(&findings);
        let named = self.subjects.replace(subjects.iter().cloned().collect())?;
        let mut is_new = subjects.iter().map(|subject| !named.contains(subject));
        findings.retain(|_| is_new.next() == Some(true));
        if findings.is_empty() {
            return None;
        }
        Some(match self.told.replace(now) {
            None => (now - self.began, StepKind::Began(findings)),
            Some(_) => (Duration::ZERO, StepKind::Spread(findings)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn slow(worker: u32) -> Finding {
        Finding {
            check: "slow".into(),
            pool: "m".into(),
            worker: format!("w{worker}"),
            ..Finding::default()
        }
    }

    /// The second at which each step has happened, and its kind, for a finding that is present in some seconds.
    fn steps<'a>(
        mut episodes: Episodes,
        start: Instant,
        one: &'a [Finding],
        is_present: fn(u32) -> bool,
    ) -> Vec<(u32, StepKind<'a>)> {
        let at = |second: u32| {
            let steps = episodes.observe(if is_present(second) { one } else { &[] }, start + second * SECOND);
            steps
                .into_iter()
                .map(move |step| (second - step.ago.as_secs() as u32, step.kind))
        };
        (0..300).flat_map(at).collect()
    }

    #[test]
    fn finding_that_flaps_begins_and_ends_once() {
        let one = [slow(1)];
        for episodes in [Episodes::default(), Episodes::lasting(10 * SECOND)] {
            let steps = steps(episodes, Instant::now(), &one, |at| at <= 200 && at % 20 == 0);
            assert_eq!(
                steps,
                [
                    (0, StepKind::Began(vec![&one[0]])),
                    (200, StepKind::Ended(200 * SECOND))
                ]
            );
        }
    }

    #[test]
    fn short_finding_is_left_out() {
        assert_eq!(
            steps(Episodes::lasting(10 * SECOND), Instant::now(), &[slow(1)], |at| at < 10),
            []
        );
    }

    #[test]
    fn resumed_finding_only_ends() {
        let (mut episodes, began) = (Episodes::default(), Instant::now());
        let start = began + 50 * SECOND;
        episodes.resume("m", "slow", began, start);
        let ended = (100, StepKind::Ended(150 * SECOND));
        assert_eq!(steps(episodes, start, &[slow(1)], |at| at <= 100), [ended]);
    }

    #[test]
    fn thousand_flapping_workers_have_one_step_a_minute() {
        let (mut episodes, start) = (Episodes::default(), Instant::now());
        let steps = (0..600).step_by(2).map(|second| {
            let findings = Vec::from_iter((0..1_000).filter(|worker| (worker + second) % 7 == 0).map(slow));
            episodes.observe(&findings, start + second * SECOND).len()
        });
        assert_eq!(steps.sum::<usize>(), 10);
    }
}
