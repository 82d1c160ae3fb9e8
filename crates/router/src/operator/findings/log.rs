//! Logs when findings begin and end, so that an incident can be explained after the router has forgotten it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairn_proto::v1::Finding;

/// A finding ends once it has been absent for this time. One that flaps so gets two lines, and not two for each flap.
const ENDS_AFTER: Duration = Duration::from_secs(30);
/// Least time between two lines that name further workers of one finding.
const SPREAD_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of workers that a line names.
const NAMES_MAX: usize = 5;

/// The findings that have begun, by pool and check. All workers of a pool share one entry.
#[derive(Default)]
pub(super) struct FindingLog(BTreeMap<(String, String), Open>);

struct Open {
    began: Instant,
    seen: Instant,
    logged: Instant,
    subjects: BTreeSet<Subject>,
}

/// Tells the findings of one check apart: the worker, the severity, and a number for those without a worker. Their texts have figures
/// that keep changing.
type Subject = (String, String, usize);

fn subjects_of(findings: &[&Finding]) -> Vec<Subject> {
    let mut without_worker = 0;
    let subject = |finding: &&Finding| {
        without_worker += usize::from(finding.worker.is_empty());
        let number = if finding.worker.is_empty() { without_worker } else { 0 };
        (finding.worker.clone(), finding.severity.clone(), number)
    };
    findings.iter().map(subject).collect()
}

/// What a line says.
#[derive(Debug, PartialEq)]
pub(super) enum Line<'a> {
    /// The findings are those that no line has named yet.
    Began(Vec<&'a Finding>),
    Spread(Vec<&'a Finding>),
    Ended {
        pool: String,
        check: String,
        lasted: Duration,
    },
}

impl FindingLog {
    /// The lines for the changes since the last call.
    pub(super) fn observe<'a>(&mut self, findings: &'a [Finding], now: Instant) -> Vec<Line<'a>> {
        let mut present = BTreeMap::<(&str, &str), Vec<&Finding>>::new();
        for finding in findings {
            present
                .entry((&finding.pool, &finding.check))
                .or_default()
                .push(finding);
        }

        let mut lines = Vec::new();
        for ((pool, check), mut findings) in present {
            let key = (pool.to_owned(), check.to_owned());
            let is_new = !self.0.contains_key(&key);
            let open = self.0.entry(key).or_insert_with(|| Open {
                began: now,
                seen: now,
                logged: now,
                subjects: BTreeSet::new(),
            });
            open.seen = now;
            if !is_new && now < open.logged + SPREAD_INTERVAL {
                continue;
            }

            let subjects = subjects_of(&findings);
            let mut is_named = subjects.iter().map(|subject| open.subjects.contains(subject));
            findings.retain(|_| is_named.next() == Some(false));
            open.subjects = subjects.into_iter().collect();
            if !findings.is_empty() {
                open.logged = now;
                lines.push(if is_new {
                    Line::Began(findings)
                } else {
                    Line::Spread(findings)
                });
            }
        }

        let ended = self.0.extract_if(.., |_, open| now >= open.seen + ENDS_AFTER);
        lines.extend(ended.map(|((pool, check), open)| Line::Ended {
            pool,
            check,
            lasted: open.seen - open.began,
        }));
        lines
    }
}

impl Line<'_> {
    pub(super) fn write(&self) {
        let (findings, message) = match self {
            Self::Began(findings) => (findings, "a finding began"),
            Self::Spread(findings) => (findings, "a finding spread or changed its severity"),
            Self::Ended { pool, check, lasted } => {
                let (lasted_s, ago_s) = (lasted.as_secs(), ENDS_AFTER.as_secs());
                return tracing::info!(check, pool = non_empty(pool), lasted_s, ago_s, "a finding ended");
            }
        };
        let Some(first) = findings.first() else { return };
        let workers = findings.iter().filter_map(|finding| non_empty(&finding.worker));
        let workers = Vec::from_iter(workers.take(NAMES_MAX)).join(" ");
        tracing::info!(
            check = first.check,
            severity = first.severity,
            pool = non_empty(&first.pool),
            count = findings.len(),
            workers = non_empty(&workers),
            problem = first.problem,
            "{message}"
        );
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(worker: u64) -> Finding {
        Finding {
            check: "slow".into(),
            pool: "m".into(),
            worker: format!("w{worker}"),
            ..Finding::default()
        }
    }

    #[test]
    fn finding_that_flaps_begins_and_ends_once() {
        let (mut log, start, one) = (FindingLog::default(), Instant::now(), [slow(1)]);
        let mut lines = Vec::new();
        for second in (0..300).step_by(2) {
            let findings = if second <= 200 && second % 20 == 0 {
                &one[..]
            } else {
                &[]
            };
            lines.extend(log.observe(findings, start + Duration::from_secs(second)));
        }
        let ended = Line::Ended {
            pool: "m".into(),
            check: "slow".into(),
            lasted: Duration::from_secs(200),
        };
        assert_eq!(lines, [Line::Began(vec![&one[0]]), ended]);
    }

    #[test]
    fn thousand_flapping_workers_get_one_line_a_minute() {
        let (mut log, start) = (FindingLog::default(), Instant::now());
        let lines = (0..600).step_by(2).map(|second| {
            let findings = Vec::from_iter((0..1_000).filter(|worker| (worker + second) % 7 == 0).map(slow));
            log.observe(&findings, start + Duration::from_secs(second)).len()
        });
        assert_eq!(lines.sum::<usize>(), 10);
    }
}
