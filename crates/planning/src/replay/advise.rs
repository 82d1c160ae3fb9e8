//! `--advise`: finds what limits a workload, and simulates changes to the fleet that may help.

use anyhow::Context;
use cairn_page::{milliseconds, percent};
use cairn_replay::{ENGINES_MAX, Options, Run, best, grid, smallest_useful};
use cairn_routing::PolicyConfig;
use cairn_routing::policy::Prefix;
use serde_json::{Map, Value, json};

use super::additions::{Cache, can_split};
use super::args::PolicyArg;
use super::assumptions::Assumptions;
use super::document::Part;
use super::limits;
use super::simulator::{Effort, Simulator};

/// Expected simulations for the changes, for the parameters of `prefix`, and in all.
const CHANGE_RUNS: u64 = 14;
const PREFIX_RUNS: u64 = 30;
pub const RUNS: u64 = CHANGE_RUNS + PREFIX_RUNS / 2;

/// With more requests, the search for `prefix` begins with every third parameter set. These sets still have each length
/// and each threshold.
const WHOLE_GRID_REQUESTS_MAX: usize = 5_000;
/// Smallest relevant improvement: share of the P90 time to first token.
const RELEVANT: f64 = 0.03;
/// Smallest relevant improvement of the hit rate by a larger cache.
const RELEVANT_HIT: f64 = 0.01;

/// A simulated change of the fleet.
struct Change {
    /// Name in the JSON output.
    name: &'static str,
    /// In words.
    change: String,
    /// Fields that describe the change in the JSON output.
    parameters: Value,
    run: Run,
}

/// The findings so far.
#[derive(Default)]
pub struct Advice {
    /// The workload's bottlenecks, in words.
    limits: Option<String>,
    /// Whether the trace tells which prompts share a prefix. Without that, hit rates mean nothing.
    knows_prefixes: bool,
    current: Option<Run>,
    changes: Vec<Change>,
    /// The best parameters of the `prefix` policy.
    prefix: Option<String>,
    /// The JSON output.
    metrics: Map<String, Value>,
}

/// Simulates the fleet unchanged and with one change at a time. After an interruption, the advice has what was ready.
pub fn find(
    simulator: &Simulator,
    present: Option<&PolicyArg>,
    options: &Options,
    assumptions: &Assumptions,
    as_json: bool,
) -> anyhow::Result<Advice> {
    let (trace, mut advice) = (simulator.trace, Advice::default());
    advice.knows_prefixes = assumptions.knows_prefixes;
    advice.metrics.insert("trace".into(), json!(trace.name));
    advice.metrics.insert("requests".into(), json!(trace.rows.len()));
    advice.metrics.insert("oracle_hit".into(), json!(trace.oracle_hit()));
    advice.metrics.insert("summary".into(), json!(trace.summary()));
    let tries_prefix = advice.knows_prefixes || as_json;
    // Simulations of `prefix` are faster than simulations of `kv`.
    let runs = [CHANGE_RUNS, if tries_prefix { PREFIX_RUNS / 2 } else { 0 }];
    let [of_changes, of_prefix] = simulator.stages(runs.map(|runs| Effort { runs, requests: 1 }));
    let mut collect = || {
        let simulator = &of_changes;
        let current = simulator.one("kv", &PolicyConfig::default(), options)?;
        advice.metrics.insert("now".into(), figures(&current));
        advice.current = Some(current.clone());
        let larger = Options {
            capacity_tokens: options.capacity_tokens.saturating_mul(2),
            ..options.clone()
        };
        let doubled = simulator.one("twice the KV capacity", &current.parameters, &larger)?;
        advice.metrics.insert("twice_the_capacity".into(), figures(&doubled));
        advice.limits = Some(limits::find(simulator, options, &current, &doubled)?);
        try_caches(
            simulator,
            options,
            &current,
            assumptions.kv_bytes_per_token,
            &mut advice,
        )?;
        try_engines(simulator, options, &mut advice)?;
        if let Some(PolicyArg { label, config }) = present.filter(|present| present.config != current.parameters) {
            advice.changes.push(Change {
                name: "present_policy",
                change: format!("the present policy, {label}, in place of kv"),
                parameters: json!({"policy": label}),
                run: simulator.one(label, config, options)?,
            });
        }
        if tries_prefix {
            try_prefix(&of_prefix, options, &current, &mut advice)?;
        }
        Ok(())
    };
    match collect() {
        Err(error) if !simulator.interrupt.is_requested() => Err(error),
        Ok(()) | Err(_) => Ok(advice),
    }
}

