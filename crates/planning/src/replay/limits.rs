//! Finds a fleet's bottleneck by comparison with larger and smaller fleets.
//!
//! The time in which engines are busy can't tell: an engine that decodes one response is always busy, and has room for many more.

use std::collections::BTreeMap;

use cairn_cli::output::counted;
use cairn_page::{milliseconds, percent};
use cairn_replay::{ENGINES_MAX, Options, Run};

use super::point::Point;
use super::search::{Precision, next_size};
use super::simulator::Simulator;

/// Smallest relevant gain of cached tokens, as a share of the tokens that repeat.
const RELEVANT_HITS: f64 = 0.03;
/// Load is uneven if an engine has this multiple of the mean work.
const UNEVEN: f64 = 1.06;
/// Without SLOs, a fleet is slower than another if a latency is longer by the factor `SLOWER`, and by a noticeable
/// `NOTICED_MS` milliseconds.
const SLOWER: f64 = 1.25;
const NOTICED_MS: f64 = 100.0;

/// Says what limits the hit rate and the latency: tokens that no earlier prompt had, too little memory, too much load,
/// or uneven load. `doubled` is the run with twice the KV capacity.
pub fn find(simulator: &Simulator, options: &Options, current: &Run, doubled: &Run) -> anyhow::Result<String> {
    let repeated = simulator.trace.summary().repeated;
    let mut found = vec![match repeated {
        Some(repeated) => format!(
            "{} of prompt tokens are seen for the first time and can't be cached; kv finds {} of the others in a cache",
            percent(1.0 - repeated),
            percent(current.oracle_fraction)
        ),
        None => "the trace has no prompts or block ids, so the use of caches can't be judged".to_owned(),
    }];
    if repeated.is_some_and(|repeated| doubled.hit - current.hit > RELEVANT_HITS * repeated) {
        let (from, to) = (percent(current.hit), percent(doubled.hit));
        found.push(format!(
            "memory is a limit: twice the KV capacity would raise the hit rate from {from} to {to}"
        ));
    }
    let on = |engines| simulator.one("kv", &current.parameters, &options.resized(engines));
    let wider = on((2 * options.engines).min(ENGINES_MAX))?;
    // `doubled` has as much memory as `wider`, so the remaining difference comes from load.
    if !Point::of(current, simulator.trace, options).is_enough
        && is_slower(current, &wider)
        && is_slower(doubled, &wider)
    {
        found.push(format!(
            "load is a limit: with twice the engines, {}",
            times(&wider, current)
        ));
        if current.work_max_over_mean > UNEVEN {
            let most = current.work_max_over_mean;
            found.push(format!(
                "load is uneven: the busiest engine does {most:.2} times the mean work"
            ));
        }
    } else if current.goodput.is_none() {
        found.extend(spare_engines(options, current, on)?);
    }
    Ok(found.join("; "))
}

/// The smallest fleet that is about as fast, in words; `None` if that is the given fleet.
fn spare_engines(
    options: &Options,
    current: &Run,
    on: impl Fn(u32) -> anyhow::Result<Run>,
) -> anyhow::Result<Option<String>> {
    let (given, mut words) = (options.engines, None);
    let least = options.engines_per_host.max(1 + u32::from(options.prefill > 0));
    let mut tried = BTreeMap::from([(given, true)]);
    while let Some(engines) = next_size(&tried, given, &(least..=given), Precision::Exact) {
        let run = on(engines)?;
        let is_enough = !is_slower(&run, current);
        tried.insert(engines, is_enough);
        if is_enough {
            let (spare, fewer, times) = (given - engines, counted(engines, "engine"), times(&run, current));
            words = Some(format!(
                "a fleet of {given} may have {spare} too many: with {fewer}, {times}"
            ));
        }
    }
    Ok(words)
}

fn is_slower(run: &Run, other: &Run) -> bool {
    let is_longer = |ms: f64, other_ms: f64| ms > (SLOWER * other_ms).max(other_ms + NOTICED_MS);
    run.refused > other.refused
        || is_longer(run.ttft_ms.p90, other.ttft_ms.p90)
        || is_longer(run.e2e_ms.mean, other.e2e_ms.mean)
}

fn times(run: &Run, current: &Run) -> String {
    let instead = |of: fn(&Run) -> f64| format!("{} instead of {}", milliseconds(of(run)), milliseconds(of(current)));
    format!(
        "TTFT p90 is {}, and the mean response takes {}",
        instead(|run| run.ttft_ms.p90),
        instead(|run| run.e2e_ms.mean)
    )
}
