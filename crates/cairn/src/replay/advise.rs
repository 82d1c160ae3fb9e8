//! `--advise`: finds what limits a workload, and simulates changes to the fleet that may help.

use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_replay::engine_model::ModelConfig;
use cairn_replay::trace::Trace;
use cairn_replay::{Model, Options, Run, smallest_useful};
use cairn_routing::PolicyConfig;
use cairn_routing::policy::Prefix;
use serde_json::{Map, Value, json};

use super::args::ReplayArgs;
use super::run::{one, threads, tuned};

/// Utilization from which load is reported as a limit.
const LOADED: f64 = 0.6;
/// Smallest relevant improvement: share of the P90 time to first token, or of the hit rate.
const RELEVANT: f64 = 0.03;
/// Smallest relevant improvement of the hit rate by a larger cache.
const RELEVANT_HIT: f64 = 0.01;
/// Sizes of a host's CPU tier to choose from, in GiB: from a part of a small host's memory to more than any host has.
const CPU_TIER_GIB: [u64; 7] = [64, 128, 256, 512, 1_024, 2_048, 4_096];
/// Sizes of a store that all engines share, in GiB.
const SHARED_STORE_GIB: [u64; 7] = [256, 512, 1_024, 2_048, 4_096, 8_192, 16_384];

/// A simulated change of the fleet.
struct Change {
    /// Name in the JSON output.
    name: &'static str,
    /// In words.
    change: String,
    /// Fields that describe it in the JSON output.
    parameters: Value,
    run: Run,
}

/// What has been found so far.
#[derive(Default)]
struct Advice {
    /// What limits the workload.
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

/// Simulates the fleet as it is and with one change at a time, and prints the effect of each change. After an interruption, it
/// prints the advice that is ready.
pub fn run(trace: &Trace, args: &ReplayArgs, options: &Options, interrupt: &Interrupt) -> anyhow::Result<()> {
    let mut advice = Advice::default();
    let collected = collect(trace, args, options, interrupt, &mut advice);
    // An interruption can end a step with an error; the advice before it is still valid.
    if !interrupt.is_requested() {
        collected?;
    }
    if args.json {
        output::line(advice.into_json().to_string());
    } else {
        advice.print();
    }
    interrupt.check()
}

fn collect(
    trace: &Trace,
    args: &ReplayArgs,
    options: &Options,
    interrupt: &Interrupt,
    advice: &mut Advice,
) -> anyhow::Result<()> {
    let summary = trace.summary();
    advice.knows_prefixes = summary.repeated.is_some();
    advice.metrics.insert("trace".into(), json!(trace.name));
    advice.metrics.insert("requests".into(), json!(trace.rows.len()));
    advice.metrics.insert("oracle_hit".into(), json!(trace.oracle_hit()));
    advice.metrics.insert("summary".into(), json!(summary));
    let kv = PolicyConfig::default();
    let simulate = |task, options: &Options| one(trace, task, &kv, options, interrupt);
    let Some(current) = simulate("simulating the fleet as it is", options)? else {
        return Ok(());
    };
    advice.metrics.insert("now".into(), figures(&current));
    advice.current = Some(current.clone());
    let larger = Options {
        capacity_tokens: options.capacity_tokens.saturating_mul(2),
        ..options.clone()
    };
    let Some(doubled) = simulate("simulating twice the KV capacity", &larger)? else {
        return Ok(());
    };
    advice.metrics.insert("twice_the_capacity".into(), figures(&doubled));
    advice.limits = Some(limits(&current, &doubled, summary.repeated));

    // The JSON output always has this object. It describes the present tier unless a larger one is simulated below.
    let mut present = figures(&current);
    let kv_bytes_per_token = args.kv_bytes_per_token();
    let host_tokens = options.cpu_tokens.saturating_mul(options.engines_per_host.into());
    present["gib_per_host"] = json!(host_tokens.saturating_mul(kv_bytes_per_token) >> 30);
    present["tokens_per_engine"] = json!(options.cpu_tokens);
    advice.metrics.insert("cpu_tier".into(), present);
    // Without known prefixes, no cache can be judged.
    if summary.repeated.is_some() {
        let tokens = |gib: u64| (gib << 30) / kv_bytes_per_token;
        let per_host = |gib: u64| tokens(gib) / u64::from(options.engines_per_host);
        let cpu_tokens_max = u64::from(ModelConfig::BLOCKS_MAX) * u64::from(options.for_trace(trace).block_size);
        let useful = |gib: &u64| (options.cpu_tokens + 1..=cpu_tokens_max).contains(&per_host(*gib));
        let sizes: Vec<u64> = CPU_TIER_GIB.into_iter().filter(useful).collect();
        let found = smallest_useful(&sizes, current.hit, RELEVANT_HIT, |gib| {
            let options = Options {
                cpu_tokens: per_host(gib),
                ..options.clone()
            };
            simulate("simulating a CPU tier", &options)
        })?;
        advice.changes.extend(found.map(|(gib, run)| Change {
            name: "cpu_tier",
            change: format!("a CPU tier of {gib} GiB per host"),
            parameters: json!({"gib_per_host": gib, "tokens_per_engine": per_host(gib)}),
            run,
        }));
        let useful = |gib: &u64| tokens(*gib) > options.shared_tokens;
        let sizes: Vec<u64> = SHARED_STORE_GIB.into_iter().filter(useful).collect();
        let found = smallest_useful(&sizes, current.hit, RELEVANT_HIT, |gib| {
            let options = Options {
                shared_tokens: tokens(gib),
                ..options.clone()
            };
            simulate("simulating a shared store", &options)
        })?;
        advice.changes.extend(found.map(|(gib, run)| Change {
            name: "shared_store",
            change: format!("a shared store of {gib} GiB"),
            parameters: json!({"gib": gib, "tokens": tokens(gib)}),
            run,
        }));
    }
    let mut best_split: Option<Change> = None;
    for prefill in splits(options) {
        let decode = options.engines - prefill;
        let options = Options {
            prefill,
            ..options.clone()
        };
        let Some(run) = simulate("simulating prefill and decode engines", &options)? else {
            return Ok(());
        };
        if best_split
            .as_ref()
            .is_none_or(|best| run.ttft_ms.mean < best.run.ttft_ms.mean)
        {
            best_split = Some(Change {
                name: "split",
                change: format!("{prefill} prefill and {decode} decode engines"),
                parameters: json!({"prefill": prefill, "decode": decode, "split_share": run.split_share}),
                run,
            });
        }
    }
    advice.changes.extend(best_split);
    let wider = Options {
        engines: options.engines + 1,
        ..options.clone()
    };
    let Some(run) = simulate("simulating one more engine", &wider)? else {
        return Ok(());
    };
    advice.changes.push(Change {
        name: "one_engine_more",
        change: "one more engine".to_owned(),
        parameters: json!({}),
        run,
    });

    if !advice.knows_prefixes && !args.json {
        return Ok(());
    }
    let prefix = PolicyConfig::by_name("prefix")?;
    let prefix = tuned(trace, "prefix", &prefix, options, threads(args), interrupt)?;
    let Some(best_prefix) = one(trace, "simulating the prefix policy", &prefix, options, interrupt)? else {
        return Ok(());
    };
    let PolicyConfig::Prefix(Prefix {
        prefix_length,
        concurrency_threshold,
    }) = prefix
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
        json!({"prefix_length": prefix_length, "concurrency_threshold": concurrency_threshold, "figures": figures(&best_prefix)}),
    );
    Ok(())
}

