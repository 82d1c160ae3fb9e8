//! Requests with several prompts or choices. Like vLLM, an engine schedules each sequence as a separate request.
//!
//! The first choice of the first prompt is the call's own job, and has the longest response. The call ends with the
//! last sequence.

use cairn_numbers::mix;

use super::World;
use crate::engine_model::{self, Completion, EngineHash, Finish, HashedPrompt, Output, RequestId, SubmitError};

/// The further sequences of an attempt.
#[derive(Debug, Default)]
pub(crate) struct Siblings {
    /// The job ids of the unfinished sequences.
    pub(crate) open: Vec<u64>,
    /// The output tokens of the finished sequences.
    pub(crate) generated: u32,
    /// The result of the call's own job, kept until the other sequences finish.
    pub(crate) own_finish: Option<Finish>,
}

impl World {
    /// Gives an engine the further sequences of a call.
    pub(super) fn submit_siblings(&mut self, id: usize, engine: usize) -> Result<(), SubmitError> {
        let (prompts, choices) = (self.calls[id].request.prompts, self.calls[id].request.choices);
        for sequence in 1..prompts * choices {
            self.numbers.attempt = self.numbers.attempt.wrapping_add(1);
            let (job, call) = (u64::from(self.numbers.attempt) << 32 | id as u64, &mut self.calls[id]);
            call.siblings.open.push(job);
            // The choices of a prompt share blocks. Different prompts share nothing.
            let salt = match sequence / choices {
                0 => 0,
                prompt => mix(prompt.into()),
            };
            let prompt = HashedPrompt {
                tokens: call.request.tokens,
                hashes: (call.request.keys.iter().map(|key| EngineHash(key.0 ^ salt))).collect(),
                answer_hashes: Vec::new(),
            };
            // Choices have different lengths, from half of the longest length up.
            let (seed, longest) = (mix(call.number ^ mix(sequence.into())), call.request.output);
            let len = longest - (seed % u64::from(longest / 2 + 1)) as u32;
            let request = engine_model::Request {
                adapter: (!call.request.adapter.is_empty()).then(|| call.request.adapter.as_str().into()),
                ..engine_model::Request::from_hashes(RequestId(job), prompt, Completion::Seeded { seed, len })
            };
            self.operate(engine, |model, now| model.submit(now, request))?;
        }
        Ok(())
    }

    pub(super) fn on_sibling_output(&mut self, id: usize, output: &Output) {
        let siblings = &mut self.calls[id].siblings;
        if let Some(finish) = &output.finish {
            siblings.open.retain(|job| *job != output.id.0);
            siblings.generated += finish.output_tokens;
        }
        if let Some(finish) = siblings.own_finish.take_if(|_| siblings.open.is_empty()) {
            self.complete(id, &finish);
        }
    }

    pub(super) fn cancel_siblings(&mut self, id: usize, engine: usize) {
        for job in std::mem::take(&mut self.calls[id].siblings.open) {
            self.operate(engine, |model, now| model.cancel(now, RequestId(job)));
        }
    }
}