fn try_caches(
    simulator: &Simulator,
    options: &Options,
    current: &Run,
    kv_bytes_per_token: u64,
    advice: &mut Advice,
) -> anyhow::Result<()> {
    // The JSON output always has this object, which describes the present tier unless a larger tier is simulated below.
    let mut present = figures(current);
    let host_tokens = options.cpu_tokens.saturating_mul(options.ranks_per_host());
    present["gib_per_host"] = json!(host_tokens.saturating_mul(kv_bytes_per_token) >> 30);
    let per_engine = |options: &Options| options.cpu_tokens.saturating_mul(options.ranks().into());
    present["tokens_per_engine"] = json!(per_engine(options));
    advice.metrics.insert("cpu_tier".into(), present);
    if !advice.knows_prefixes {
        return Ok(());
    }
    for cache in [Cache::CpuTier, Cache::SharedStore] {
        let with = |gib| cache.added(options, gib, kv_bytes_per_token);
        let sizes = cache.sizes(simulator.trace, options, kv_bytes_per_token);
        let simulate = |gib| {
            simulator
                .one(&cache.words(gib, options), &current.parameters, &with(gib))
                .map(Some)
        };
        if let Some((gib, run)) = smallest_useful(&sizes, current.hit, RELEVANT_HIT, simulate)? {
            let (name, parameters) = match cache {
                Cache::CpuTier => (
                    "cpu_tier",
                    json!({"gib_per_host": gib, "tokens_per_engine": per_engine(&with(gib))}),
                ),
                Cache::SharedStore => ("shared_store", json!({"gib": gib, "tokens": with(gib).shared_tokens})),
            };
            advice.changes.push(Change {
                name,
                change: cache.words(gib, options),
                parameters,
                run,
            });
        }
    }
    Ok(())
}

fn try_engines(simulator: &Simulator, options: &Options, advice: &mut Advice) -> anyhow::Result<()> {
    let (kv, mut tried) = (PolicyConfig::default(), Vec::new());
    for prefill in splits(options) {
        let decode = options.engines - prefill;
        let run = simulator.one(
            "a split",
            &kv,
            &Options {
                prefill,
                ..options.clone()
            },
        )?;
        tried.push(Change {
            name: "split",
            change: format!("{prefill} prefill and {decode} decode engines"),
            parameters: json!({"prefill": prefill, "decode": decode, "split_share": run.split_share}),
            run,
        });
    }
    let best = tried
        .into_iter()
        .min_by(|a, b| a.run.ttft_ms.mean.total_cmp(&b.run.ttft_ms.mean));
    advice.changes.extend(best);
    if options.engines < ENGINES_MAX {
        let wider = options.resized(options.engines + 1);
        advice.changes.push(Change {
            name: "one_engine_more",
            change: "one more engine".to_owned(),
            parameters: json!({}),
            run: simulator.one("kv", &kv, &wider)?,
        });
    }
    Ok(())
}

/// The advice compares the TTFT p90, so that alone ranks the parameters.
fn try_prefix(simulator: &Simulator, options: &Options, current: &Run, advice: &mut Advice) -> anyhow::Result<()> {
    let runs = prefix_runs(simulator, options)?;
    let best_prefix = best(&runs, |_| 0.0).context("no parameter set was simulated completely")?;
    let PolicyConfig::Prefix(Prefix {
        prefix_length,
        concurrency_threshold,
    }) = best_prefix.parameters
    else {
        anyhow::bail!("tuning the prefix policy returned another policy");
    };
    advice.prefix = advice.knows_prefixes.then(|| format!(
        "best parameters for SageMaker's prefix-aware routing: PrefixLength {prefix_length}, ConcurrencyThreshold \
         {concurrency_threshold}, with P90 {:.0} ms and {:.1} % hits; kv: P90 {:.0} ms ({:.0} % lower) and {:.1} % hits",
        best_prefix.ttft_ms.p90,
        best_prefix.hit * 100.0,
        current.ttft_ms.p90,
        (1.0 - current.ttft_ms.p90 / best_prefix.ttft_ms.p90.max(f64::MIN_POSITIVE)) * 100.0,
        current.hit * 100.0
    ));
    advice.metrics.insert(
        "prefix".into(),
        json!({"prefix_length": prefix_length, "concurrency_threshold": concurrency_threshold, "figures": figures(best_prefix)}),
    );
    Ok(())
}

