//! Collects the result of each request, and summarises the results as a [`Run`].

use cairn_routing::{PolicyConfig, Reason};

use super::Simulation;
use crate::class_report::ClassResults;
use crate::latency::{Latency, curve, quantile, time_per_output_token};
use crate::options::Options;
use crate::report::{Goodput, PeerFetches, Response, Run, Window};
use crate::trace::Row;
use cairn_fleet::engine_model::Micros;
use cairn_fleet::{Call, Engine, World};

/// Result of one request.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestResult {
    pub(super) done: bool,
    pub(super) rejected: bool,
    pub(super) retries: u8,
    pub(super) was_queued: bool,
    /// When the client sent the request; `None` if no user reached the row.
    pub(super) sent: Option<Micros>,
    /// Engine that computed the prompt.
    engine: u16,
    /// Engine that generated the output.
    decode_engine: u16,
    /// Whether prefill and decode ran on different engines.
    pub(super) disaggregated: bool,
    prompt: u32,
    cached: u32,
    fetched: u32,
    /// The part of `fetched` that came from a peer.
    of_peer: u32,
    /// Time from arrival to the first token, in microseconds.
    wait_us: u64,
    /// Time from the first token to the last, in microseconds.
    decode_us: u64,
}

impl RequestResult {
    /// Records that a call was served just now. The client gets every token later by the request overhead.
    pub(super) fn set_served(&mut self, call: &Call, world: &World, options: &Options) {
        let (overhead, end) = (options.request_overhead, world.now);
        let (first, cached) = (call.first_token.unwrap_or(end), call.cached.unwrap_or_default());
        self.done = true;
        self.engine = world.engine_of(call.prefill_engine) as u16;
        self.decode_engine = world.engine_of(call.decode_engine) as u16;
        self.disaggregated = call.is_split();
        self.prompt = call.request.tokens;
        self.cached = cached.total();
        self.fetched = cached.cpu + cached.remote;
        self.of_peer = call.fetched.map_or(0, |fetched| fetched.tokens).min(self.fetched);
        self.wait_us = first.since(self.sent.unwrap_or(end)).plus(overhead).0;
        self.decode_us = end.since(first).0;
    }

    pub(super) fn response(&self) -> Option<Response> {
        self.done.then(|| Response {
            ttft_ms: self.wait_ms(),
            e2e_ms: self.wait_ms() + self.decode_ms(),
            cached_tokens: self.cached,
        })
    }

    /// Whether the request was served within the SLOs.
    pub(super) fn is_in_time(&self, row: &Row, options: &Options) -> bool {
        let later_tokens = u64::from(options.output_tokens(row).saturating_sub(1));
        let keeps_pace = |slo: Micros| later_tokens == 0 || self.decode_us <= slo.0.saturating_mul(later_tokens);
        self.done && options.slo_ttft.is_none_or(|slo| self.wait_us <= slo.0) && options.slo_tpot.is_none_or(keeps_pace)
    }

    fn wait_ms(&self) -> f64 {
        self.wait_us as f64 / 1e3
    }

    pub(super) fn decode_ms(&self) -> f64 {
        self.decode_us as f64 / 1e3
    }

    /// The moment of the first token, in microseconds.
    fn first_us(&self) -> u64 {
        self.sent.unwrap_or_default().0 + self.wait_us
    }
}

/// Totals of one time window.
#[derive(Default)]
struct WindowTotals {
    requests: u64,
    prompt: u64,
    cached: u64,
    waits: Vec<f64>,
    work: Vec<u64>,
}

