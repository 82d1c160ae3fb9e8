//! Joins the pages of several routers on one clock, and counts what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use cairn_replay::RecordedFleet;
use cairn_router::record::{Counts, Engines, Page, Stamp};

use super::fleet::FleetSummary;
use super::trace::TraceWriter;
use crate::replay::document::counted;

/// A smaller share of the engines' requests shows other clients. Load reports lag, so the share is never exactly 1.
const SEEN_SHARE_MIN: f64 = 0.85;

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
}

/// What one router has recorded without a break.
#[derive(Default)]
struct Part {
    /// Its start by this command's clock. The routers' times of day are never used.
    start_us: u64,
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
        let part = self.parts.entry(page.part).or_insert(Part {
            start_us: now_us.saturating_sub(page.now_us),
            ..Part::default()
        });
        part.counts = page.counts;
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
        self.trace.write_due(now_us)
    }

    /// A poll has failed. Returns whether the one before it hadn't.
    pub fn lose(&mut self, url: &str) -> bool {
        self.lost.insert(url.to_owned())
    }

    /// Completes the trace. Returns the number of its rows, and their fleet.
    pub fn finish(self) -> anyhow::Result<(u64, RecordedFleet)> {
        let (rows, mut doubts) = self.trace.finish()?;
        ensure!(
            rows > 0,
            "no request with a prompt was recorded; record while clients use these routers"
        );
        let sum = |of: fn(&Part) -> u64| self.parts.values().map(of).sum::<u64>();
        let (late, unread) = (
            sum(|part| part.counts.arrived.saturating_sub(part.received)),
            sum(|part| part.counts.unread),
        );
        let missing = [
            (late, "the command collected too slowly"),
            (unread, "ended before a router had read the prompt"),
            (
                sum(|part| part.counts.without_prompt),
                "asked for no text, as embeddings do",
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
                    .map(|url| format!("{url} {event}. An unknown number of its requests is missing.")),
            );
        }
        let busy = self.parts.values().filter(|part| part.all_requests > 0.0);
        let seen = busy
            .map(|part| part.own_requests / part.all_requests)
            .reduce(|a, b| a + b);
        if let Some(seen) = seen.filter(|seen| *seen < SEEN_SHARE_MIN) {
            let percent = 100.0 * seen;
            doubts.push(format!(
                "The recorded routers sent only about {percent:.0} % of the engines' load. Record all routers."
            ));
        }
        let routers = self.routers.values().collect::<BTreeSet<_>>().len() as u32;
        Ok((rows, self.fleet.finish(routers, late + unread, doubts)))
    }
}
