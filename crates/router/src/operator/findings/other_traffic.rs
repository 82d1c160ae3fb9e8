//! Finds pools that miss SLOs while the engines also serve requests that no router of Cairn has sent.
//!
//! The ledger's unexplained requests are no evidence of that. Reports and other routers' reservations describe slightly
//! different moments, and the ledger keeps only the differences above zero. Here the differences are signed, so that
//! noise cancels out. So do requests that run on another rank than the reserved rank.

use std::collections::{BTreeMap, VecDeque};

use cairn_checks::Check;
use cairn_checks::thresholds::{OTHER_TRAFFIC_MISSES_MIN, OTHER_TRAFFIC_PERCENT_MIN};
use cairn_index::ByWorker;
use cairn_proto::v1::Finding;
use cairn_routing::{LoadReport, ViewState};

use super::list::{Findings, WARNING};
use crate::fleet::load_sync::readings::Reading;
use crate::fleet::pool::Pool;
use crate::operator::Operator;

/// Samples that are judged: a minute.
const SAMPLES_MAX: usize = 30;
/// Minimum number of samples that show other traffic, which must also be four of five. Requests that outlive a router's
/// restart end sooner.
const SAMPLES_MIN: usize = 10;
const ENGINES_NAMED_MAX: usize = 4;

/// The last minute of each pool.
#[derive(Default)]
pub(super) struct OtherTraffic {
    pools: BTreeMap<String, Window>,
    previous: ByWorker<Reading>,
}

#[derive(Default)]
struct Window(VecDeque<Sample>);

struct Sample {
    /// By URL. Engines without a current report are left out.
    engines: BTreeMap<String, Requests>,
    /// This router's requests with an SLO since startup, and the requests that missed the SLO.
    judged: u64,
    missed: u64,
}

/// Running and waiting requests.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct Requests {
    reported: i64,
    reserved: i64,
}

impl OtherTraffic {
    /// Takes a sample of each pool, and returns the findings.
    ///
    /// `is_passed_through` says whether a pool passes requests to another router or has a trial, now or lately. Such requests run
    /// without a reservation.
    pub(super) fn check(&mut self, operator: &Operator, is_passed_through: impl Fn(&Pool) -> bool) -> Vec<Finding> {
        let (fleet, readings) = (operator.cluster.fleet(), operator.load_sync.readings.take());
        let (mut before, mut findings) = (std::mem::take(&mut self.pools), Findings::default());
        // The reservations of other routers come through the index.
        let sees_all_routers = operator.cluster.view().state() == ViewState::Current;
        for pool in fleet
            .pools
            .iter()
            .filter(|pool| sees_all_routers && !is_passed_through(pool))
        {
            let engines = pool.workers.chunk_by(|a, b| a.engine.tag == b.engine.tag);
            let engines = engines.filter_map(|ranks| {
                let pairs = ranks
                    .iter()
                    .map(|rank| Some((*self.previous.get(&rank.id)?, *readings.get(&rank.id)?)));
                let requests = Requests::of_engine(&pairs.collect::<Option<Vec<_>>>()?)?;
                Some((ranks[0].engine.url.clone(), requests))
            });
            let (judged, missed) = operator.metrics.traffic.judged_and_missed(&pool.name);
            let mut window = before.remove(&pool.name).unwrap_or_default();
            window.push(Sample {
                engines: engines.collect(),
                judged,
                missed,
            });
            if let Some(problem) = window.problem(operator.cluster.live.queue().target_share.late()) {
                findings.pool.clone_from(&pool.name);
                let change = format!(
                    "send all traffic of these engines through Cairn. To keep your present router, pass the traffic through to it \
                     (`cairn policy {} pass-through`), and compare the two with `cairn trial`",
                    pool.name
                );
                findings.add(WARNING, Check::OtherTraffic, problem, &change);
            }
            self.pools.insert(pool.name.clone(), window);
        }
        self.previous = readings;
        findings.all
    }
}

impl Requests {
    /// From the previous and the latest reading of each rank; `None` if the engine's numbers can't be compared with reservations.
    fn of_engine(ranks: &[(Reading, Reading)]) -> Option<Self> {
        let gauges = |report: &LoadReport| (report.running, report.waiting, report.kv_usage);
        // Stale metrics stand still. So does the output of a reranker, whose batches count as one reservation.
        let has_moved = |(before, now): &(Reading, Reading)| match now.report.generated_tokens {
            Some(tokens) => before.report.generated_tokens != Some(tokens),
            None => gauges(&before.report) != gauges(&now.report),
        };
        let mut reports: Vec<_> = ranks.iter().map(|(_, now)| gauges(&now.report)).collect();
        // If metrics don't distinguish the ranks, each rank reports the whole engine.
        reports.dedup();
        let reported = |(running, waiting, _): &(u32, u32, f32)| i64::from(*running) + i64::from(*waiting);
        ranks.iter().any(has_moved).then(|| Self {
            reported: reports.iter().map(reported).sum(),
            reserved: ranks.iter().map(|(_, now)| i64::from(now.reserved)).sum(),
        })
    }

    fn plus(self, other: &Self) -> Self {
        Self {
            reported: self.reported + other.reported,
            reserved: self.reserved + other.reserved,
        }
    }

    fn others(self) -> i64 {
        self.reported - self.reserved
    }

