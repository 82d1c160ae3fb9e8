//! The way of a request from the API server to the scheduler.
//!
//! The API server parses and tokenizes a request while the GPU works on others. vLLM's asynchronous scheduling then adds a
//! wait: `EngineCore.step_with_batch_queue` plans the next batch as soon as a step begins. A request that arrives during
//! that step misses the next batch too. SGLang's overlap scheduler does the same.

use super::{EngineModel, Micros, RequestId};

/// A request that the scheduler hasn't seen yet, and that no gauge counts.
pub(super) struct Arrival {
    pub(super) id: RequestId,
    /// When the API server has tokenized the prompt.
    pub(super) ready: Micros,
}

impl EngineModel {
    /// The requests that wait, as the API server counts them: also those on their way to the scheduler.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.arriving.len() + self.waiting.len()
    }

    /// Sends a new request on its way. Requests keep their order.
    pub(super) fn enqueue(&mut self, now: Micros, id: RequestId, prompt_tokens: usize) {
        let timing = &self.config.timing;
        let ready = now.plus(timing.request(prompt_tokens as u64));
        if ready > now || timing.schedules_ahead() {
            self.arriving.push_back(Arrival { id, ready });
        } else {
            self.waiting.push_back(id);
        }
    }

    /// Gives the scheduler the requests that are ready by `time`.
    pub(super) fn receive(&mut self, time: Micros) {
        while let Some(arrival) = self.arriving.front().filter(|arrival| arrival.ready <= time) {
            self.waiting.push_back(arrival.id);
            self.arriving.pop_front();
        }
    }
}
