//! The figures that the check measures in both the recording and the replay.

use cairn_page::{milliseconds, percent};
use cairn_replay::trace::{RecordedOutcome, Trace};
use cairn_replay::{Latency, Response, time_per_output_token};
use serde::Serialize;

use super::times::{Percentile, Times};

/// Cached shares are compared if this share of the served requests has a number. Some engines report only hits.
const CACHED_KNOWN_MIN: f64 = 0.9;

/// Both sides count the same requests. A figure is `None` if missing from the recording.
#[derive(Serialize)]
pub struct Figures {
    pub requests: usize,
    /// Shares of the requests that can be judged.
    pub in_time: Option<f64>,
    late_first_token: Option<f64>,
    slow_response: Option<f64>,
    pub unserved: Option<f64>,
    /// Share of the prompt tokens.
    pub cached: Option<f64>,
    ttft_ms: Option<Latency>,
    tpot_ms: Option<Latency>,
    e2e_ms: Option<Latency>,
    #[serde(skip)]
    pub times: Times,
}

#[derive(Clone, Copy, PartialEq)]
enum Judgement {
    InTime,
    LateFirstToken,
    SlowResponse,
    Unserved,
}

impl Figures {
    /// The live figures of a recording.
    pub fn recorded(trace: &Trace, targets_ms: [Option<f64>; 2]) -> Self {
        let responses = trace.rows.iter().map(|row| {
            let seen = trace
                .recorded(row)
                .filter(|seen| seen.outcome == RecordedOutcome::Served)?;
            Some(Response {
                ttft_ms: seen.ttft_ms.or(seen.e2e_ms)?.into(),
                e2e_ms: seen.e2e_ms?.into(),
                cached_tokens: seen.cached_tokens.unwrap_or(0),
            })
        });
        Self::of(trace, responses, targets_ms)
    }

    /// `responses` has one entry for each row. The recording decides which rows count, and which latencies.
    pub fn of(trace: &Trace, responses: impl Iterator<Item = Option<Response>>, targets_ms: [Option<f64>; 2]) -> Self {
        let (mut judgements, mut ttfts, mut tpots, mut e2es) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (mut requests, mut served, mut counted, mut prompt, mut cached) = (0, 0usize, 0usize, 0u64, 0u64);
        for (row, response) in trace.rows.iter().zip(responses) {
            let Some(seen) = trace.recorded(row) else { continue };
            // A client that gives up after the target mustn't make the share look better.
            let is_known = match seen.outcome {
                RecordedOutcome::Served | RecordedOutcome::Refused | RecordedOutcome::Failed => true,
                RecordedOutcome::Left => targets_ms[0].is_some_and(|target| seen.e2e_ms.map(f64::from) > Some(target)),
                RecordedOutcome::Unknown => false,
            };
            if !is_known || trace.class(row).is_background {
                continue;
            }
            let is_served = seen.outcome == RecordedOutcome::Served;
            let shows_first = seen.ttft_ms.is_some() || row.output == 1 || (seen.stream && !is_served);
            requests += 1;
            served += usize::from(is_served);
            counted += usize::from(seen.cached_tokens.is_some());
            judgements.extend(judge(response, row.output, shows_first, targets_ms));
            let Some(response) = response else { continue };
            if seen.cached_tokens.is_some() {
                prompt += u64::from(row.input);
                cached += u64::from(response.cached_tokens.min(row.input));
            }
            let tpot_ms = time_per_output_token(response.e2e_ms - response.ttft_ms, row.output.into());
            ttfts.extend(shows_first.then_some((row.input, response.ttft_ms)));
            tpots.extend(tpot_ms.filter(|_| shows_first));
            e2es.push(response.e2e_ms);
        }
        let share = |kind: Judgement| {
            let count = judgements.iter().filter(|judgement| **judgement == kind).count();
            (!judgements.is_empty()).then(|| count as f64 / judgements.len() as f64)
        };
        let knows_cached = counted > 0 && counted as f64 >= CACHED_KNOWN_MIN * served as f64;
        Self {
            requests,
            in_time: share(Judgement::InTime),
            late_first_token: share(Judgement::LateFirstToken),
            slow_response: share(Judgement::SlowResponse),
            unserved: share(Judgement::Unserved),
            cached: knows_cached.then(|| cached as f64 / prompt.max(1) as f64),
            ttft_ms: Latency::of_any(ttfts.iter().map(|(_, ms)| *ms).collect()),
            tpot_ms: Latency::of_any(tpots.clone()),
            e2e_ms: Latency::of_any(e2es.clone()),
            times: Times::new(&ttfts, tpots, e2es),
        }
    }

    /// The rows of a table, each with its title.
    pub fn cells(&self) -> impl Iterator<Item = (&'static str, Option<String>)> {
        let shares = [
            ("SLO attainment", self.in_time),
            ("Missed the TTFT SLO", self.late_first_token),
            ("Missed the TPOT SLO", self.slow_response),
            ("Not served", self.unserved),
            ("Cached prompt tokens", self.cached),
        ];
        let times = Percentile::ALL.map(|it| (it.title, self.times.ms(it).map(milliseconds)));
        shares
            .map(|(title, share)| (title, share.map(percent)))
            .into_iter()
            .chain(times)
    }
}

/// Judges as routers do: without a first token, the whole response has the time of both targets. `None` if that isn't possible.
fn judge(
    response: Option<Response>,
    output: u32,
    shows_first: bool,
    [first, each]: [Option<f64>; 2],
) -> Option<Judgement> {
    let later = each.map(|ms| ms * f64::from(output - 1));
    let whole = if shows_first {
        first.or(later).map(|_| f64::INFINITY)?
    } else {
        first? + later?
    };
    Some(match response {
        None => Judgement::Unserved,
        Some(it) if shows_first && first.is_some_and(|ms| it.ttft_ms > ms) => Judgement::LateFirstToken,
        Some(it) if shows_first && output > 1 && later.is_some_and(|ms| it.e2e_ms - it.ttft_ms > ms) => {
            Judgement::SlowResponse
        }
        Some(it) if it.e2e_ms > whole => Judgement::SlowResponse,
        Some(_) => Judgement::InTime,
    })
}

#[cfg(test)]
mod tests {
    use cairn_replay::trace::{ReadOptions, read};

    use super::*;

    #[test]
    fn slos_do_not_judge_batch_requests() {
        let line = |class: i32, ms: u32| {
            let recorded =
                format!(r#"{{"outcome":"served","stream":true,"class":{class},"ttft_ms":{ms},"e2e_ms":{ms}}}"#);
            format!("{{\"timestamp\":0,\"input_length\":9,\"output_length\":9,\"recorded\":{recorded}}}\n")
        };
        let text = line(0, 100) + &line(0, 900) + &line(-1, 9_000);
        let trace = read("test", text.as_bytes(), &ReadOptions::default()).unwrap();
        let figures = Figures::recorded(&trace, [Some(500.0), None]);
        assert_eq!((figures.requests, figures.in_time), (2, Some(0.5)));
    }
}
