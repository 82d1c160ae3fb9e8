//! Measures the batch tokens that a fleet has to spare, with a job that keeps requests open next to the trace.

use std::ops::ControlFlow;

use cairn_fleet::engine_model::Micros;
use cairn_fleet::{Call, Request, keys};
use cairn_numbers::mix;
use cairn_routing::{Claim, PolicyConfig};
use serde::Serialize;

use super::{ReplayError, Simulation, checked};
use crate::options::{Model, Options, Scenario};
use crate::trace::{Row, Trace};

/// The length of a simulated window. Its first third only fills the fleet.
const WINDOW: Micros = Micros(180_000_000);
const WINDOW_MIN: Micros = Micros(30_000_000);
/// The windows are in the middle of the quietest, the middling and the busiest third of the time.
const WINDOWS: usize = 3;
/// A larger fleet is simulated with this number of ranks, and with their share of the traffic.
const RANKS_MAX: u32 = 8;
/// The mean prompt and output tokens of a job, unless the trace has one.
const USUAL_JOB: [u32; 2] = [1_000, 500];
/// The job keeps a request open for each slot. While that costs SLO attainment, it tries these fractions of the slots.
const SLOT_PARTS: [u32; 3] = [1, 4, 16];
/// The points of SLO attainment that are noise in a window.
const NOISE: f64 = 0.02;
/// The `client` of the job's requests, which belong to no row.
const JOB: usize = usize::MAX;

/// What a batch job gets from a fleet, while the other traffic keeps its SLO attainment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct SpareBatch {
    /// The size of the fleet.
    pub engines: u32,
    /// The job's mean prompt length in tokens.
    pub prompt_tokens: u32,
    /// The job's mean output length in tokens.
    pub output_tokens: u32,
    /// The job's output tokens in a day of such traffic.
    pub output_tokens_per_day: u64,
}

/// A job of the lowest class that replaces each request that ends.
pub(super) struct Job {
    lengths: [u32; 2],
    sent: u64,
    /// The measured time, and the output tokens in it.
    span: [Micros; 2],
    tokens: f64,
}

/// Replays windows of a trace with `kv` and its SLOs. The job replaces the trace's own background. `None` without
/// SLOs, for a trace that is too short, and for options under which a trace says nothing about a day.
pub fn spare_batch(trace: &Trace, fleet: &Options) -> Result<Option<SpareBatch>, ReplayError> {
    let duration = trace.rows.last().map_or(Micros(0), |row| row.at);
    let has_slo = fleet.slo_ttft.or(fleet.slo_tpot).is_some();
    if !has_slo || duration < WINDOW_MIN || fleet.users > 0 || fleet.model == Model::Reference {
        return Ok(None);
    }
    let engines = (RANKS_MAX / fleet.ranks())
        .max(2)
        .max(fleet.engines_per_host)
        .min(fleet.engines);
    let options = Options {
        queue: true,
        target: fleet.slo_ttft,
        target_tpot: fleet.slo_tpot,
        scenario: Scenario::Steady,
        autoscaler: None,
        deadline: None,
        stretch: None,
        gives_up: false,
        ..fleet.resized(engines)
    };
    let options = checked(trace, &PolicyConfig::default(), &options)?;
    let share = f64::from(engines) / f64::from(fleet.engines);
    let lengths = job_lengths(trace);
    let length = WINDOW.min(duration);
    let windows = windows(trace, length, share);
    let per_s = windows
        .iter()
        .map(|window| spare_per_s(window, &options, lengths, length));
    Ok(Some(SpareBatch {
        engines: fleet.engines,
        prompt_tokens: lengths[0],
        output_tokens: lengths[1],
        output_tokens_per_day: (86_400.0 * per_s.sum::<f64>() / windows.len() as f64 / share) as u64,
    }))
}

fn job_lengths(trace: &Trace) -> [u32; 2] {
    let own = trace.rows.iter().filter(|row| trace.class(row).is_background);
    let mean = |of: fn(&Row) -> u32| {
        let sum: u64 = own.clone().map(|row| u64::from(of(row))).sum();
        Some(sum.checked_div(own.clone().count() as u64)? as u32)
    };
    let means = mean(|row| row.input).zip(mean(|row| row.output));
    means.map_or(USUAL_JOB, <[u32; 2]>::from)
}

