//! A request's costs in addition to the TTFT: a higher TPOT for the batch, decode stalls of other responses, and KV
//! memory.

use crate::Speeds;
use crate::load::batch::Batch;

/// A delay of 16 s in later tokens costs as much as 1 s of TTFT. Clients have text to read meanwhile, and a batch has
/// dozens of clients. From 8 to 32, throughput hardly differs; with less, first tokens come later.
const DECODE_DISCOUNT: f64 = 16.0;

/// Price factor of KV memory: holding a share of a full cache costs this factor times the share times the duration. The
/// factor is near the load penalty of a busy pool, because both price the waits of later requests. The price is
/// proportional to the square of the usage.
const FULL_MEMORY_PRICE: f64 = 4.0;

/// The expected size of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Response {
    /// Steps after the first token.
    pub(crate) steps: f64,
    /// Mean context length in tokens.
    pub(crate) context: u32,
    /// Time of a step on an idle worker of the pool, which no choice can avoid.
    pub(crate) idle_step_us: f64,
}

/// The costs of a response on one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Costs {
    pub(crate) token_us: f64,
    pub(crate) batch_us: u64,
    /// The stall of the other responses, in percent of the request's prefill time.
    pub(crate) pause_percent: u32,
    pub(crate) memory_ns_per_token: u32,
    /// The extra time on a slow worker, undiscounted so that such a worker gets only what the others can't take.
    pub(crate) slowdown_us: u64,
}

impl Response {
    /// `usage` is the used share of the worker's `capacity_tokens`. `slowdown` is 1 unless the worker is slow.
    pub(crate) fn costs(
        &self,
        speeds: &Speeds,
        batch: &Batch,
        capacity_tokens: u64,
        usage: f64,
        slowdown: f64,
    ) -> Costs {
        let token_us = batch.token_us(speeds, self.context);
        // In each step, the batch delays the request, and the request delays each member of the batch.
        let own_us = batch.later_step_us - self.idle_step_us;
        // On the chosen rank, the request counts in full even while another rank is busier, because later requests need
        // that capacity.
        let others_us = batch.sequences * speeds.batch_us(1.0, self.context.into())
            + (batch.all_sequences - batch.sequences) * batch.added_us(speeds, self.context);
        let held_ns = self.steps * token_us * 1e3 / capacity_tokens.max(1) as f64;
        Costs {
            token_us,
            batch_us: (self.steps * (own_us + others_us) / DECODE_DISCOUNT) as u64,
            pause_percent: (100.0 / DECODE_DISCOUNT * batch.all_sequences * self.steps.min(1.0)) as u32,
            memory_ns_per_token: (FULL_MEMORY_PRICE * usage * usage * held_ns) as u32,
            slowdown_us: match slowdown > 1.0 {
                true => (self.steps * f64::from(speeds.step_us) * (1.0 - 1.0 / slowdown)) as u64,
                false => 0,
            },
        }
    }
}
