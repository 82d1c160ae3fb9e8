//! Infers an engine's step times and sequence slots from the engine's counters.
//!
//! vLLM doesn't report `max_num_seqs`. But if requests wait while as many run as ever have, there is free memory, and
//! the steps aren't full of prefills, then the slots are the limit. An engine that runs more later corrects the
//! estimate.

use crate::load::meter::{Reading, Span};
use crate::{LoadReport, Micros};

/// Minimum duration and minimum number of steps of a window over which counters are compared.
const WINDOW: Micros = Micros::from_ms(450);
const STEPS_MIN: f64 = 6.0;
/// A step with fewer prefill tokens had room for another prompt. Engines allow at least twice as many by default.
const ROOMY_STEP_TOKENS: f64 = 1_024.0;

/// Consecutive reports of an engine that had running requests.
#[derive(Clone, Copy, Debug)]
struct Window {
    began: Micros,
    reading: Reading,
    generated: u64,
    kv_usage: f32,
    reports: u32,
    /// Running requests: the sum over the reports, the minimum and the maximum.
    running: u64,
    fewest: u32,
    most: u32,
    /// Whether requests waited at each report, although there was memory.
    always_waited: bool,
}

/// The counters of one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EngineCounters {
    window: Option<Window>,
    /// The most requests that the worker has ever run at once.
    pub(crate) peak: u32,
    /// A declared slot count that the worker has exceeded. The count may describe only one of several engines behind
    /// the address.
    pub(crate) exceeded_slots: u32,
    /// The inferred number of sequence slots; 0 if unknown.
    pub(crate) slots: u32,
}

impl EngineCounters {
    /// Applies a report that was read at `at`. `reading` is the worker's meter. At the end of a window, returns its span and steps.
    pub(crate) fn on_report(
        &mut self,
        at: Micros,
        report: &LoadReport,
        reading: Reading,
        capacity_tokens: u64,
    ) -> Option<(Span, f64)> {
        self.peak = self.peak.max(report.running);
        if report.running > self.slots {
            self.slots = 0;
        }
        let before = self.window.take();
        if report.running == 0 {
            return None;
        }
        let generated = report.generated_tokens?;
        let waits = report.waiting > 0 && !report.lacks_memory();
        self.window = Some(Window {
            began: at,
            reading,
            generated,
            kv_usage: report.kv_usage,
            reports: 1,
            running: report.running.into(),
            fewest: report.running,
            most: report.running,
            always_waited: waits,
        });
        let mut window = before.filter(|window| window.generated <= generated)?;
        (window.reports, window.running) = (
            window.reports.saturating_add(1),
            window.running.saturating_add(report.running.into()),
        );
        (window.fewest, window.most) = (window.fewest.min(report.running), window.most.max(report.running));
        window.always_waited &= waits;
        let took = at.since(window.began);
        let mut span = reading.since(&window.reading);
        // The reports miss idle moments, and the meter may count requests that wait.
        let sequences = span
            .own_sequences
            .min(window.running as f64 / f64::from(window.reports));
        let steps = (generated - window.generated) as f64 / sequences.max(1e-3);
        if took < WINDOW || steps < STEPS_MIN {
            // An engine that generates nothing is stalled or computes a long prompt. Neither is a step of decoding.
            self.window = (took.0 < 16 * WINDOW.0).then_some(window);
            return None;
        }
        let grown = f64::from(report.kv_usage - window.kv_usage) * capacity_tokens as f64;
        let is_steady = window.most == self.peak && window.most - window.fewest <= (window.most / 8).max(1);
        if window.always_waited && is_steady && span.prefill_tokens.max(grown) < steps * ROOMY_STEP_TOKENS {
            self.slots = self.peak;
        }
        if span.expert_sequences == 0.0 {
            span.context *= sequences / span.sequences.max(1e-3);
            span.sequences = sequences;
        }
        span.took = took;
        (sequences >= 0.9).then_some((span, steps))
    }
}
