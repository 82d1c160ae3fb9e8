//! Simulates every policy with every seed, on several threads; results are in the order of the policies and seeds.

use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_page::percent;
use cairn_replay::trace::Trace;
use cairn_replay::{Options, Run, best, grid};
use cairn_routing::PolicyConfig;

use super::args::{PolicyArg, ReplayArgs};
use super::point::Point;

/// One simulation to run.
struct Job {
    label: String,
    config: PolicyConfig,
    seed: u64,
}

impl Job {
    fn run(&self, trace: &Trace, options: &Options, progress: &Progress, interrupt: &Interrupt) -> anyhow::Result<Run> {
        let mut before = 0;
        let run = until_interrupted(trace, (&self.config, self.seed), options, interrupt, |done| {
            progress.add(done.saturating_sub(std::mem::replace(&mut before, done)) as u64);
        })?;
        Ok(Run {
            policy: self.label.clone(),
            ..run
        })
    }
}

/// Runs all policies with all seeds; with `--tune` each with the best parameters. After an interruption, a policy
/// without a complete run is represented by the longest incomplete run.
pub fn all(
    trace: &Trace,
    policies: &[PolicyArg],
    args: &ReplayArgs,
    options: &Options,
    interrupt: &Interrupt,
) -> anyhow::Result<Vec<Run>> {
    let threads = threads(args);
    let (mut jobs, mut best_of_tuning) = (Vec::new(), Vec::new());
    for policy in policies {
        let config = if args.tune {
            let (config, best) = tune(trace, policy, args, options, interrupt)?;
            best_of_tuning.extend(best);
            config
        } else {
            policy.config.clone()
        };
        jobs.extend((1..=args.seeds(trace)).map(|seed| Job {
            label: policy.label.clone(),
            config: config.clone(),
            seed,
        }));
    }
    let mut runs = run_all(trace, "simulating", &jobs, options, threads, interrupt)?;
    // Keeps the tuning run of each policy that an interruption left without any other run.
    best_of_tuning.retain(|best: &Run| runs.iter().all(|run| run.policy != best.policy));
    runs.append(&mut best_of_tuning);
    let mut kept: Vec<Run> = Vec::new();
    for policy in policies {
        let (complete, partial): (Vec<&Run>, Vec<&Run>) = runs
            .iter()
            .filter(|run| run.policy == policy.label)
            .partition(|run| run.simulated >= 1.0);
        let longest = partial.into_iter().max_by(|a, b| a.simulated.total_cmp(&b.simulated));
        kept.extend(
            complete
                .iter()
                .copied()
                .chain(longest.filter(|_| complete.is_empty()))
                .cloned(),
        );
    }
    Ok(kept)
}

/// Number of simulations that run in parallel.
pub fn threads(args: &ReplayArgs) -> usize {
    args.threads
        .or_else(|| std::thread::available_parallelism().ok())
        .map_or(1, NonZeroUsize::get)
}

/// One simulation, which an interruption ends early. `on_progress` gets the number of requests so far.
pub fn until_interrupted(
    trace: &Trace,
    (config, seed): (&PolicyConfig, u64),
    options: &Options,
    interrupt: &Interrupt,
    mut on_progress: impl FnMut(usize),
) -> anyhow::Result<Run> {
    Ok(cairn_replay::run_until(trace, config, seed, options, &mut |done| {
        on_progress(done);
        if interrupt.is_requested() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?)
}

/// The parameters that do best by the report's own measure, and the resulting run. A policy without parameters is
/// returned unchanged. After an interruption, the parameters are the best so far.
fn tune(
    trace: &Trace,
    PolicyArg { label, config }: &PolicyArg,
    args: &ReplayArgs,
    options: &Options,
    interrupt: &Interrupt,
) -> anyhow::Result<(PolicyConfig, Option<Run>)> {
    let sets = grid(config);
    if sets.len() < 2 {
        return Ok((config.clone(), None));
    }
    let jobs: Vec<Job> = sets
        .into_iter()
        .map(|config| Job {
            label: label.clone(),
            config,
            seed: 1,
        })
        .collect();
    let task = format!("tuning {label}");
    let (mut runs, partial): (Vec<Run>, Vec<Run>) = run_all(trace, &task, &jobs, options, threads(args), interrupt)?
        .into_iter()
        .partition(|run| run.simulated >= 1.0);
    if runs.is_empty() && interrupt.is_requested() {
        runs = partial;
        runs.sort_by(|a, b| b.simulated.total_cmp(&a.simulated));
        return Ok((config.clone(), runs.into_iter().next()));
    }
    let score = |run: &Run| {
        if args.searches_fleet() {
            Point::of(run, trace, options).score()
        } else {
            run.goodput.map_or(0.0, |goodput| goodput.request_share)
        }
    };
    let best = best(&runs, score).context("no parameter set was simulated completely")?;
    let attainment = best
        .goodput
        .map(|goodput| format!(", SLO attainment {}", percent(goodput.request_share)));
    output::note(format!(
        "{}: best of {} parameter sets: {}, P90 {:.0} ms{}",
        label,
        runs.len(),
        serde_json::to_string(&best.parameters)?,
        best.ttft_ms.p90,
        attainment.unwrap_or_default()
    ));
    Ok((best.parameters.clone(), Some(best.clone())))
}

/// Runs the jobs on `threads` threads; the results are in the order of the jobs. After an interruption, jobs that
/// haven't started have no result, and running jobs are incomplete.
fn run_all(
    trace: &Trace,
    task: &str,
    jobs: &[Job],
    options: &Options,
    threads: usize,
    interrupt: &Interrupt,
) -> anyhow::Result<Vec<Run>> {
    let progress = Progress::new(task, (trace.rows.len() * jobs.len()) as u64).logged();
    in_parallel(jobs, threads, interrupt, |job| {
        job.run(trace, options, &progress, interrupt)
    })
}

/// The results of `work` in the order of the `items`. After an interruption, only the finished results.
pub fn in_parallel<T: Sync, R: Send + Sync>(
    items: &[T],
    threads: usize,
    interrupt: &Interrupt,
    work: impl Fn(&T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    let next = AtomicUsize::new(0);
    let slots: Vec<_> = items.iter().map(|item| (item, OnceLock::new())).collect();
    std::thread::scope(|scope| {
        for _ in 0..threads.min(items.len()) {
            scope.spawn(|| {
                while !interrupt.is_requested()
                    && let Some((item, result)) = slots.get(next.fetch_add(1, Ordering::Relaxed))
                {
                    result.get_or_init(|| work(item));
                }
            });
        }
    });
    let results = slots.into_iter().filter_map(|(_, result)| result.into_inner());
    results
        .filter(|result| result.is_ok() || !interrupt.is_requested())
        .collect()
}
