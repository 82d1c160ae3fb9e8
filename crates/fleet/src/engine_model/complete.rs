//! The end of a step: publishes events, generates tokens and releases the blocks of finished requests.

use super::events::{EventBatch, Finish, FinishReason, Output, StepOutcome};
use super::pool::BlockId;
use super::request::Sequence;
use super::timing::Micros;
use super::windows::NULL;
use super::{EngineModel, Held, InFlight, Sample};

impl EngineModel {
    /// Completes the oldest batch that is under way.
    pub(super) fn complete(&mut self, out: &mut StepOutcome) {
        let Some(InFlight {
            ends: at,
            samples: Some(mut samples),
        }) = self.in_flight.pop_front()
        else {
            return;
        };
        self.counters.steps += 1;
        if !self.events.is_empty() {
            out.batches.push(EventBatch {
                at,
                events: std::mem::take(&mut self.events),
            });
        }
        for sample in samples.drain(..) {
            self.advance(sample, at, out);
        }
        self.spare_samples = samples;
    }

    /// Generates the next tokens of a request, unless the request was cancelled or preempted during the step.
    fn advance(&mut self, sample: Sample, at: Micros, out: &mut StepOutcome) {
        let (id, root, block_size) = (sample.id, self.root, self.config.block_size as usize);
        let Some(sequence) = self.sequences.get_mut(&id.0) else {
            return;
        };
        if sequence.computed < sequence.len || sequence.len != sample.len as usize {
            return;
        }
        let (is_first, timing) = (sequence.first_token.is_none(), &self.config.timing);
        let mut gain = 1;
        if sample.decodes && timing.drafts > 0 {
            gain = sequence.accept(timing.accepted);
            self.counters.draft_rounds += 1;
            self.counters.draft_tokens += u64::from(timing.drafts);
            self.counters.accepted_draft_tokens += gain as u64 - 1;
        }
        let tokens = sequence.generate(gain);
        if tokens > 0 {
            self.counters.generation_tokens += tokens as u64;
            sequence.output_steps += 1;
            sequence.first_token.get_or_insert(at);
            sequence.hash_full_blocks(root, block_size);
        }
        if sequence.output_len() < sequence.completion.len() {
            if is_first || self.config.every_token {
                out.outputs.push(sequence.output(at, tokens));
            }
            return;
        }
        self.running.retain(|other| *other != id);
        let Some(mut sequence) = self.sequences.remove(&id.0) else {
            return;
        };
        let window = std::mem::take(&mut sequence.window).into_iter().rev();
        self.pool.release(window.filter(|block| *block != NULL));
        let blocks = std::mem::take(&mut sequence.blocks);
        let reason = sequence.finish_reason;
        match reason {
            FinishReason::Length => self.counters.finished_length += 1,
            FinishReason::Stop | FinishReason::TransferFailed => self.counters.finished_stop += 1,
        }
        let held = if sequence.hold {
            let until = at.plus(Micros::from_seconds(self.config.hold_s));
            self.held.push_back(Held {
                id,
                blocks: blocks.clone(),
                until,
            });
            blocks
        } else {
            self.pool.release(blocks.iter().rev().copied());
            Vec::new()
        };
        let output = self.final_output(sequence, at, tokens, reason, held);
        out.outputs.push(output);
    }

    /// Builds the final output of a request, with the last `tokens` tokens.
    pub(super) fn final_output(
        &self,
        sequence: Sequence,
        at: Micros,
        tokens: usize,
        reason: FinishReason,
        held: Vec<BlockId>,
    ) -> Output {
        let finish = Finish {
            reason,
            prompt_tokens: sequence.prompt_len as u32,
            output_tokens: sequence.output_len() as u32,
            output_steps: sequence.output_steps,
            cached: sequence.cached.unwrap_or_default(),
            arrived: sequence.arrived,
            scheduled: sequence.scheduled.unwrap_or(at),
            first_token: sequence.first_token,
            preemptions: sequence.preemptions,
            held,
        };
        Output {
            finish: Some(finish),
            ..sequence.output(at, tokens)
        }
    }
}
