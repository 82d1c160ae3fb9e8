//! Disaggregated requests: a prefill engine computes the prompt and holds its blocks, and a decode engine pulls them
//! and generates the output.

use cairn_routing::Observed;

use super::{QUEUE_FULL, Simulation};
use crate::run::engines::EngineRequest;
use cairn_fleet::engine_model::{CachedTokens, Finish, HashedPrompt};

/// The two engines of a disaggregated request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disaggregated {
    pub(super) prefill: usize,
    pub(super) decode: usize,
    /// Tokens that the prefill engine found in caches; set when it has finished.
    pub(super) cached: Option<CachedTokens>,
}

impl Simulation<'_> {
    /// Whether an output of `engine` belongs to the prefill part of a request.
    pub(super) fn is_prefill_output(&self, engine: usize, index: usize) -> bool {
        let request = self.disaggregated.get(&(index as u64));
        request.is_some_and(|request| request.cached.is_none() && request.prefill == engine)
    }

    /// Sends a request to its decode engine after the prefill engine has finished.
    pub(super) fn start_decode(&mut self, index: usize, finish: &Finish) {
        let Some(request) = self.disaggregated.get_mut(&(index as u64)) else {
            return;
        };
        request.cached = Some(finish.cached);
        let decode = request.decode;
        self.routers.prefill_done(self.now, index);
        let hashes = self.block_hashes(index);
        let row = &self.trace.rows[index];
        let request = EngineRequest {
            prompt: HashedPrompt {
                tokens: row.input,
                hashes,
            },
            remote: row.input,
            output: self.options.output_tokens(row),
            hold: false,
        };
        match self.fleet.submit(decode, self.now, index, request) {
            Ok(outcome) => self.apply_outcome(decode, outcome),
            Err((_, outcome)) => {
                self.apply_outcome(decode, outcome);
                self.release_prefill_blocks(index);
                self.disaggregated.remove(&(index as u64));
                self.results[index].retries += 1;
                if self
                    .routers
                    .failed(self.now, index, decode, Observed::with_status(QUEUE_FULL))
                {
                    self.attempt(index);
                } else {
                    self.reject(index);
                }
            }
        }
    }

    /// Releases the blocks on the prefill engine, after the decode engine has pulled them.
    pub(super) fn release_prefill_blocks(&mut self, index: usize) {
        let request = self.disaggregated.get(&(index as u64)).copied();
        if let Some(request) = request.filter(|request| request.cached.is_some()) {
            let outcome = self.fleet.release(request.prefill, self.now, index);
            self.apply_outcome(request.prefill, outcome);
        }
    }
}