/// Numbers of prefill engines to try: a quarter and half of the fleet. None if the options allow no split, or if the model has
/// no decoding.
fn splits(options: &Options) -> Vec<u32> {
    let mut counts = vec![options.engines.div_ceil(4), options.engines / 2];
    counts.dedup();
    let possible = options.model == Model::Default && !options.scenario.changes_fleet();
    counts.retain(|prefill| possible && (1..options.engines).contains(prefill));
    counts
}

fn figures(run: &Run) -> Value {
    json!({"hit": run.hit, "ttft_ms": run.ttft_ms, "utilisation": run.utilisation, "tpot_ms": run.tpot_ms, "e2e_ms": run.e2e_ms})
}

impl Advice {
    fn into_json(mut self) -> Value {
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

    fn print(&self) {
        self.limits.iter().for_each(output::line);
        if let Some(current) = &self.current {
            let row = |change: &str, run: &Run| {
                vec![
                    change.to_owned(),
                    match self.knows_prefixes {
                        true => format!("{:.1}", run.hit * 100.0),
                        false => "-".to_owned(),
                    },
                    format!("{:.0}", run.ttft_ms.p50),
                    format!("{:.0}", run.ttft_ms.p90),
                    format!(
                        "{:+.0} %",
                        (run.ttft_ms.p90 / current.ttft_ms.p90.max(f64::MIN_POSITIVE) - 1.0) * 100.0
                    ),
                ]
            };
            let title = ["WITH", "HIT %", "P50 ms", "P90 ms", "P90"].map(str::to_owned).to_vec();
            let mut rows = vec![title, row("the fleet as it is", current)];
            rows.extend(self.changes.iter().map(|change| row(&change.change, &change.run)));
            output::line("");
            output::table(&rows);
            output::line("");
        }
        self.prefix.iter().for_each(output::line);
    }
}

/// What limits the hit rate and the latency: tokens that no earlier prompt had, too little memory, too much load, or
/// uneven load. `repeated` is the share of prompt tokens that earlier prompts had, if the trace shows it.
fn limits(current: &Run, doubled: &Run, repeated: Option<f64>) -> String {
    let mut out = match repeated {
        Some(repeated) => format!(
            "{:.1} % of prompt tokens are seen for the first time and can't be cached; kv finds {:.1} % of the others in a cache",
            (1.0 - repeated) * 100.0,
            current.oracle_fraction * 100.0
        ),
        None => "the trace has no prompts or block ids, so the use of caches can't be judged".to_owned(),
    };
    if repeated.is_some_and(|repeated| doubled.hit - current.hit > RELEVANT * repeated) {
        out += &format!(
            "; memory is a limit: twice the KV capacity would raise the hit rate from {:.1} to {:.1} %",
            current.hit * 100.0,
            doubled.hit * 100.0
        );
    }
    if current.utilisation > LOADED {
        out += &format!(
            "; load is a limit: engines are busy {:.0} % of the time",
            current.utilisation * 100.0
        );
    }
    if current.work_max_over_mean > 1.0 + 2.0 * RELEVANT && current.utilisation > 0.4 {
        out += &format!(
            "; load is uneven: the busiest engine does {:.2} times the mean work",
            current.work_max_over_mean
        );
    }
    out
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