/// The windows that stand for the trace, each with this `share` of its sessions, and without background.
fn windows(trace: &Trace, length: Micros, share: f64) -> Vec<Trace> {
    let rows = &trace.rows;
    let count = (rows.last().map_or(0, |row| row.at.0) / length.0) as usize;
    let mut tokens = vec![0u64; count + 1];
    for row in rows.iter().filter(|row| !trace.class(row).is_background) {
        tokens[(row.at.0 / length.0) as usize] += u64::from(row.input) + u64::from(row.output);
    }
    let mut by_load: Vec<usize> = (0..count).collect();
    by_load.sort_by_key(|at| tokens[*at]);
    let chosen = WINDOWS.min(count);
    let window = |part: usize| {
        let at = by_load[(2 * part + 1) * count / (2 * chosen)] as u64;
        let [from, to] = [at, at + 1].map(|at| rows.partition_point(|row| row.at.0 < at * length.0));
        let mut window = trace.part(from..to);
        let mut number = 0;
        window.rows.retain(|row| {
            number += 1;
            let sender = if row.session > 0 { row.session.into() } else { !number };
            !trace.class(row).is_background && mix(sender) as f64 <= share * u64::MAX as f64
        });
        window
    };
    (0..chosen).map(window).collect()
}

/// The output tokens per second of the largest job that leaves the window its SLO attainment.
fn spare_per_s(window: &Trace, options: &Options, lengths: [u32; 2], length: Micros) -> f64 {
    let slots = (options.engines - options.prefill) * options.ranks();
    let fitting = options.capacity_tokens / u64::from(lengths[0] + lengths[1] / 2);
    let slots = slots.saturating_mul(u64::from(options.max_num_seqs).min(fitting.max(1)) as u32);
    let goal = f64::from(options.target_share);
    let mut alone = None;
    for parts in SLOT_PARTS {
        let (attainment, per_s) = run_with_job(window, options, lengths, slots.div_ceil(parts), length);
        let without_job = || run_with_job(window, options, lengths, 0, length).0;
        if attainment >= goal || attainment >= *alone.get_or_insert_with(without_job) - NOISE {
            return per_s;
        }
    }
    0.0
}

/// The window's SLO attainment, and the output tokens per second of a job that keeps some requests `open`.
fn run_with_job(window: &Trace, options: &Options, lengths: [u32; 2], open: u32, length: Micros) -> (f64, f64) {
    let mut simulation = Simulation::new(window, &PolicyConfig::default(), 1, options);
    simulation.longest = simulation.longest.max(lengths[0] + 2 * lengths[1]);
    let span = [Micros(length.0 / 3), length];
    simulation.job = Some(Job {
        lengths,
        sent: 0,
        span,
        tokens: 0.0,
    });
    simulation.start();
    for user in 0..u64::from(open) {
        simulation.unfinished += 1;
        simulation.schedule(Micros(span[0].0 / 2 * user / u64::from(open)), super::Event::JobRequest);
    }
    simulation.run(&mut |_| ControlFlow::Continue(()));
    let all = simulation.results.iter().zip(&window.rows);
    let late = all.filter(|(result, row)| !result.is_in_time(row, options)).count();
    let tokens = simulation.job.map_or(0.0, |job| job.tokens);
    (
        1.0 - late as f64 / window.rows.len().max(1) as f64,
        tokens / span[1].since(span[0]).as_seconds(),
    )
}

impl Job {
    /// Outputs have half to one and a half times the mean length.
    fn request(&mut self, block_size: u32) -> Request {
        self.sent += 1;
        let [tokens, mean] = self.lengths;
        let output = (mean.div_ceil(2) + mix(self.sent) as u32 % mean).max(1);
        Request {
            client: JOB,
            keys: keys(self.sent, tokens / block_size),
            tokens,
            output,
            max_tokens: Some(output),
            streamed: true,
            claim: Claim {
                class: i32::MIN,
                ..Claim::default()
            },
            ..Request::default()
        }
    }

    /// Counts the part of a response that was generated in the measured time.
    fn count(&mut self, call: &Call, now: Micros) {
        if let Some(first) = call.first_token
            && call.is_served()
        {
            let first = first.min(now.since(Micros(1)));
            let within = now.min(self.span[1]).since(first.max(self.span[0]));
            self.tokens += f64::from(call.request.output) * within.0 as f64 / now.since(first).0 as f64;
        }
    }
}

impl Simulation<'_> {
    pub(super) fn send_job_request(&mut self) {
        if let Some(job) = &mut self.job {
            let request = job.request(self.options.block_size);
            self.world.send(job.sent as usize % self.world.routers.len(), request);
        }
    }

    /// Returns whether the call that has ended was the job's.
    pub(super) fn ends_job_request(&mut self, id: usize) -> bool {
        let now = self.world.now;
        let call = &self.world.calls[id];
        let (Some(job), JOB) = (&mut self.job, call.request.client) else {
            return false;
        };
        job.count(call, now);
        if now < job.span[1] && call.is_served() {
            self.schedule(now, super::Event::JobRequest);
        } else {
            self.unfinished -= 1;
        }
        true
    }
}
