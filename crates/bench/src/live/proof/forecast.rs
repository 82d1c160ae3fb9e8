//! The load of all runs: the first requests of a trace at one rate. Replay chooses that rate, and predicts the results.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use cairn_fleet::engine_model::Micros;
use cairn_page::{grouped, percent};
use cairn_replay::trace::{RecordedRows, Row, Trace, TraceClass};
use cairn_replay::{Options, time_per_output_token};
use cairn_routing::PolicyConfig;

use super::figures::{RequestTimes, Runs, Slos};

/// Number of replays whose mean is a prediction.
const SEEDS: u64 = 3;
/// Fewer requests give no SLO attainment worth the name.
const REQUESTS_MIN: usize = 16;
/// Near the limit, the load costs this share of the requests their SLOs. Some requests miss them on idle engines too.
const LOSS: f64 = 0.05;
/// From this loss on, no higher rate is near the limit. A smaller loss may be a single burst.
const OVERLOAD_LOSS: f64 = 0.3;
/// The engines are nearly idle at a rate that is lower by this factor.
const IDLE_FACTOR: f64 = 20.0;
/// Each step of the search lowers the rate by about 3 %, the inverse of this number.
const STEP_PARTS: usize = 33;

/// The trace as it can be sent: without requests that the engines would reject, and with nothing but times, lengths and prefixes.
pub fn playable(
    mut trace: Trace,
    tokens_max: u32,
    output_tokens_max: Option<u32>,
    doubts: &mut Vec<String>,
) -> anyhow::Result<Trace> {
    for row in &mut trace.rows {
        row.output = row.output.min(output_tokens_max.unwrap_or(u32::MAX));
        row.recorded = 0;
        row.class = 0;
    }
    trace.recorded = RecordedRows::default();
    trace.classes = vec![TraceClass::default()];

    let all = trace.rows.len();
    trace
        .rows
        .retain(|row| row.input.saturating_add(row.output) <= tokens_max);
    let (kept, limit) = (trace.rows.len(), grouped(tokens_max.into()));
    ensure!(
        kept >= REQUESTS_MIN,
        "only {kept} requests of {} fit the engines' {limit} tokens; give a load with {REQUESTS_MIN} or more",
        trace.name
    );
    if kept < all {
        let long = all - kept;
        doubts.push(format!(
            "{long} of the load's {all} requests are left out, because they exceed the engines' {limit} tokens."
        ));
    }
    if !trace.origin.prefixes_known {
        doubts.push("The load doesn't show shared prefixes, so no router can gain from the caches.".to_owned());
    }
    Ok(trace)
}

/// Requests, and how they are judged.
#[derive(Clone)]
pub struct Load {
    pub trace: Arc<Trace>,
    /// Time in which the requests are sent.
    pub duration: Duration,
    /// The first part of that time, whose requests don't count.
    pub warmup: Duration,
    pub slos: Slos,
}

impl Load {
    /// The whole trace, which still needs a rate.
    pub fn new(trace: Trace, duration: Duration, warmup: Duration, slos: Slos) -> Self {
        Self {
            trace: Arc::new(trace),
            duration,
            warmup,
            slos,
        }
    }

    /// Requests per second.
    pub fn rate(&self) -> f64 {
        self.trace.rows.len() as f64 / self.duration.as_secs_f64()
    }

    pub fn is_warmup(&self, row: &Row) -> bool {
        Duration::from_micros(row.at.0) < self.warmup
    }

    /// The time from the start after which no open request can meet the SLOs.
    pub fn end(&self) -> Duration {
        let end = |row: &Row| Duration::from_micros(row.at.0) + self.slos.response_time(row.output);
        self.trace.rows.iter().map(end).fold(self.duration, Duration::max)
    }

    /// The load at `rate` requests per second.
    pub fn at_rate(&self, rate: f64) -> anyhow::Result<Self> {
        let (duration, all) = (self.duration, self.trace.rows.len());
        let requests = (rate * duration.as_secs_f64()).round() as usize;
        ensure!(
            requests <= all,
            "a run of {duration:?} at this --rate needs {requests} requests, but the load has {all}; give a longer load, or lower --duration"
        );
        ensure!(
            requests >= REQUESTS_MIN,
            "a run of {duration:?} at this --rate has fewer than {REQUESTS_MIN} requests; raise --rate or --duration"
        );
        self.first(requests)
    }

