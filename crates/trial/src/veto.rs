//! Evidence that overrules a good SLO attainment in the pairs that count.

use cairn_numbers::median;
use cairn_page::{milliseconds, percent};
use serde::{Deserialize, Serialize};

use crate::activity::{Activity, ActivityLog};
use crate::estimate::Estimate;
use crate::peak::PeakLoad;
use crate::report::{PairResult, Report};
use crate::schedule::Side;
use crate::tally::Count;
use crate::verdict::{Obstacle, Verdict};
use crate::words::{range, rate};

/// A smaller loss of throughput counts as none. A larger margin replaces this share.
const WORK_LOSS_MAX: f64 = 0.03;
/// Throughput is also compared without this share of the pairs at each end. A pair in which the load jumps would hide a steady loss.
const TRIMMED: f64 = 0.2;
/// A closed loop shows in counts whose standard error is below this share of that of independent arrivals.
const CLOSED_LOOP_ERROR: f64 = 0.6;
/// The requests in flight may grow by this factor within a slice, because they need time to settle after a switch.
const GROWTH_MAX: f64 = 1.15;
/// Cairn has a backlog if its wait for a first token is this many times the rival's whole response time.
const BACKLOG_RESPONSES: f64 = 2.0;
/// A backlog has more than these requests. With fewer, a long wait is only a slow prefill.
const BACKLOG_MIN: f64 = 4.0;
/// Loads are compared in the whole counted time of a slice, in half of it, and in a quarter.
const PEAK_PARTS: [u64; 3] = [1, 2, 4];

/// A reason why a trial doesn't decide for Cairn, whatever its interval says.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Veto {
    /// The kind of evidence.
    pub obstacle: Obstacle,
    /// The evidence in sentences.
    pub reason: String,
}

/// The signs of harm. Without any, a load that Cairn never had.
pub(crate) fn find(report: &Report, log: &ActivityLog) -> Vec<Veto> {
    let all = [
        (Obstacle::LessWork, less_work(report, log)),
        (Obstacle::GrowingWaits, growing_waits(report, log)),
        (Obstacle::BadDroppedPairs, bad_dropped_pairs(report)),
    ];
    let veto = |(obstacle, reason): (_, Option<String>)| reason.map(|reason| Veto { obstacle, reason });
    let mut vetoes = Vec::from_iter(all.into_iter().filter_map(veto));
    if vetoes.is_empty() && report.verdict.is_for_cairn() {
        vetoes.extend(veto((Obstacle::UnseenLoad, unseen_load(report, log))));
    }
    vetoes
}

/// Clients that wait for responses send less to a slower side, so its SLO attainment stays high (coordinated omission).
///
/// Such clients get fewer responses in a slice that happens to have long ones, but more tokens. So the geometric mean of both rates
/// varies much less than either.
fn less_work(report: &Report, log: &ActivityLog) -> Option<String> {
    let slices =
        [Side::Cairn, Side::Rival].map(|side| Vec::from_iter(report.counted_times(side).map(|time| log.sum(time))));
    let served = |slice: &Activity| {
        let [requests, _, tokens] = slice.accepted;
        (slice.per_s(requests) * slice.per_s(tokens.max(requests))).sqrt()
    };
    let pairs = slices[0].iter().zip(&slices[1]);
    let log_ratios = Vec::from_iter(pairs.map(|(cairn, rival)| (served(rival) / served(cairn)).ln()));
    let estimates = [TRIMMED, 0.0].map(|trimmed| Estimate::mean(log_ratios.iter().copied(), trimmed));
    let allowed = WORK_LOSS_MAX.max(report.margin);
    // In a closed loop, slower responses always cost throughput. The measured loss then needs less proof.
    let independent_error = (2.0 / report.all.cairn.requests as f64).sqrt();
    let is_clear = |ratio: &Estimate| {
        ratio.is_above_zero() || ratio.error < ratio.value.min(CLOSED_LOOP_ERROR * independent_error)
    };
    let clear = estimates.into_iter().flatten().filter(is_clear);
    let loss = clear
        .map(|ratio| 1.0 - (-ratio.value).exp())
        .find(|loss| *loss > allowed)?;
    let totals = slices.map(|slices| slices.into_iter().sum::<Activity>());
    // Little's law gives the time that each side takes for the same work.
    let [cairn, rival] = totals.map(|total| total.in_flight() / served(&total));
    // If Cairn responds as fast as the rival, it had fewer requests by chance.
    (cairn > (1.0 + allowed) * rival).then(|| {
        format!(
            "Cairn served {} fewer requests and tokens in a typical pair. Its responses took {} longer, so clients that wait for \
             them get less throughput.",
            percent(loss),
            percent(cairn / rival - 1.0)
        )
    })
}

