//! Fits an engine's costs to the latencies of all served requests.
//!
//! Each latency is a sum of amounts multiplied by costs. A router solves such equations online, with one model per
//! pool. A recording has the requests of all routers, and knows afterwards what each engine did. So the recording's
//! costs are more exact.

use std::array::from_fn;

use cairn_numbers::median;

use super::costs::{HANDOVER, LOAD, PARTS, Parts, STEP, TRANSFER, TRIP, time_s};
use super::timeline::{Timeline, Visit};

/// Fewer equations don't outweigh what the routers have learned.
const EQUATIONS_MIN: usize = 32;
/// Each round places the prefills anew, and weighs the equations anew.
const ROUNDS: usize = 8;
/// Sweeps of coordinate descent in a round. Sequences and contexts are nearly proportional, so convergence is slow.
const SWEEPS: usize = 1_000;
/// A round may change a cost by this factor. The limit keeps costs positive.
const CHANGE_MAX: f64 = 4.0;
/// Upper limit of any cost in seconds, far above real engines. Replay rejects a file with twice this value.
pub const COST_S_MAX: f64 = 30.0;
/// The weight of the prior that keeps a cost near the last value, as if that value were known to 50 %. The prior
/// decides where the latencies don't.
const INERTIA: f64 = 4.0;
/// The noise of a measured time: a fixed part in seconds, and a share of the time.
const NOISE_S: f64 = 0.002;
const NOISE_SHARE: f64 = 0.02;
/// An equation has half weight at this multiple of the median error. Stalled clients and preemptions cause larger
/// errors.
const OUTLIER_FROM: f64 = 3.0;

/// The known limits of an engine's scheduler.
#[derive(Clone, Copy)]
pub struct Limits {
    pub slots: Option<u32>,
    pub step_tokens: u32,
}

/// The result for one engine.
#[derive(Clone, Copy, Debug)]
pub struct Fit {
    pub costs: Parts,
    /// The amounts of all equations together. A cost without any wasn't measured.
    pub work: Parts,
    /// The median error of the fitted times, as a share.
    pub error: f64,
}

struct Equation {
    amounts: Parts,
    took_s: f64,
    noise_s: f64,
}

/// Begins with the `learned` costs. `visits` are in send order. `None` if there are too few.
pub fn fit(visits: &[Visit], learned: Parts, limits: Limits) -> Option<Fit> {
    let moments = visits
        .iter()
        .flat_map(|visit| visit.first.into_iter().chain([visit.end]));
    let mut moments: Vec<f64> = moments.collect();
    moments.sort_by(f64::total_cmp);
    let (mut costs, mut equations) = (learned, Vec::new());
    for _ in 0..ROUNDS {
        let timeline = Timeline::new(visits, &costs);
        let of_visit = |visit| equations_of(visit, &timeline, &moments, costs[STEP], limits);
        equations = visits.iter().flat_map(of_visit).flatten().collect();
        if equations.len() < EQUATIONS_MIN {
            return None;
        }
        costs = improve(&equations, &costs);
    }
    let error = |equation: &Equation| (time_s(&equation.amounts, &costs) / equation.took_s - 1.0).abs();
    Some(Fit {
        costs,
        work: from_fn(|at| equations.iter().map(|equation| equation.amounts[at]).sum()),
        error: median(equations.iter().map(error)).unwrap_or_default(),
    })
}

/// The equations for the time until a visit's first token, and for the time afterwards. `moments` has all first tokens
/// and ends.
fn equations_of(
    visit: &Visit,
    timeline: &Timeline,
    moments: &[f64],
    step_s: f64,
    limits: Limits,
) -> [Option<Equation>; 2] {
    let equation = |from: f64, to: f64, steps: f64| Equation {
        amounts: timeline.between(from, to, steps),
        took_s: to - from,
        noise_s: NOISE_S + NOISE_SHARE * (to - from),
    };
    let (running, later_steps) = (
        timeline.sequences_at(visit.sent),
        f64::from(visit.output.saturating_sub(1)),
    );
    let from_sending = |to: f64, further_steps: f64| {
        // The request waits for half of a running step, and again after a load.
        let waits = 1 + u8::from(visit.loaded > 0.0 || visit.transferred.is_some());
        let waited_steps = if running > 0.5 { f64::from(waits) / 2.0 } else { 0.0 };
        let own_steps = (f64::from(visit.tokens) / f64::from(limits.step_tokens))
            .ceil()
            .max(1.0);
        let mut equation = equation(visit.sent, to, waited_steps + own_steps + further_steps);
        equation.amounts[if visit.transferred.is_some() { HANDOVER } else { TRIP }] = 1.0;
        equation.amounts[LOAD] = visit.loaded.into();
        equation.amounts[TRANSFER] = visit.transferred.unwrap_or(0.0).into();
        equation.noise_s += waited_steps * step_s;
        equation
    };
    let equations = match visit.first {
        Some(first) => {
            // If nothing has ended meanwhile, the request hasn't waited for a prompt, a slot, an adapter or memory.
            let until = |time: f64| moments.partition_point(|moment| *moment <= time);
            let was_alone = until(first - step_s / 2.0) <= until(visit.sent);
            [
                was_alone.then(|| from_sending(first, 0.0)),
                (later_steps > 0.0).then(|| equation(first, visit.end, later_steps)),
            ]
        }
        None => {
            let had_slot = limits.slots.is_none_or(|slots| running + 0.5 < f64::from(slots));
            [had_slot.then(|| from_sending(visit.end, later_steps)), None]
        }
    };
    // Several sequences of one request differ in length.
    equations.map(|equation| equation.filter(|equation| equation.took_s > 0.0 && visit.sequences <= 1.0))
}

/// One round of reweighted least squares with Cauchy's weights. The unknowns are factors on the last `costs`.
fn improve(equations: &[Equation], costs: &Parts) -> Parts {
    let surprise = |equation: &Equation| (time_s(&equation.amounts, costs) - equation.took_s).abs() / equation.noise_s;
    let scale = (OUTLIER_FROM * median(equations.iter().map(surprise)).unwrap_or_default()).max(1.0);
    let mut matrix: [Parts; PARTS] = from_fn(|row| from_fn(|column| if row == column { INERTIA } else { 0.0 }));
    let mut right = [INERTIA; PARTS];
    for equation in equations {
        let weight = 1.0 / (1.0 + (surprise(equation) / scale).powi(2)) / equation.noise_s.powi(2);
        let times: Parts = from_fn(|at| equation.amounts[at] * costs[at]);
        for ((row, right), time) in matrix.iter_mut().zip(&mut right).zip(times) {
            *right += weight * time * equation.took_s;
            *row = from_fn(|at| row[at] + weight * time * times[at]);
        }
    }
    let mut factors = [1.0; PARTS];
    for at in (0..PARTS).cycle().take(SWEEPS * PARTS) {
        let change = (right[at] - time_s(&matrix[at], &factors)) / matrix[at][at];
        factors[at] = (factors[at] + change).clamp(1.0 / CHANGE_MAX, CHANGE_MAX);
    }
    from_fn(|at| (costs[at] * factors[at]).min(COST_S_MAX))
}

#[cfg(test)]
mod tests;