    /// The load with the highest rate at which `policy` loses at most [`LOSS`] in replay.
    pub fn near_limit(&self, policy: &PolicyConfig, options: &Options) -> anyhow::Result<Self> {
        let (all, name) = (self.trace.rows.len(), &self.trace.name);
        let mut requests = REQUESTS_MIN;
        // A short part of the trace may have one arrival time, and so nothing after the warm-up.
        let loss = |requests| match self.first(requests) {
            Ok(load) => load.loss(policy, options).map(Some),
            Err(_) => Ok(None),
        };
        while requests < all && loss(requests)?.is_none_or(|loss| loss < OVERLOAD_LOSS) {
            requests = all.min(2 * requests);
        }
        self.first(requests)?;

        while loss(requests)?.is_none_or(|loss| loss > LOSS) {
            requests -= requests.div_ceil(STEP_PARTS);
            if requests < REQUESTS_MIN {
                bail!(
                    "these engines serve fewer than {REQUESTS_MIN} requests of {name} in a run; raise --duration, or give --rate"
                );
            }
        }
        ensure!(
            requests < all,
            "all {all} requests of {name} in one run don't bring the engines near their limit; give a longer load, a lower --duration \
             or --rate"
        );
        self.first(requests)
    }

    /// What replay expects of a policy.
    pub fn predict(&self, policy: &PolicyConfig, options: &Options) -> anyhow::Result<Runs> {
        let runs = (1..=SEEDS).map(|seed| self.replay(&self.trace, policy, seed, options));
        Ok(Runs(runs.collect::<anyhow::Result<_>>()?))
    }

    /// The first `requests`, at the speed at which they fill the duration.
    fn first(&self, requests: usize) -> anyhow::Result<Self> {
        let rows = &self.trace.rows[..requests];
        let (start, span) = (rows[0].at, rows[requests - 1].at.since(rows[0].at));
        // The last request is followed by a mean gap.
        let last_s = self.duration.as_secs_f64() * (requests - 1) as f64 / requests as f64;
        let rows = rows.iter().map(|row| Row {
            at: Micros::from_seconds(last_s * row.at.since(start).0 as f64 / span.0.max(1) as f64),
            ..*row
        });
        let trace = Trace {
            rows: rows.collect(),
            ..Trace::clone(&self.trace)
        };
        let counted = trace.rows.iter().filter(|row| !self.is_warmup(row)).count();
        ensure!(
            counted >= 2,
            "the first {requests} requests of {} arrive within the warm-up; give a load whose times are spread, or lower --warmup",
            trace.name
        );
        Ok(Self {
            trace: Arc::new(trace),
            ..self.clone()
        })
    }

    /// The SLO attainment on nearly idle engines, minus that at this rate.
    fn loss(&self, policy: &PolicyConfig, options: &Options) -> anyhow::Result<f64> {
        let attainment = |trace: &Trace| {
            let runs = Runs(vec![self.replay(trace, policy, 1, options)?]);
            anyhow::Ok(runs.attainment().share().map_or(0.0, |share| share.value))
        };
        let idle = attainment(&Trace::clone(&self.trace).faster(1.0 / IDLE_FACTOR))?;
        let loss = idle - attainment(&self.trace)?;
        ensure!(
            idle > OVERLOAD_LOSS || loss > LOSS,
            "even on idle engines, only {} of the requests would meet the SLOs; raise --slo-ttft or --slo-tpot",
            percent(idle)
        );
        Ok(loss)
    }

