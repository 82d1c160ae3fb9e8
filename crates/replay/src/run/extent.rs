//! How much of a trace a run simulates. A run may cover only a stretch, and may give up a fleet that can't be enough.

use std::ops::Range;

use cairn_fleet::engine_model::Micros;
use cairn_fleet::{Call, Request};

use super::{Event, Simulation};
use crate::options::Options;
use crate::report::Run;
use crate::trace::Trace;

/// Number of waiting overdue requests from which an insufficient fleet is given up. Each event costs time for each such
/// request.
const OVERDUE_MAX: usize = 256;
/// In a stretch, a fleet is also given up after missing the required SLO attainment by this share and this number of
/// requests. Near misses tell a search more.
const CLEAR_MISS: (f64, usize) = (0.1, 500);

/// The rows of a run, and the results so far.
pub(super) struct Extent {
    /// The rows that clients send.
    pub(super) sent: Range<usize>,
    judged: Range<usize>,
    /// The rows in `judged` that aren't background.
    judged_requests: usize,
    /// Earlier rows that have yet to fill the caches, in reverse order, and the number under way.
    primers: Vec<usize>,
    priming: usize,
    /// When the first row is sent.
    start: Micros,
    /// The time and the engines' busy time at the first and the last judged request.
    marks: [(Micros, Micros); 2],
    /// Judged requests that have ended, and weren't in time.
    late: usize,
}

impl Extent {
    pub(super) fn new(trace: &Trace, options: &Options) -> Self {
        let (stretch, all) = (options.stretch.as_deref(), 0..trace.rows.len());
        let ranks = u64::from(options.engines) * u64::from(options.ranks());
        let own = ranks.saturating_mul(options.capacity_tokens.max(options.cpu_tokens));
        let primers = stretch.map(|stretch| stretch.primers(own.max(options.shared_tokens)).rev().collect());
        let judged = stretch.map_or(all.clone(), |stretch| stretch.judged.clone());
        let rows = trace.rows[judged.clone()].iter();
        Self {
            sent: stretch.map_or(all, |stretch| stretch.sent.clone()),
            judged_requests: rows.filter(|row| !trace.class(row).is_background).count(),
            judged,
            primers: primers.unwrap_or_default(),
            priming: 0,
            start: trace.rows.first().map_or(Micros(0), |row| row.at),
            marks: [(Micros(0), Micros(0)); 2],
            late: 0,
        }
    }
}

impl Simulation<'_> {
    /// Keeps each rank busy with a primer, and begins the arrivals when all have ended.
    pub(super) fn prime(&mut self) {
        while self.extent.priming < self.world.engines.len()
            && let Some(index) = self.extent.primers.pop()
        {
            self.extent.priming += 1;
            let request = Request {
                output: 1,
                ..self.requests.of_row(index)
            };
            self.world.send(index % self.world.routers.len(), request);
        }
        if self.extent.priming == 0 {
            self.extent.start = self.extent.start.max(self.world.now);
            self.schedule_arrival(self.extent.sent.start);
        }
    }

    /// Returns whether the request that has ended was a primer.
    pub(super) fn ends_primer(&mut self, index: usize) -> bool {
        let is_primer = index < self.extent.sent.start;
        if is_primer {
            self.extent.priming -= 1;
            self.prime();
        }
        is_primer
    }

    /// Schedules a row's arrival, if the run includes the row.
    pub(super) fn schedule_arrival(&mut self, index: usize) {
        let (rows, extent) = (&self.trace.rows, &self.extent);
        if extent.sent.contains(&index) {
            let at = extent.start.plus(rows[index].at.since(rows[extent.sent.start].at));
            self.schedule(at, Event::Arrival(index));
        }
    }

    pub(super) fn note_arrival(&mut self, index: usize) {
        for (mark, row) in [self.extent.judged.start, self.extent.judged.end - 1]
            .into_iter()
            .enumerate()
        {
            if index == row {
                self.extent.marks[mark] = (self.world.now, self.busy());
            }
        }
    }

    pub(super) fn note_end(&mut self, index: usize) {
        let is_late =
            !self.is_background(index) && !self.results[index].is_in_time(&self.trace.rows[index], self.options);
        self.extent.late += usize::from(is_late && self.extent.judged.contains(&index));
    }

    /// Whether the fleet misses the share whatever follows, and isn't worth simulating further.
    pub(super) fn is_hopeless(&self) -> bool {
        let (options, extent) = (self.options, &self.extent);
        if !options.gives_up || options.users > 0 {
            return false;
        }
        let (mut late, mut overdue, mut overdue_in_lead) = (extent.late, 0, 0);
        for call in self.world.open.iter().map(|id| &self.world.calls[*id]) {
            if self.is_overdue(call) {
                overdue += 1;
                late += usize::from(extent.judged.contains(&call.request.client));
                overdue_in_lead += usize::from(call.request.client < extent.judged.start);
            }
        }
        let requests = extent.judged_requests as f64;
        let allowed = (options.target_share.late() * requests).ceil() as usize;
        let clear_miss = allowed + CLEAR_MISS.1.max((CLEAR_MISS.0 * requests) as usize);
        (overdue >= OVERDUE_MAX && late + overdue_in_lead > allowed) || (options.stretch.is_some() && late > clear_miss)
    }

    /// Whether no SLO judges a row.
    pub(super) fn is_background(&self, index: usize) -> bool {
        self.trace.class(&self.trace.rows[index]).is_background
    }

    /// Whether an open request has already taken longer than the SLOs allow.
    fn is_overdue(&self, call: &Call) -> bool {
        let (now, options) = (self.world.now, self.options);
        let Some(sent) = self.results[call.request.client].sent.filter(|_| !call.is_copy) else {
            return false;
        };
        if self.is_background(call.request.client) {
            return false;
        }
        let later_tokens = u64::from(call.request.output.saturating_sub(1));
        match call.first_token {
            None => options.slo_ttft.is_some_and(|slo| now.since(sent) > slo),
            Some(first) => options
                .slo_tpot
                .is_some_and(|slo| later_tokens > 0 && now.since(first).0 > slo.0.saturating_mul(later_tokens)),
        }
    }

    /// The results of the judged requests.
    pub(super) fn finish(mut self, summarize: impl FnOnce(&Self) -> Run) -> Run {
        if self.options.stretch.is_none() {
            return summarize(&self);
        }
        let (backlog_s, Extent { sent, judged, .. }) = (self.backlog_s(), &self.extent);
        for index in (sent.start..judged.start).chain(judged.end..sent.end) {
            self.results[index] = super::RequestResult::default();
        }
        let (mut run, [(from, busy_before), (to, busy)]) = (summarize(&self), self.extent.marks);
        let seconds = to.since(from).as_seconds().max(f64::MIN_POSITIVE);
        let rate = self.extent.judged.len() as f64 / seconds;
        run.backlog_s = backlog_s;
        run.utilisation = (busy.since(busy_before).as_seconds() / seconds / f64::from(self.options.engines)).min(1.0);
        run.throughput_rps = rate - run.refused as f64 / seconds;
        run.goodput
            .iter_mut()
            .for_each(|good| good.rps = good.request_share * (self.extent.judged_requests as f64 / seconds));
        run.windows = Vec::new();
        run
    }
}
