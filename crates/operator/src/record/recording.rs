//! Joins the pages of several routers on one clock, and counts what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use cairn_cli::output::counted;
use cairn_replay::{Doubt, DoubtCode, RecordedFleet};
use cairn_router::record::{Counts, Engines, Page, Stamp};

use super::fleet::{FleetSummary, Gaps};
use super::trace::TraceWriter;

/// A smaller share of the engines' requests shows other clients. Load reports lag, so the share is never exactly 1.
const SEEN_SHARE_MIN: f64 = 0.85;
/// With fewer sampled requests than this, a router counts as equally busy as the others.
const SAMPLES_MIN: f64 = 20.0;

/// All that the routers have sent.
pub struct Recording {
    trace: TraceWriter,
    fleet: FleetSummary,
    parts: BTreeMap<u64, Part>,
    /// The latest part of each URL.
    routers: BTreeMap<String, u64>,
    /// URLs whose last poll has failed.
    lost: BTreeSet<String>,
    /// URLs that had several parts.
    restarted: BTreeSet<String>,
    /// When the last poll ended.
    end_us: u64,
}

/// An uninterrupted part of a router's recording.
#[derive(Default)]
struct Part {
    /// The part's start in microseconds by this command's clock. The routers' times of day are never used.
    start_us: u64,
    /// When the last page arrived.
    heard_us: u64,
    counts: Counts,
    received: u64,
    /// Requests in flight, summed over the pages.
    own_requests: f64,
    all_requests: f64,
}

impl Recording {
    pub fn new(trace: TraceWriter, engines: Engines) -> Self {
        Self {
            trace,
            fleet: FleetSummary::new(engines),
            parts: BTreeMap::new(),
            routers: BTreeMap::new(),
            lost: BTreeSet::new(),
            restarted: BTreeSet::new(),
            end_us: 0,
        }
    }

    /// Adds a page that came `at` this time of the recording.
    pub fn add(&mut self, url: &str, page: Page, at: Duration) -> anyhow::Result<()> {
        self.lost.remove(url);
        if self
            .routers
            .insert(url.to_owned(), page.part)
            .is_some_and(|last| last != page.part)
        {
            self.restarted.insert(url.to_owned());
        }
        let now_us = at.as_micros() as u64;
        self.end_us = self.end_us.max(now_us);
        let part = self.parts.entry(page.part).or_insert(Part {
            start_us: now_us.saturating_sub(page.now_us),
            ..Part::default()
        });
        (part.counts, part.heard_us) = (page.counts, now_us);
        part.received += page.arrivals.len() as u64;
        if let Some(engines) = page.engines {
            part.own_requests += engines.own_requests as f64;
            part.all_requests += engines.all_requests as f64;
            self.fleet.add(engines, page.ends.len());
        }
        let place = |stamp: Stamp| (part.start_us.saturating_add(stamp.at_us), page.part, stamp.number);
        for arrival in page.arrivals {
            self.trace.arrive(place(arrival.stamp), arrival);
        }
        for (stamp, outcome) in page.ends {
            self.trace.end(place(stamp), outcome);
        }
        for (stamp, course) in page.courses {
            self.trace.set_course(place(stamp), course);
        }
        self.trace.write_due(now_us, &mut self.fleet.census)
    }

    /// Records a failed poll. Returns whether the previous poll had succeeded.
    pub fn lose(&mut self, url: &str, at: Duration) -> bool {
        self.end_us = self.end_us.max(at.as_micros() as u64);
        self.lost.insert(url.to_owned())
    }

    /// Completes the trace. Returns the number of rows, and the recorded fleet.
    pub fn finish(mut self) -> anyhow::Result<(u64, RecordedFleet)> {
        self.trace.write_all(&mut self.fleet.census)?;
        ensure!(
            self.trace.rows() > 0,
            "no request with a prompt was recorded; record while clients use these routers"
        );
        Ok((self.trace.rows(), self.fleet.describe(self.router_count(), self.gaps())))
    }

    /// The fleet of the rows that are written so far; `None` without any.
    pub fn fleet_so_far(&self) -> Option<RecordedFleet> {
        let mut gaps = self.gaps();
        let sentence = "The recording hadn't ended when its fleet was saved, so the fleet may lack the last changes.";
        gaps.doubts.push(Doubt::new(DoubtCode::Other, sentence));
        (self.trace.rows() > 0).then(|| self.fleet.describe(self.router_count(), gaps))
    }

    fn gaps(&self) -> Gaps {
        let (unseen, mut doubts) = (self.unseen_share(), self.trace.guesses());
        let sum = |of: fn(&Part) -> u64| self.parts.values().map(of).sum::<u64>();
        let (late, unread) = (
            sum(|part| part.counts.arrived.saturating_sub(part.received)),
            sum(|part| part.counts.unread),
        );
        let missing = [
            (late, "the command collected too slowly"),
            (unread, "ended before a router had read the prompt"),
            (
                sum(|part| part.counts.without_prompt) + self.trace.without_usage,
                "had neither a prompt nor a usage with input tokens",
            ),
        ];
        for (count, cause) in missing.into_iter().filter(|(count, _)| *count > 0) {
            doubts.push(format!("The trace lacks {} that {cause}.", counted(count, "request")));
        }
        for (urls, event) in [
            (&self.lost, "stopped answering"),
            (&self.restarted, "restarted its recording, or is a load balancer"),
        ] {
            doubts.extend(
                urls.iter()
                    .map(|url| format!("{url} {event}. Some of its requests may be missing.")),
            );
        }
        let of_requests = |sentence| Doubt::new(DoubtCode::Requests, sentence);
        let mut doubts: Vec<Doubt> = doubts.into_iter().map(of_requests).collect();
        if unseen > 0.0 {
            let percent = (100.0 * (1.0 - unseen)).floor();
            let sentence = format!(
                "The recording saw only about {percent} % of the engines' load. Record all routers, for the whole time."
            );
            doubts.push(Doubt::new(DoubtCode::Load, sentence));
        }
        Gaps {
            dropped: late + unread,
            dropped_share: late as f64 / sum(|part| part.counts.arrived).max(1) as f64,
            unseen_share: unseen,
            doubts,
        }
    }

    fn router_count(&self) -> u32 {
        self.routers.values().collect::<BTreeSet<_>>().len() as u32
    }

    /// The share of the load that no part has seen. Each part covers a share of the load for a share of the time.
    fn unseen_share(&self) -> f64 {
        let lasts = |id: &u64| {
            self.routers
                .iter()
                .any(|(url, latest)| latest == id && !self.lost.contains(url))
        };
        let start_us = self.parts.values().map(|part| part.start_us).min().unwrap_or(0);
        let seen = self.parts.iter().map(|(id, part)| {
            let end_us = if lasts(id) { self.end_us } else { part.heard_us };
            let time = end_us.saturating_sub(part.start_us) as f64 / self.end_us.saturating_sub(start_us).max(1) as f64;
            time * if part.all_requests >= SAMPLES_MIN {
                part.own_requests / part.all_requests
            } else {
                1.0 / f64::from(self.router_count())
            }
        });
        let seen: f64 = seen.sum();
        if seen >= SEEN_SHARE_MIN && self.parts.keys().all(lasts) {
            return 0.0;
        }
        (1.0 - seen).clamp(0.0, RecordedFleet::UNSEEN_SHARE_MAX)
    }
}