/// A fleet that is slightly too small builds a backlog, which the rival's next slice drains before any request is late.
fn growing_waits(report: &Report, log: &ActivityLog) -> Option<String> {
    let third_ms = report.schedule.counted_ms() / 3;
    let [cairn, rival] = [Side::Cairn, Side::Rival].map(|side| {
        let starts = report.counted_times(side).map(|time| [time.start, time.end - third_ms]);
        Vec::from_iter(starts.map(|starts| starts.map(|from_ms| log.sum(from_ms..from_ms + third_ms))))
    });
    let log_growth = |[early, late]: &[Activity; 2]| ((late.in_flight() + 1.0) / (early.in_flight() + 1.0)).ln();
    // A rising load shows on both sides.
    let common = median(rival.iter().map(log_growth))?.max(0.0);
    let growth = Estimate::mean(cairn.iter().map(|slice| log_growth(slice) - common), 0.0)?;
    let grows = growth.value > GROWTH_MAX.ln();
    // A long queue varies too much for a test of significance on a few slices, so its length is evidence too.
    let at_end = |slices: &[[Activity; 2]], of: fn(&Activity) -> f64| median(slices.iter().map(|[_, late]| of(late)));
    let (waiting, wait_ms) = (at_end(&cairn, Activity::waiting)?, at_end(&cairn, Activity::wait_ms)?);
    let has_backlog = waiting > BACKLOG_MIN && wait_ms > BACKLOG_RESPONSES * at_end(&rival, Activity::response_ms)?;
    // Without streams, slow decoding looks like a queue.
    let shows_waits = 2 * report.all.cairn.not_streamed < report.all.cairn.requests;
    let evidence = if has_backlog && (shows_waits || grows) {
        let rival_ms = milliseconds(at_end(&rival, Activity::wait_ms)?);
        format!(
            "at their end, requests wait {} for a first token, against {rival_ms}",
            milliseconds(wait_ms)
        )
    } else if grows && growth.is_above_zero() {
        let [early, late] = [0, 1].map(|at| rate(cairn.iter().map(|slice| slice[at]).sum::<Activity>().in_flight()));
        format!("{early} requests are in flight after the warm-up, and {late} at the end")
    } else {
        return None;
    };
    Some(format!(
        "Waits grow in Cairn's slices: {evidence}. Without the other side's slices, that backlog may never drain."
    ))
}

/// A dropped pair can't speak for Cairn, but the verdict must survive those that speak against it.
fn bad_dropped_pairs(report: &Report) -> Option<String> {
    let is_bad = |pair: &&PairResult| {
        let shares = pair.sides.cairn.attainment.zip(pair.sides.rival.attainment);
        !pair.counts && shares.is_some_and(|(cairn, rival)| cairn < rival - report.margin)
    };
    let pairs = report.pairs.iter().filter(|pair| pair.counts || is_bad(pair));
    let interval = Estimate::difference(&Vec::from_iter(pairs.map(PairResult::side_counts)))?.interval();
    let share = |side: usize| {
        let bad = report.pairs.iter().filter(is_bad);
        bad.map(|pair| pair.side_counts()[side])
            .sum::<Count>()
            .share()
            .map(percent)
    };
    let (cairn, rival) = (share(0)?, share(1)?);
    (!Verdict::of(interval, report.margin).is_for_cairn()).then(|| {
        format!(
            "Cairn was behind in pairs that were dropped, with {cairn} against {rival}. With these pairs, the difference is {} points.",
            range(interval)
        )
    })
}

/// A peak may fall into a slice of the rival, a warm-up or a dropped pair.
fn unseen_load(report: &Report, log: &ActivityLog) -> Option<String> {
    let words = PEAK_PARTS.into_iter().find_map(|parts| {
        let ms = report.schedule.counted_ms() / parts;
        let of_cairn = report.counted_times(Side::Cairn).flat_map(|time| log.windows(time, ms));
        let peak = PeakLoad::of(ms, log.windows(0..report.elapsed_ms, ms));
        peak.unmatched_by("The trial", &PeakLoad::of(ms, of_cairn), log.dispersion())
    })?;
    Some(format!("Cairn's side never had the peak load. {words}"))
}
