//! `cairn replay --slo-ttft`: the number of engines with which a policy serves a trace within the target.

use cairn_cli::interrupt::Interrupt;
use cairn_replay::trace::Trace;
use cairn_replay::{ENGINES_MAX, Options};

use super::args::PolicyArg;
use super::run;

/// Share of the requests that has to be within the target.
pub const SHARE: f64 = 0.9;
/// The search ends at this multiple of the given fleet. Some prompts take longer than the target on any engine.
const GROWTH_MAX: u32 = 16;

/// The smallest fixed fleet that meets the target, by bisection; `None` if none does, or after an interruption.
pub fn engines_needed(
    trace: &Trace,
    policy: &PolicyArg,
    options: &Options,
    interrupt: &Interrupt,
) -> anyhow::Result<Option<u32>> {
    let least = options.engines_per_host.max(options.prefill + 1);
    let most = (options.engines * GROWTH_MAX).min(ENGINES_MAX);
    let (mut too_few, mut enough, mut engines) = (least - 1, None, options.engines);
    loop {
        let task = format!("{} on {engines} engines", policy.label);
        let Some(run) = run::one(
            trace,
            &task,
            &policy.config,
            &Options {
                engines,
                autoscaler: None,
                ..options.clone()
            },
            interrupt,
        )?
        else {
            return Ok(None);
        };
        if run.goodput.is_some_and(|good| good.request_share >= SHARE) {
            enough = Some(engines);
        } else {
            too_few = engines;
        }
        engines = match enough {
            Some(enough) if enough > too_few + 1 => too_few.midpoint(enough),
            None if too_few < most => (2 * too_few).min(most),
            Some(_) | None => return Ok(enough),
        };
    }
}
