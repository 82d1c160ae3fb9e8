//! Times routing decisions: block keys, overlap, choice and reservation.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use cairn_blocks::{BlockSize, Chain, Token};
use cairn_index::{IndexState, Query, WorkerOverlap};
use cairn_routing::{
    Action, AttemptResult, Micros, RequestEvent, RequestFacts, ResponseEvent, RouterName, Routing, RoutingConfig,
    WorkerEvent, WorkerFacts,
};
use parking_lot::RwLock;
use serde::Serialize;

use super::feed::Feed;
use super::workload::{self, POOL, PROMPTS, chain_root};
use crate::stats::percentile;

/// Pause between two decisions, so that the feed's thread can take the lock.
const DECISION_PAUSE: Duration = Duration::from_micros(200);
/// Reservations that are open at any time.
const OPEN_RESERVATIONS: usize = 128;

/// Parameters of one row.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Prompt length.
    pub tokens: usize,
    /// Workers in the pool.
    pub workers: u32,
    /// Number of decisions.
    pub decisions: usize,
    /// Block changes per second that are applied to the view meanwhile.
    pub feed_changes_per_s: f64,
}

/// Results of one row.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Row {
    /// Prompt length in tokens.
    pub tokens: usize,
    /// Workers in the pool.
    pub workers: u32,
    /// Median time of a decision: block keys, overlap, choice and reservation.
    pub p50_us: f64,
    /// 99th percentile of the same.
    pub p99_us: f64,
    /// Median time for the block keys of the prompt.
    pub keys_p50_us: f64,
    /// Median time for the overlap with all workers' caches.
    pub overlap_p50_us: f64,
    /// Block changes per second that were applied meanwhile.
    pub feed_changes_per_s: f64,
}

/// Times of all decisions, by part.
#[derive(Default)]
struct Times {
    keys: Vec<Duration>,
    overlap: Vec<Duration>,
    total: Vec<Duration>,
}

/// Measures one row.
pub fn measure(options: Options) -> anyhow::Result<Row> {
    let prompts: Vec<Vec<Token>> = (0..PROMPTS as u32)
        .map(|n| workload::prompt(n, options.tokens))
        .collect();
    let (state, sources, log_index) = workload::index(options.workers, &prompts)?;
    let mut routing = routing(&state)?;
    let feed = Feed::start(state, sources, log_index, options.feed_changes_per_s);
    feed.wait_until_steady();
    let (start, changes_before) = (Instant::now(), feed.changes());
    let times = decide_all(&options, &prompts, feed.state(), &mut routing);
    let (elapsed, changes) = (start.elapsed(), feed.changes() - changes_before);
    feed.stop()?;
    let times = times?;
    let us = |times: &[Duration], p| percentile(times, p).as_nanos() as f64 / 1e3;
    Ok(Row {
        tokens: options.tokens,
        workers: options.workers,
        p50_us: us(&times.total, 0.5),
        p99_us: us(&times.total, 0.99),
        keys_p50_us: us(&times.keys, 0.5),
        overlap_p50_us: us(&times.overlap, 0.5),
        feed_changes_per_s: changes as f64 / elapsed.as_secs_f64(),
    })
}

/// The routing core of a router that knows all workers of the index.
pub(super) fn routing(state: &IndexState) -> anyhow::Result<Routing> {
    let config = RoutingConfig {
        router: RouterName(POOL.into()),
        boot: 1,
        seed: 1,
        identity_seed: 1,
    };
    let mut routing = Routing::new(config)?;
    for worker in state.registry().workers.keys() {
        routing.handle_worker(Micros(0), *worker, WorkerEvent::Facts(WorkerFacts::new(*worker, POOL)));
    }
    Ok(routing)
}

fn decide_all(
    options: &Options,
    prompts: &[Vec<Token>],
    state: &RwLock<IndexState>,
    routing: &mut Routing,
) -> anyhow::Result<Times> {
    let mut times = Times::default();
    let mut chain = Chain::default();
    let mut overlaps: Vec<WorkerOverlap> = Vec::new();
    let mut open = VecDeque::new();
    let prompt_tokens = options.tokens as u32;
    for n in 0..options.decisions {
        let now = Micros(n as u64 * 2_000);
        let tokens = &prompts[n % prompts.len()];
        let start = Instant::now();
        chain.extend(chain_root(), BlockSize::DEFAULT, tokens, &[]);
        times.keys.push(start.elapsed());
        let query = Query {
            pool: POOL,
            keys: &chain.keys,
            prompt_tokens,
            block_size: BlockSize::DEFAULT,
            chunks: &[],
        };
        let overlap_start = Instant::now();
        state.read().overlap(&query, &mut overlaps);
        times.overlap.push(overlap_start.elapsed());
        let facts = RequestFacts {
            pool: POOL,
            prompt_tokens,
            block_tokens: 16,
            expected_output: 100,
            keys: &chain.keys,
            ..RequestFacts::default()
        };
        let sent = match routing.handle_request(now, &facts, &overlaps, RequestEvent::Light) {
            Action::Send(sent) => sent,
            other => return Err(anyhow!("no worker was chosen: {other:?}")),
        };
        times.total.push(start.elapsed());
        open.push_back(sent.ticket);
        if open.len() > OPEN_RESERVATIONS
            && let Some(mut ticket) = open.pop_front()
        {
            routing.handle_response(now, &mut ticket, ResponseEvent::FirstToken);
            let ending = AttemptResult::Done { cached_tokens: Some(0) };
            routing.handle_end(now, ticket, ending.into());
        }
        std::thread::sleep(DECISION_PAUSE);
    }
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decisions_are_timed_while_the_view_changes() {
        let options = Options {
            tokens: 8_000,
            workers: 8,
            // The decisions take a tenth of a second, in which the feed's thread gets CPU time on a busy machine, too.
            decisions: 400,
            feed_changes_per_s: 100_000.0,
        };
        let row = measure(options).unwrap();
        assert!(row.p50_us > 0.0 && row.p50_us <= row.p99_us, "{row:?}");
        assert!(row.feed_changes_per_s > 0.0, "{row:?}");
    }
}