    /// Replays `trace`, which has this load's requests at any speed.
    fn replay(
        &self,
        trace: &Trace,
        policy: &PolicyConfig,
        seed: u64,
        options: &Options,
    ) -> anyhow::Result<Vec<RequestTimes>> {
        let run = cairn_replay::run(trace, policy, seed, options, &mut |_| {})?;
        let end_ms = self.end().as_secs_f64() * 1e3;
        let requests = self.trace.rows.iter().zip(run.requests).map(|(row, response)| {
            let unserved = RequestTimes {
                sent_s: row.at.as_seconds(),
                warmup: self.is_warmup(row),
                wait_ms: end_ms - row.at.ms(),
                ..RequestTimes::default()
            };
            let Some(response) = response else { return unserved };
            let tpot_ms = time_per_output_token(response.e2e_ms - response.ttft_ms, row.output.into());
            RequestTimes {
                served: true,
                met_slos: self.slos.are_met(response.ttft_ms, tpot_ms),
                ttft_ms: Some(response.ttft_ms),
                wait_ms: response.ttft_ms,
                tpot_ms,
                e2e_ms: Some(response.e2e_ms),
                prompt_tokens: row.input.into(),
                cached_tokens: response.cached_tokens.into(),
                output_tokens: row.output.into(),
                ..unserved
            }
        });
        Ok(requests.collect())
    }
}

#[cfg(test)]
mod tests {
    use cairn_fleet::engine_model::Timing;
    use cairn_replay::trace::synthetic;

    use super::*;

    fn whole(requests: usize, ttft_ms: u64) -> Load {
        let mut trace = synthetic("unique", 0).unwrap();
        trace.rows.truncate(requests);
        let trace = playable(trace, 100_000, Some(30), &mut Vec::new()).unwrap();
        let slos = Slos {
            ttft: Micros::from_ms(ttft_ms),
            tpot: Micros::from_ms(50),
        };
        Load::new(trace, Duration::from_secs(20), Duration::from_secs(2), slos)
    }

    fn options(engines: u32) -> Options {
        Options {
            engines,
            timing: Some(Timing::llama_70b_8gpu()),
            capacity_tokens: 100_000,
            keeps_requests: true,
            ..Options::default()
        }
    }

    #[test]
    fn chosen_rate_is_near_the_limit_and_grows_with_the_fleet() {
        let (whole, policy) = (whole(1_500, 2_000), PolicyConfig::default());
        let rates = [2, 4].map(|engines| {
            let options = options(engines);
            let load = whole.near_limit(&policy, &options).unwrap();
            assert!(load.loss(&policy, &options).unwrap() <= LOSS);
            let higher = whole.at_rate(1.3 * load.rate()).unwrap();
            assert!(higher.loss(&policy, &options).unwrap() > LOSS);
            load.rate()
        });
        assert!(rates[1] > 1.5 * rates[0], "{rates:?}");
    }

    #[test]
    fn search_without_a_result_names_the_remedy() {
        for (load, remedy) in [
            (whole(20, 2_000), "a longer load"),
            (whole(1_500, 1), "raise --slo-ttft"),
        ] {
            let error = load.near_limit(&PolicyConfig::default(), &options(8)).err().unwrap();
            assert!(error.to_string().contains(remedy), "{error}");
        }
    }

    #[test]
    fn given_rate_fills_the_duration() {
        let whole = whole(200, 2_000);
        let load = whole.at_rate(5.0).unwrap();
        let rows = &load.trace.rows;
        assert_eq!((rows.len(), rows[0].at.0, load.rate()), (100, 0, 5.0));
        assert!((rows[99].at.as_seconds() - 19.8).abs() < 1e-3 && rows.iter().all(|row| row.output <= 30));
        assert!(load.end() > Duration::from_millis(21_799) && load.end() < Duration::from_millis(23_251));
        assert!(whole.at_rate(11.0).is_err() && whole.at_rate(0.1).is_err());
    }

    #[test]
    fn requests_beyond_the_context_are_left_out_and_named() {
        let mut trace = synthetic("unique", 0).unwrap();
        trace.rows.truncate(30);
        trace.rows[3].input = 200_000;
        let mut doubts = Vec::new();
        let kept = playable(trace.clone(), 100_000, None, &mut doubts).unwrap();
        assert!(kept.rows.len() == 29 && doubts[0].starts_with("1 of the load's 30"));
        assert!(playable(trace, 10, None, &mut doubts).is_err());
    }
}
