//! The load of a trace over time, calculated without a simulation. The load shows which periods are worth simulating.

use std::ops::Range;

use cairn_fleet::engine_model::Micros;

use crate::options::Options;
use crate::trace::Trace;

/// Limits in minutes of the busiest window, which is otherwise a 24th of the trace. A fleet can defer the work of a
/// shorter window, and a longer window hides peaks.
const WINDOW_MINUTES: (u64, u64) = (5, 15);
/// The window is stretched or shortened until the number of requests is about within these limits. Fewer requests give
/// no reliable SLO attainment, and more take long to simulate.
const WINDOW_REQUESTS: (usize, usize) = (200, 8_000);
/// A peak exceeds the mean load by the share `PEAK_EXCESS`, and by `PEAK_DEVIATIONS` standard deviations of random
/// arrivals.
const PEAK_EXCESS: f64 = 0.1;
const PEAK_DEVIATIONS: f64 = 3.0;
/// Another period is simulated too if some kind of load is higher there by this share.
const OTHER_EXCESS: f64 = 0.1;
const MINUTE_US: u64 = 60_000_000;

/// A kind of load. The limiting kind depends on a fleet's engines, policy and SLOs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Measure {
    /// The engines' time for prompt tokens that are new, and for the output.
    Work,
    /// Engine time for prompt tokens that are new.
    NewPrompts,
    /// Engine time for all prompt tokens, as without caches.
    Prompts,
    /// Engine time for the output, which also grows with the occupied memory.
    Decoding,
    /// Output tokens, for which a request keeps a slot.
    Slots,
}

const MEASURES: [Measure; 5] = [
    Measure::Work,
    Measure::NewPrompts,
    Measure::Prompts,
    Measure::Decoding,
    Measure::Slots,
];

/// A period of a trace, with the load.
#[derive(Clone, PartialEq, Debug)]
pub struct Period {
    /// The period's start in seconds since the start of the trace.
    pub from_s: f64,
    /// The period's end in seconds since the start of the trace.
    pub to_s: f64,
    /// The requests that arrive in the period.
    pub rows: Range<usize>,
    /// The period's load as a multiple of the trace's mean.
    pub load: f64,
    /// The engines that the period's work would keep busy with perfect caches and batches.
    pub busy_engines: f64,
    measure: Measure,
}

/// The load of each request of a trace.
pub struct Load<'a> {
    trace: &'a Trace,
    /// For each measure, the prefix sums over the rows, ending with the total.
    sums: [Vec<f64>; MEASURES.len()],
    window: Micros,
}

impl<'a> Load<'a> {
    /// `None` if the trace is too short to have busier and quieter times.
    #[must_use]
    pub fn of(trace: &'a Trace, options: &Options) -> Option<Self> {
        let window = window(trace)?;
        let timing = options.for_trace(trace).model_config(1).timing;
        let ranks = f64::from(options.ranks());
        let prefill_s = |cached: u32, input: u32| {
            let new = input - cached;
            timing.prefill_s(cached.into(), new.into()) / ranks + timing.expert_token_s * f64::from(new)
        };
        let (repeated, usual_hit) = (trace.oracle_tokens(), trace.oracle_hit());
        let mut sums = MEASURES.map(|_| vec![0.0]);
        for (row, repeated) in trace.rows.iter().zip(repeated) {
            // The first requests look new only because the trace lacks the earlier requests.
            let usual = (f64::from(row.input) * usual_hit) as u32;
            let new_s = prefill_s(if row.at < window { usual } else { repeated }, row.input);
            let output = f64::from(options.output_tokens(row));
            let token_s = timing.decode_s(u64::from(row.input + row.output / 2)) / ranks + timing.expert_token_s;
            let decoding_s = (output - 1.0) * token_s / timing.accepted;
            for (sums, measure) in sums.iter_mut().zip(MEASURES) {
                let own = match measure {
                    // The background waits for quieter times.
                    _ if trace.class(row).is_background => 0.0,
                    Measure::Work => new_s + decoding_s,
                    Measure::NewPrompts => new_s,
                    Measure::Prompts => prefill_s(0, row.input),
                    Measure::Decoding => decoding_s,
                    Measure::Slots => output,
                };
                sums.push(sums[sums.len() - 1] + own);
            }
        }
        Some(Self { trace, sums, window })
    }

