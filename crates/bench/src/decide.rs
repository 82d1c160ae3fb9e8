//! `cairn bench decide`: time of one routing decision, from token ids to the reservation, while the view changes. Then the
//! time of a dispatch from a long queue, without and with latency targets. Last, the cost of a whole request in a small and a large pool.

mod dispatch;
mod feed;
mod measure;
mod workload;

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use clap::Args;
use serde_json::json;

use self::measure::{Options, Row, measure};

/// Prompt lengths in tokens.
const PROMPT_TOKENS: [usize; 2] = [8_000, 128_000];
/// Workers per pool.
const WORKERS: [u32; 4] = [8, 64, 256, 1_000];
/// Requests that wait for the largest pool.
const QUEUED: usize = 8_000;
/// The pools whose costs of a request are compared.
const SMALL_AND_LARGE: [u32; 2] = [40, 2_000];

/// Arguments of `cairn bench decide`.
#[derive(Args, Debug)]
pub struct DecideBenchArgs {
    /// Decisions per row.
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    decisions: u32,
    /// Block changes per second that are applied to the view meanwhile.
    #[arg(long, value_name = "N", default_value_t = 500_000.0)]
    feed: f64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark and prints the results.
pub fn run(args: &DecideBenchArgs) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let interrupt = Interrupt::watch()?;
    let progress = Progress::new("measuring", (PROMPT_TOKENS.len() * WORKERS.len()) as u64);
    for tokens in PROMPT_TOKENS {
        for workers in WORKERS {
            if interrupt.is_requested() {
                break;
            }
            let options = Options {
                tokens,
                workers,
                decisions: args.decisions as usize,
                feed_changes_per_s: args.feed,
            };
            rows.push(measure(options).with_context(|| format!("{tokens} tokens, {workers} workers"))?);
            progress.add(1);
        }
    }
    let dispatch = |has_targets| {
        let measure = || dispatch::measure(WORKERS[3], QUEUED, args.decisions as usize, has_targets);
        (!interrupt.is_requested()).then(measure).transpose()
    };
    let (dispatch, with_targets) = (dispatch(false)?, dispatch(true)?);
    let mut costs = Vec::new();
    for is_split in [false, true] {
        for workers in SMALL_AND_LARGE.into_iter().take_while(|_| !interrupt.is_requested()) {
            costs.push(dispatch::request_cost(workers, is_split, args.decisions as usize)?);
        }
    }
    progress.clear();
    if args.json {
        crate::version::print_json(
            &json!({ "rows": rows, "dispatch": dispatch, "dispatch_with_targets": with_targets, "request_costs": costs }),
        )?;
    } else {
        crate::version::print()?;
        rows.iter().for_each(print);
        dispatch.iter().chain(&with_targets).for_each(print_dispatch);
        costs
            .as_chunks()
            .0
            .iter()
            .for_each(|[first, second]| print_costs(first, second));
    }
    interrupt.check()
}

fn print_dispatch(row: &dispatch::Dispatch) {
    let targets = if row.has_targets { ", with SLOs" } else { "" };
    output::line(format!(
        "{QUEUED:>7} queued, {:>5} workers{targets}: a dispatch takes {:.1} us and {:.2} choices, a decision without the queue {:.1} us",
        row.workers, row.dispatch_us, row.choices, row.decision_us
    ));
}

fn print_costs(small: &dispatch::RequestCost, large: &dispatch::RequestCost) {
    output::line(format!(
        "{}, with SLOs and {} waiting per worker: a request takes {:.0} us on {} workers and {:.0} us on {}, {:.2} times as long",
        if small.is_split { "P/D" } else { "aggregated" },
        dispatch::QUEUED_PER_WORKER,
        small.request_us,
        small.workers,
        large.request_us,
        large.workers,
        large.request_us / small.request_us
    ));
}

fn print(row: &Row) {
    output::line(format!(
        "{:>7} tokens, {:>5} workers: p50 {:>7.1} us, p99 {:>8.1} us (of p50: block keys {:.1} us, overlap {:.1} us; \
         {:.0} block changes/s)",
        row.tokens, row.workers, row.p50_us, row.p99_us, row.keys_p50_us, row.overlap_p50_us, row.feed_changes_per_s
    ));
}