    fn others_percent(self) -> i64 {
        100 * self.others() / self.reported.max(1)
    }

    fn has_others(self) -> bool {
        self.others_percent() >= OTHER_TRAFFIC_PERCENT_MIN
    }
}

impl Window {
    fn push(&mut self, sample: Sample) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// `tolerated` is the share of the requests that may miss an SLO.
    fn problem(&self, tolerated: f64) -> Option<String> {
        let (first, last) = (self.0.front()?, self.0.back()?);
        let (judged, missed) = (last.judged - first.judged, last.missed.saturating_sub(first.missed));
        let total = |engines: &BTreeMap<String, Requests>| engines.values().fold(Requests::default(), Requests::plus);
        let showing = self.0.iter().filter(|sample| total(&sample.engines).has_others());
        let lasts = showing.count() >= SAMPLES_MIN.max(self.0.len() * 4 / 5);
        if !lasts || missed < OTHER_TRAFFIC_MISSES_MIN || missed as f64 <= tolerated * judged as f64 {
            return None;
        }
        let mut engines = BTreeMap::<&str, Requests>::new();
        for (url, requests) in self.0.iter().flat_map(|sample| &sample.engines) {
            let sum = engines.entry(url).or_default();
            *sum = sum.plus(requests);
        }
        let all = engines.values().fold(Requests::default(), Requests::plus);
        let mut shared: Vec<_> = engines.into_iter().filter(|(_, sum)| sum.has_others()).collect();
        shared.sort_by_key(|(_, sum)| -sum.others());
        let named: Vec<&str> = shared.iter().take(ENGINES_NAMED_MAX).map(|(url, _)| *url).collect();
        let more = match shared.len() - named.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        all.has_others().then(|| {
            format!(
                "{missed} of a router's last {judged} requests missed their SLOs, while {} % of the requests on the engines came \
                 from no router of Cairn. That traffic bypasses the queue, and runs on {}{more}",
                all.others_percent(),
                named.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problem after these samples of each engine's reported and reserved requests. Each has ten requests with an SLO.
    fn problem(samples: u64, missed: u64, engines: impl Fn(u64) -> Vec<(i64, i64)>) -> Option<String> {
        let mut window = Window::default();
        for at in 0..samples {
            let named = |(number, (reported, reserved))| (format!("e{number}"), Requests { reported, reserved });
            window.push(Sample {
                engines: engines(at).into_iter().enumerate().map(named).collect(),
                judged: at * 10,
                missed: at * missed,
            });
        }
        window.problem(0.1)
    }

    #[test]
    fn lasting_traffic_with_misses_names_share_and_engines() {
        let found = problem(100, 5, |_| vec![(4, 2), (4, 4), (12, 2)]).unwrap();
        assert!(found.starts_with("145 of a router's last 290 requests"), "{found}");
        assert!(found.contains(" 60 % ") && found.ends_with("runs on e2, e0"), "{found}");
        let found = problem(10, 5, |_| vec![(4, 1); 6]).unwrap();
        assert!(found.ends_with("e0, e1, e2, e3 and 2 more"), "{found}");
    }

    #[test]
    fn harmless_brief_or_small_traffic_is_no_finding() {
        assert_eq!(problem(100, 1, |_| vec![(8, 2)]), None, "the SLOs are met");
        assert_eq!(problem(100, 5, |_| vec![(20, 18)]), None, "it is small");
        let until = |end: u64| move |at| vec![(8, if at < end { 0 } else { 8 })];
        assert_eq!(problem(9, 5, until(9)), None, "the router has just started");
        assert_eq!(problem(20, 5, until(9)), None, "its earlier requests have ended");
        assert_eq!(problem(100, 5, until(90)), None, "it has stopped");
    }

    #[test]
    fn late_reservations_and_other_ranks_cancel_out() {
        let out_of_step = |at| vec![if at % 2 == 0 { (3, 0) } else { (0, 3) }];
        assert_eq!(problem(100, 5, out_of_step), None);
        assert_eq!(problem(100, 5, |_| vec![(8, 0), (0, 8)]), None);
    }

    fn reading(running: u32, kv_usage: f32, generated_tokens: Option<u64>) -> Reading {
        let report = LoadReport {
            running,
            waiting: 1,
            kv_usage,
            generated_tokens,
            ..LoadReport::default()
        };
        Reading { report, reserved: 2 }
    }

    #[test]
    fn engine_that_stands_still_is_left_out() {
        let counts = |before, now| Requests::of_engine(&[(before, now)]).is_some();
        assert!(counts(reading(5, 0.1, Some(7)), reading(5, 0.1, Some(9))));
        assert!(!counts(reading(4, 0.1, Some(0)), reading(5, 0.2, Some(0))));
        assert!(counts(reading(5, 0.1, None), reading(5, 0.2, None)));
        assert!(!counts(reading(5, 0.1, None), reading(5, 0.1, None)));
    }

    #[test]
    fn report_that_all_ranks_repeat_counts_once() {
        let sums = |kv_usage: [f32; 2]| {
            let ranks = kv_usage.map(|usage| (reading(0, 0.0, None), reading(3, usage, None)));
            Requests::of_engine(&ranks).map(|sum| (sum.reported, sum.reserved))
        };
        assert_eq!((sums([0.1, 0.1]), sums([0.1, 0.2])), (Some((4, 4)), Some((8, 4))));
    }
}
