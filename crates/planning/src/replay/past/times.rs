//! The latencies that the check compares. SLO attainment alone confirms nothing on a roomy fleet, where even wrong costs reach 100 %.

/// A replay explains a latency that is off by at most this factor. Such an error moves the need for engines by about as much.
pub const LATENCY_FACTOR_MAX: f64 = 1.25;
/// Near saturation, queues multiply small errors. So a latency also counts as explained if engines that are faster or
/// slower by this factor reproduce the value. The factor is the median error of measured costs.
pub const SPEED_FACTOR_MAX: f64 = 1.1;
/// Fewer requests say little about a percentile.
const REQUESTS_MIN: usize = 100;
/// The divisor that gives the number of long prompts, and also the minimum number. A few long prompts can be most of
/// the work.
const LONG_PROMPTS: usize = 20;
/// Standard errors by which chance may move the rank of a percentile. Seven percentiles are compared, so this is more than 2.
const STANDARD_ERRORS: f64 = 2.5;

/// A latency of each request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Metric {
    Ttft,
    LongPromptTtft,
    Tpot,
    EndToEnd,
}

/// A percentile that the check compares.
#[derive(Clone, Copy)]
pub struct Percentile {
    /// In JSON.
    pub name: &'static str,
    /// For people.
    pub title: &'static str,
    metric: Metric,
    share: f64,
}

impl Percentile {
    pub const ALL: [Self; 7] = [
        Self::new("ttft_p50", "TTFT p50", Metric::Ttft, 0.5),
        Self::new("ttft_p90", "TTFT p90", Metric::Ttft, 0.9),
        Self::new("long_ttft_p50", "TTFT p50 of long prompts", Metric::LongPromptTtft, 0.5),
        Self::new("tpot_p50", "TPOT p50", Metric::Tpot, 0.5),
        Self::new("tpot_p90", "TPOT p90", Metric::Tpot, 0.9),
        Self::new("e2e_p50", "End-to-end p50", Metric::EndToEnd, 0.5),
        Self::new("e2e_p90", "End-to-end p90", Metric::EndToEnd, 0.9),
    ];

    const fn new(name: &'static str, title: &'static str, metric: Metric, share: f64) -> Self {
        Self {
            name,
            title,
            metric,
            share,
        }
    }

    /// The jitter of a network and of a host's scheduler, which no engine's speed explains.
    fn jitter_ms(self) -> f64 {
        if self.metric == Metric::Tpot { 1.0 } else { 10.0 }
    }
}

/// How a live latency differs from a replayed latency.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    LiveIsSlower,
    LiveIsFaster,
}

/// The sorted milliseconds of each [`Metric`].
pub struct Times([Vec<f64>; 4]);

impl Times {
    /// Each TTFT comes with the prompt length in tokens.
    pub fn new(ttfts: &[(u32, f64)], tpots: Vec<f64>, end_to_end: Vec<f64>) -> Self {
        let mut lengths: Vec<u32> = ttfts.iter().map(|(tokens, _)| *tokens).collect();
        lengths.sort_unstable();
        let long = (lengths.len() / LONG_PROMPTS).max(LONG_PROMPTS);
        let long_from = lengths.get(lengths.len().saturating_sub(long)).copied().unwrap_or(0);
        let from = |least: u32| ttfts.iter().filter(|it| it.0 >= least).map(|it| it.1).collect();
        let mut all = [from(0), from(long_from), tpots, end_to_end];
        all.iter_mut().for_each(|ms| ms.sort_by(f64::total_cmp));
        Self(all)
    }

    /// Whether enough responses have shown a first token.
    pub fn has_ttft(&self) -> bool {
        self.is_enough(Metric::Ttft)
    }

    fn is_enough(&self, metric: Metric) -> bool {
        let whole = if metric == Metric::LongPromptTtft {
            Metric::Ttft
        } else {
            metric
        };
        self.0[whole as usize].len() >= REQUESTS_MIN
    }

    /// `None` without any such latency.
    pub fn ms(&self, percentile: Percentile) -> Option<f64> {
        self.at(percentile.metric, percentile.share)
    }

    fn at(&self, metric: Metric, share: f64) -> Option<f64> {
        let sorted = &self.0[metric as usize];
        let rank = (sorted.len() as f64 * share.clamp(0.0, 1.0)).ceil() as usize;
        sorted.get(rank.saturating_sub(1)).copied()
    }

    /// How these live times differ from `replayed` times by more than a `factor` and chance; `None` if the times agree,
    /// or are too few.
    pub fn difference(&self, replayed: &Self, percentile: Percentile, factor: f64) -> Option<Direction> {
        let Percentile { metric, share, .. } = percentile;
        let live = self.ms(percentile).filter(|_| self.is_enough(metric))?;
        // Both sides are samples, so the variances add up.
        let variance = 2.0 * share * (1.0 - share) / self.0[metric as usize].len() as f64;
        let chance = STANDARD_ERRORS * variance.sqrt();
        let (low, high) = (
            replayed.at(metric, share - chance)?,
            replayed.at(metric, share + chance)?,
        );
        if live > high * factor + percentile.jitter_ms() {
            Some(Direction::LiveIsSlower)
        } else {
            (live < low / factor - percentile.jitter_ms()).then_some(Direction::LiveIsFaster)
        }
    }
}