impl Simulation<'_> {
    /// `tokens` and `requests` are those of all served requests.
    fn peer_fetches(&self, tokens: u64, requests: u64) -> PeerFetches {
        let fetches = || self.results.iter().filter(|one| one.done && one.of_peer > 0);
        PeerFetches {
            request_share: fetches().count() as f64 / requests.max(1) as f64,
            token_share: fetches().map(|one| u64::from(one.of_peer)).sum::<u64>() as f64 / tokens.max(1) as f64,
        }
    }

    pub(super) fn summarize(&self, policy: &PolicyConfig, seed: u64) -> Run {
        let engines = self.engines();
        let (mut requests, mut work) = (vec![0u64; engines], vec![0u64; engines]);
        let (mut cached, mut fetched, mut prompt) = (0u64, 0u64, 0u64);
        let mut end = 1;
        for one in self.results.iter().filter(|one| one.done) {
            cached += u64::from(one.cached);
            fetched += u64::from(one.fetched);
            prompt += u64::from(one.prompt);
            requests[usize::from(one.decode_engine)] += 1;
            work[usize::from(one.engine)] += u64::from(one.prompt - one.cached);
            end = end.max(one.first_us());
        }
        let count: u64 = requests.iter().sum();
        let share = |of: &[u64]| {
            let sum = of.iter().sum::<u64>().max(1) as f64;
            of.iter().map(|part| *part as f64 / sum).collect::<Vec<f64>>()
        };
        let mean_work = work.iter().sum::<u64>() as f64 / engines.max(1) as f64;
        let sent = || (0..self.results.len()).filter(|index| self.results[*index].sent.is_some());
        let all = sent()
            .map(|index| u64::from(self.trace.rows[index].input))
            .sum::<u64>()
            .max(1) as f64;
        // Users send nothing after the set duration, and the responses that come later don't count towards the rates.
        let rated_us = if self.options.users > 0 {
            end.min(self.options.duration.0.max(1))
        } else {
            end
        };
        let rate = |of: &mut dyn Iterator<Item = &RequestResult>| {
            of.filter(|one| one.done && one.first_us() <= rated_us).count() as f64 / (rated_us as f64 / 1e6)
        };
        let (slo_ttft, slo_tpot) = (self.options.slo_ttft, self.options.slo_tpot);
        let goodput = slo_ttft.or(slo_tpot).map(|_| {
            let judged = || self.judged().filter(|(one, _)| one.sent.is_some());
            let good = || {
                judged()
                    .filter(|(one, row)| one.is_in_time(row, self.options))
                    .map(|(one, _)| one)
            };
            let tokens = judged().map(|(_, row)| u64::from(row.input)).sum::<u64>().max(1);
            Goodput {
                request_share: good().count() as f64 / judged().count().max(1) as f64,
                token_share: good().map(|one| u64::from(one.prompt)).sum::<u64>() as f64 / tokens as f64,
                rps: rate(&mut good()),
            }
        });
        let hit = cached as f64 / prompt.max(1) as f64;
        let oracle = self.trace.oracle_tokens();
        let oracle = sent().map(|index| u64::from(oracle[index])).sum::<u64>() as f64 / all;
        let (ttft_ms, ttft_curve_ms) = self.distribution(|one, _| Some(one.wait_ms()));
        let (e2e_ms, e2e_curve_ms) = self.distribution(|one, _| Some(one.wait_ms() + one.decode_ms()));
        let (tpot_ms, tpot_curve_ms) = self.distribution(|one, output| time_per_output_token(one.decode_ms(), output));
        let engine_s = match self.options.autoscaler {
            Some(_) => self.deployments.started_s,
            None => engines.max(1) as f64 * end as f64 / 1e6,
        };
        let choices = &self.world.choices;
        let kept = self.results.iter().filter(|_| self.options.keeps_requests);
        Run {
            policy: policy.name().to_owned(),
            parameters: policy.clone(),
            seed,
            simulated: self.arrived as f64 / self.extent.sent.len().max(1) as f64,
            hit,
            oracle_fraction: if oracle > 0.0 { hit / oracle } else { 1.0 },
            fetched: fetched as f64 / prompt.max(1) as f64,
            peer_fetches: self.options.peer_fetch.then(|| self.peer_fetches(prompt, count)),
            split_share: self.results.iter().filter(|one| one.disaggregated).count() as f64 / count.max(1) as f64,
            predicted_hit: choices.predicted_tokens as f64 / all,
            ttft_ms: ttft_ms.unwrap_or_default(),
            ttft_curve_ms,
            tpot_ms,
            tpot_curve_ms,
            e2e_ms: e2e_ms.unwrap_or_default(),
            e2e_curve_ms,
            // Engines also decode after the last first token, which matters in short traces.
            utilisation: (self.busy().as_seconds() / engine_s).min(1.0),
            throughput_rps: rate(&mut self.results.iter()),
            backlog_s: self.backlog_s(),
            goodput,
            queued: self.results.iter().filter(|one| one.was_queued).count() as u64,
            overflow: choices.reasons.get(Reason::Overflow.as_str()).copied().unwrap_or(0),
            reasons: choices
                .reasons
                .iter()
                .map(|(reason, n)| ((*reason).to_owned(), *n))
                .collect(),
            refused: self.results.iter().filter(|one| one.rejected).count() as u64,
            retries: self.results.iter().map(|one| u64::from(one.retries)).sum(),
            request_share: share(&requests),
            work_share: share(&work),
            work_max_over_mean: work.iter().max().copied().unwrap_or(0) as f64 / mean_work.max(f64::MIN_POSITIVE),
            preemptions: self.world.engines.iter().map(Engine::preemptions).sum(),
            changes_s: self.changes.iter().map(|at| at.as_seconds()).collect(),
            scaling: self.options.autoscaler.map(|_| self.deployments.report()),
            windows: self.windows(),
            classes: self.classes(),
            requests: kept.map(RequestResult::response).collect(),
        }
    }

    /// The results that SLOs and latencies cover: all but the background.
    fn judged(&self) -> impl Iterator<Item = (&RequestResult, &Row)> {
        let all = self.results.iter().zip(&self.trace.rows);
        all.filter(|(_, row)| !self.trace.class(row).is_background)
    }

    /// The results of each class that has sent requests, the highest first; none unless there are several.
    fn classes(&self) -> Vec<ClassResults> {
        let options = self.options;
        let mut classes = Vec::new();
        for (at, class) in self.trace.classes.iter().enumerate() {
            let all = self.results.iter().zip(&self.trace.rows);
            let sent = all.filter(|(one, row)| usize::from(row.class) == at && one.sent.is_some());
            let requests = sent.clone().count();
            if requests == 0 || self.trace.classes.len() == 1 {
                continue;
            }
            let served = sent.clone().filter(|(one, _)| one.done);
            let served = served.map(|(one, row)| (one, u64::from(options.output_tokens(row))));
            let latency =
                |ms: fn((&RequestResult, u64)) -> Option<f64>| Latency::of_any(served.clone().filter_map(ms).collect());
            let begin = sent.clone().filter_map(|(one, _)| one.sent).min().unwrap_or_default();
            let end_us = served.clone().map(|(one, _)| one.first_us() + one.decode_us).max();
            let span = Micros(end_us.unwrap_or(0)).since(begin).max(Micros(1));
            let is_judged = !class.is_background && options.slo_ttft.or(options.slo_tpot).is_some();
            let in_time = sent.clone().filter(|(one, row)| one.is_in_time(row, options)).count();
            classes.push(ClassResults {
                name: class.name.clone(),
                priority: class.priority,
                requests: requests as u64,
                refused: sent.filter(|(one, _)| one.rejected).count() as u64,
                slo_attainment: is_judged.then_some(in_time as f64 / requests as f64),
                ttft_ms: latency(|(one, _)| Some(one.wait_ms())),
                tpot_ms: latency(|(one, output)| time_per_output_token(one.decode_ms(), output)),
                e2e_ms: latency(|(one, _)| Some(one.wait_ms() + one.decode_ms())),
                output_tokens_per_s: served.map(|(_, output)| output).sum::<u64>() as f64 / span.as_seconds(),
            });
        }
        classes.sort_by(|one, other| (other.priority, &one.name).cmp(&(one.priority, &other.name)));
        if classes.len() > 1 { classes } else { Vec::new() }
    }

    /// The time in which engines were busy, summed over all engines.
    pub(super) fn busy(&self) -> Micros {
        let part = |(at, rank): (usize, &Engine)| rank.busy().0 / self.world.ranks_of(at).len() as u64;
        Micros(self.world.engines.iter().enumerate().map(part).sum())
    }

    /// Seconds from the last request to the last first token.
    pub(super) fn backlog_s(&self) -> f64 {
        let judged = self.extent.sent.clone().filter(|index| !self.is_background(*index));
        let results = judged.map(|index| &self.results[index]);
        let last_sent = results.clone().filter_map(|one| one.sent).max();
        let last_first = results.filter(|one| one.done).map(RequestResult::first_us).max();
        Micros(last_first.unwrap_or(0))
            .since(last_sent.unwrap_or_default())
            .as_seconds()
    }

    /// The most engines that the fleet has had.
    fn engines(&self) -> usize {
        self.world.engine_of(self.world.engines.len() - 1) + 1
    }

    /// Summary and curve of a time of the finished requests. `ms` gets a request with the number of output tokens.
    fn distribution(&self, ms: impl Fn(&RequestResult, u64) -> Option<f64>) -> (Option<Latency>, Vec<f64>) {
        let finished = self.judged().filter(|(one, _)| one.done);
        let mut times: Vec<f64> = finished
            .filter_map(|(one, row)| ms(one, self.options.output_tokens(row).into()))
            .collect();
        times.sort_by(f64::total_cmp);
        ((!times.is_empty()).then(|| Latency::of_sorted(&times)), curve(&times))
    }

    fn windows(&self) -> Vec<Window> {
        let length = self.options.window.0.max(1);
        let engines = self.engines();
        let mut windows: Vec<WindowTotals> = Vec::new();
        for (row, one) in self.trace.rows.iter().zip(&self.results) {
            let unsent = if self.options.users > 0 { Micros(0) } else { row.at };
            let at = (one.sent.unwrap_or(unsent).0 / length) as usize;
            if windows.len() <= at {
                windows.resize_with(at + 1, WindowTotals::default);
            }
            if !one.done {
                continue;
            }
            let window = &mut windows[at];
            window.requests += 1;
            window.prompt += u64::from(one.prompt);
            window.cached += u64::from(one.cached);
            if !self.trace.class(row).is_background {
                window.waits.push(one.wait_ms());
            }
            window.work.resize(engines, 0);
            window.work[usize::from(one.engine)] += u64::from(one.prompt - one.cached);
        }
        let finished = windows.into_iter().enumerate().map(|(at, mut window)| {
            window.waits.sort_by(f64::total_cmp);
            Window {
                at_s: at as f64 * self.options.window.as_seconds(),
                requests: window.requests,
                hit: window.cached as f64 / window.prompt.max(1) as f64,
                ttft_p90_ms: quantile(&window.waits, 0.9),
                ttft_p99_ms: quantile(&window.waits, 0.99),
                work: window.work,
            }
        });
        finished.collect()
    }
}