/// The runs of all parameter sets of `prefix`; for a larger trace, of a third and of the neighbours of the best set.
fn prefix_runs(simulator: &Simulator, options: &Options) -> anyhow::Result<Vec<Run>> {
    let all = grid(&PolicyConfig::by_name("prefix")?);
    let every = if simulator.trace.rows.len() > WHOLE_GRID_REQUESTS_MAX {
        3
    } else {
        1
    };
    let first: Vec<_> = all.iter().step_by(every).collect();
    let [of_first, of_next] = simulator.stages([first.len() as u64, 4].map(|runs| Effort { runs, requests: 1 }));
    let simulate = |simulator: &Simulator, set: &&PolicyConfig| simulator.one("prefix", set, options);
    let mut runs = of_first.each(&first, |_| 1, simulate)?;
    let at = best(&runs, |_| 0.0).and_then(|run| all.iter().position(|set| *set == run.parameters));
    let around = at.map_or(0..0, |at| at.saturating_sub(every - 1)..all.len().min(at + every));
    let next: Vec<_> = all[around].iter().filter(|set| !first.contains(set)).collect();
    runs.extend(of_next.each(&next, |_| 1, simulate)?);
    simulator.interrupt.check().map(|()| runs)
}

/// Numbers of prefill engines to try: a quarter and half of the fleet. None if the options allow no split, or if the model has
/// no decoding.
fn splits(options: &Options) -> Vec<u32> {
    let mut counts = vec![options.engines.div_ceil(4), options.engines / 2];
    counts.dedup();
    counts.retain(|prefill| can_split(options) && (1..options.engines).contains(prefill));
    counts
}

fn figures(run: &Run) -> Value {
    json!({"hit": run.hit, "ttft_ms": run.ttft_ms, "utilisation": run.utilisation, "tpot_ms": run.tpot_ms, "e2e_ms": run.e2e_ms})
}

impl Advice {
    pub fn into_json(mut self) -> Value {
        let effects = self
            .current
            .iter()
            .flat_map(|current| self.changes.iter().map(move |change| (change, current)))
            .map(|(change, current)| effect(change, current, self.knows_prefixes));
        let texts: Vec<String> = self.limits.iter().cloned().chain(effects).chain(self.prefix).collect();
        for change in &self.changes {
            let mut value = figures(&change.run);
            if let (Value::Object(all), Value::Object(own)) = (&mut value, &change.parameters) {
                all.extend(own.clone());
            }
            self.metrics.insert(change.name.into(), value);
        }
        self.metrics.insert("advice".into(), json!(texts));
        Value::Object(self.metrics)
    }

    pub fn parts(&self, assumptions: &Assumptions) -> Vec<Part> {
        let mut parts = Vec::from_iter(self.limits.clone().map(Part::Verdict));
        parts.extend(assumptions.parts());
        if let Some(current) = &self.current {
            let row = |change: &str, run: &Run| {
                let longer = run.ttft_ms.p90 / current.ttft_ms.p90.max(f64::MIN_POSITIVE) - 1.0;
                let cached = if self.knows_prefixes {
                    percent(run.hit)
                } else {
                    "-".to_owned()
                };
                vec![
                    change.to_owned(),
                    cached,
                    milliseconds(run.ttft_ms.p50),
                    milliseconds(run.ttft_ms.p90),
                    format!("{:+.0} %", longer * 100.0),
                ]
            };
            let header = ["With", "Cached", "TTFT p50", "TTFT p90", "Change"];
            let mut rows = vec![
                header.map(str::to_owned).to_vec(),
                row("kv on the fleet as it is", current),
            ];
            rows.extend(self.changes.iter().map(|change| row(&change.change, &change.run)));
            parts.extend([Part::Heading("One change at a time".into()), Part::Table(rows)]);
        }
        parts.extend(self.prefix.clone().map(Part::Text));
        if self.current.as_ref().is_some_and(|run| run.goodput.is_none()) {
            parts.push(Part::Text(
                "For an answer in engines, add your SLOs, such as --slo-ttft 2s --slo-tpot 50ms.".into(),
            ));
        }
        parts
    }
}

/// The effect of a change in words.
fn effect(Change { change, run, .. }: &Change, current: &Run, knows_prefixes: bool) -> String {
    let faster = 1.0 - run.ttft_ms.p90 / current.ttft_ms.p90.max(f64::MIN_POSITIVE);
    if faster.abs() < RELEVANT && (run.hit - current.hit).abs() < RELEVANT_HIT {
        return format!(
            "{change} would help little: P90 {:.0} ms instead of {:.0} ms",
            run.ttft_ms.p90, current.ttft_ms.p90
        );
    }
    let mut text = format!(
        "{change} would change P90 from {:.0} to {:.0} ms ({:+.0} %)",
        current.ttft_ms.p90,
        run.ttft_ms.p90,
        -faster * 100.0
    );
    if knows_prefixes {
        text += &format!(
            ", and the hit rate from {:.1} to {:.1} %",
            current.hit * 100.0,
            run.hit * 100.0
        );
    }
    text
}