    /// The period with the most work, and then each other period that has clearly more of some kind of load.
    #[must_use]
    pub fn busiest(&self) -> Vec<Period> {
        let mut periods = vec![self.most(Measure::Work)];
        let others = MEASURES[1..].iter().map(|measure| self.most(*measure));
        for period in others.filter(|period| self.is_peak(period)) {
            let exceeds = |one: &Period, other: &Period| {
                self.sum(one.measure, &one.rows) > self.sum(one.measure, &other.rows) * (1.0 + OTHER_EXCESS)
            };
            if !self.is_peak(&periods[0]) && !exceeds(&periods[0], &period) {
                // The period has about as much work, and stands out in another way.
                periods[0] = period;
            } else if periods.iter().all(|other| exceeds(&period, other)) {
                periods.push(period);
            }
        }
        periods
    }

    /// Whether a period is busier than chance and an even load would explain.
    #[must_use]
    pub fn is_peak(&self, period: &Period) -> bool {
        let each = period.rows.clone().map(|row| self.sum(period.measure, &(row..row + 1)));
        let deviation = each.map(|own| own * own).sum::<f64>().sqrt();
        let excess = self.sum(period.measure, &period.rows) * (1.0 - 1.0 / period.load);
        period.load > 1.0 + PEAK_EXCESS && excess > PEAK_DEVIATIONS * deviation
    }

    /// Divides the trace into periods with the length, measure and alignment of `period`. Shorter remainders at both
    /// ends are left out.
    #[must_use]
    pub fn course(&self, period: &Period) -> Vec<Period> {
        let first = self.trace.rows[period.rows.start].at.0.min(self.last_start()) % self.window.0;
        let starts = (first..=self.last_start()).step_by(self.window.0 as usize);
        starts.map(|from| self.period(period.measure, Micros(from))).collect()
    }

    fn most(&self, measure: Measure) -> Period {
        let (rows, mut end, mut most) = (&self.trace.rows, 0, (f64::MIN, 0));
        for (start, row) in rows.iter().enumerate() {
            while rows.get(end).is_some_and(|next| next.at < row.at.plus(self.window)) {
                end += 1;
            }
            let sum = self.sum(measure, &(start..end));
            if sum > most.0 {
                most = (sum, row.at.0);
            }
        }
        self.period(measure, Micros(most.1.min(self.last_start())))
    }

    fn period(&self, measure: Measure, from: Micros) -> Period {
        let (all, to) = (&self.trace.rows, from.plus(self.window));
        let rows = all.partition_point(|row| row.at < from)..all.partition_point(|row| row.at < to);
        let mean =
            self.sum(measure, &(0..all.len())) * self.window.0 as f64 / (self.last_start() + self.window.0) as f64;
        Period {
            from_s: from.as_seconds(),
            to_s: to.as_seconds(),
            load: self.sum(measure, &rows) / mean.max(f64::MIN_POSITIVE),
            busy_engines: self.sum(Measure::Work, &rows) / self.window.as_seconds(),
            rows,
            measure,
        }
    }

    /// The start of the window that ends with the last request.
    fn last_start(&self) -> u64 {
        self.trace.rows.last().map_or(0, |row| row.at.0 + 1 - self.window.0)
    }

    fn sum(&self, measure: Measure, rows: &Range<usize>) -> f64 {
        let sums = &self.sums[measure as usize];
        sums[rows.end] - sums[rows.start]
    }
}

/// The length of the busiest time; `None` if that would be more than two thirds of the trace.
fn window(trace: &Trace) -> Option<Micros> {
    let (rows, duration) = (&trace.rows, trace.rows.last()?.at.0);
    let has = |requests: usize, minutes: u64| {
        let mut groups = rows.windows(requests);
        groups.any(|group| group[requests - 1].at.0 - group[0].at.0 < minutes * MINUTE_US)
    };
    let mut minutes = (duration + 12 * MINUTE_US) / 24 / MINUTE_US;
    minutes = minutes.clamp(WINDOW_MINUTES.0, WINDOW_MINUTES.1);
    while minutes > WINDOW_MINUTES.0 && has(WINDOW_REQUESTS.1, minutes) {
        minutes -= 1;
    }
    let lengths = (0..u64::BITS).map(|doubled| minutes << doubled);
    let fits = |minutes: &u64| minutes * MINUTE_US <= duration / 3 * 2;
    let minutes = lengths
        .take_while(fits)
        .find(|minutes| has(WINDOW_REQUESTS.0, *minutes))?;
    Some(Micros(minutes * MINUTE_US))
}
