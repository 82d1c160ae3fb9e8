//! The cost of a request on a worker until the response ends, including the delay of other requests.
//!
//! `docs/formulas.md` lists the terms. The code uses integer arithmetic on recorded inputs only, so that a recorded decision can be repeated exactly on any
//! machine. Prefill work is measured in tokens at zero context; [`Speeds::work`] adds what attention to earlier tokens costs.
//! Results saturate, because an engine may report any number.

use serde::{Deserialize, Serialize};

use crate::load::stall::DecodeStall;
use crate::load::utilization::FULL_UTILIZATION;
use crate::model::loads::{self, ExpectedLoad, Tier};
use crate::model::speeds::{is_zero, time_us};
use crate::{Micros, ParallelPrefill, Risk, Speeds, TRUST_FULL};

/// Load penalty on an idle fleet, in percent of the prefill time. The penalty is small, but an unneeded copy of a
/// prefix still takes cache memory from other requests.
pub const LOAD_PENALTY_BASE_PERCENT: u64 = 10;

/// Load penalty that is added if all workers always have prefills to do, in percent of the prefill time.
///
/// A request has to wait with the probability that the worker is busy, and then delays later requests by the prefill
/// time. So the penalty is proportional to utilization. The factor was chosen from values between 250 and 400, whose
/// latency percentiles on public traces of conversations and agents and on synthetic mixes hardly differ.
pub const LOAD_PENALTY_BUSY_PERCENT: u64 = 350;

/// Replaces [`LOAD_PENALTY_BUSY_PERCENT`] while responses have a TPOT SLO. A prefill then also uses up slack that later
/// prefills need.
const LOAD_PENALTY_SLACK_PERCENT: u64 = 3_500;

/// Minimum load penalty while a request in flight computes the same prefix. Otherwise, all idle workers would compute
/// the prefix in a burst of requests. At 100, a second worker does so only if waiting for the first takes longer than
/// the prefill.
pub const LOAD_PENALTY_IN_FLIGHT_PERCENT: u64 = 100;

/// Only the first second of a decode stall has a group's load penalty. Otherwise, the longest prompts would all crowd into one group, and be late there.
const GROUP_PAUSE_MAX_US: u64 = 1_000_000;

/// Added to the queue time of a worker whose load report is stale while other workers' reports are fresh.
pub const STALE_REPORT_US: u64 = 20_000;

/// Fixed cost of starting any fetch from another tier.
pub const FETCH_START_US: u64 = 1_000;

/// Least time per token for which a load from a tier pays its penalty. Loaded blocks evict others from the GPU, however fast the link is.
const PENALIZED_LOAD_NS_MIN: u32 = 16_000;

/// Inputs of the cost model for one worker and one request.
///
/// JSON names that differ from the field names are those that `cairn explain` and scripts read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inputs {
    /// Length of the prompt in tokens.
    pub prompt_tokens: u32,
    /// Expected length of the response in tokens.
    pub expected_output: u32,
    /// Leading tokens cached in GPU memory, by the committed view.
    pub gpu_tokens: u32,
    /// Tokens after `gpu_tokens`, cached in CPU memory.
    pub cpu_tokens: u32,
    /// Tokens after `cpu_tokens`, cached by a peer that the worker can fetch from.
    pub peer_tokens: u32,
    /// Tokens after `peer_tokens`, cached in shared storage.
    pub shared_tokens: u32,
    /// The part of `shared_tokens` that the index doesn't list, and that is inferred from earlier turns.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub inferred_tokens: u32,
    /// Leading tokens that a request in flight on this worker is computing.
    pub speculative_tokens: u32,
    /// Share of predicted cached tokens that the engine has recently confirmed, in 1/1024.
    pub trust: u32,
    /// Requests on the worker: all reservations, and requests that only the engine reports.
    pub in_flight: u32,
    /// Prefills that wait for a first token. A request with several prompts or choices counts once.
    pub waiting: u32,
    /// Outstanding prefill work, in tokens at zero context.
    pub queued_work: u64,
    /// The prompt tokens of that work.
    pub queued_tokens: u64,
    /// The part of `queued_tokens` that is computed already.
    pub done_tokens: u32,
    /// Time already spent on the prefill at the head of the queue.
    pub head_done_us: u64,
    /// KV memory of running requests, in tokens, by the reservations.
    pub context_tokens: u64,
    /// Maximum number of sequences that the engine runs at once; 0 if unknown.
    pub max_num_seqs: u32,
    /// KV cache capacity in tokens; 0 if unknown.
    pub capacity_tokens: u64,
    /// KV cache usage reported by the engine, in 1/1024 of capacity; 0 if unknown.
    pub kv_usage: u32,
    /// KV tokens that a running request frees at the end; 0 if unknown.
    pub freed_tokens: u64,
    /// KV tokens that waiting requests of clients that bypass the routers need, in addition to `queued_tokens`.
    pub unexplained_tokens: u64,
    /// Set if the running requests leave no slot or too little memory: the time for which a wait for them has already lasted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_for_us: Option<Micros>,
    /// Whether the worker's load report is stale while another candidate's is fresh.
    pub stale: bool,
    /// Number of this router's decisions since the worker was last chosen, at most [`NEVER_CHOSEN`].
    pub since_chosen: u32,
    /// Prefill work that this router recently sent to the worker, with a half-life of 40 seconds.
    pub recent_work: u64,
    /// Penalty for delaying later requests, in percent of the prefill time.
    #[serde(rename = "price_percent")]
    pub load_penalty_percent: u32,
    /// The same for the time of a fetch from a tier; 0 if there is nothing to fetch.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub fetch_penalty_percent: u32,
    /// Discount for copying a hot prefix to this worker (see `replication.rs`).
    #[serde(rename = "paid_us")]
    pub replication_credit_us: u64,
    /// Cost of the slot that the request's adapter needs (see `adapter_slots.rs`).
    pub adapter_slot_us: u64,
    /// Time by which the response takes longer because the worker is slow (see `response_cost.rs`).
    pub slowdown_us: u64,
    /// Time of a scheduler step with the running requests.
    pub step_us: u32,
    /// Estimated TPOT of this request.
    pub token_us: u32,
    /// Cost of slower steps, for this response and the others in the batch (see `response_cost.rs`).
    pub batch_us: u64,
    /// The part of the load penalty for stalling the batch, in percent of the prefill time.
    pub pause_percent: u32,
    /// Cost of each token that the request adds to the KV cache, until the response ends (see `response_cost.rs`).
    pub memory_ns_per_token: u32,
    /// Whether tokens from another worker have the load penalty of computed tokens, since a copy causes the same
    /// evictions.
    pub copies_cost: bool,
    /// The SLOs that the request would put at risk.
    #[serde(default, skip_serializing_if = "Risk::is_none")]
    pub risk: Risk,
    /// The load of the worker's DP group; `None` outside a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupInputs>,
    /// The worker's speeds.
    pub speeds: Speeds,
}

/// Inputs for a rank of a DP group (ADR 32).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupInputs {
    /// The prefill that this rank could do in parallel with the others.
    pub beside: ParallelPrefill,
    /// Prefill work that the busiest rank has left.
    pub backlog_work: u32,
    /// The busiest rank's prefill work per step.
    pub step_work: u32,
    /// Prompt tokens that all ranks have left.
    pub backlog_tokens: u32,
    /// Decoding requests on all ranks.
    pub running: u32,
    /// Number of this router's decisions since any rank of the group was last chosen, at most [`NEVER_CHOSEN`].
    pub since_chosen: u32,
    /// Penalty for the time by which the group's prefills end later, in percent of that time.
    pub load_penalty_percent: u32,
    /// The time of a step of the group, for whose end fetched blocks wait; 0 if there is nothing to fetch.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub fetch_step_us: u32,
}

/// Load penalty of a pool with this `utilization` (a fraction of [`FULL_UTILIZATION`]). `prefix_in_flight` is
/// whether requests in flight are computing the prompt's prefix for the first time. `has_tpot_slos`: responses have a TPOT SLO.
pub(crate) fn load_penalty_percent(utilization: u64, prefix_in_flight: bool, has_tpot_slos: bool) -> u32 {
    let min = if prefix_in_flight {
        LOAD_PENALTY_IN_FLIGHT_PERCENT
    } else {
        0
    };
    let busy = if has_tpot_slos {
        LOAD_PENALTY_SLACK_PERCENT
    } else {
        LOAD_PENALTY_BUSY_PERCENT
    };
    let busy = busy * utilization.min(FULL_UTILIZATION) / FULL_UTILIZATION;
    (LOAD_PENALTY_BASE_PERCENT + busy).max(min) as u32
}

/// Penalty for each request that is expected on a worker during a prefill, in percent of the prefill time. Such a
/// request would wait for half of the prefill on average, but most find a free worker. Chosen from values between 0 and
/// 50 by the mean TTFT on a synthetic mix and on public traces.
const ARRIVALS_PENALTY_PERCENT: u32 = 10;

/// Additional load penalty in a disaggregated pool, in percent of the prefill time. `arriving` is the expected number
/// of arrivals on the worker during the prefill.
///
/// In such a pool, short and long prompts go to different workers, so the number of requests that a prefill delays
/// doesn't follow from the pool's mean utilization.
pub(crate) fn arrivals_penalty_percent(arriving: f64) -> u32 {
    (arriving * f64::from(ARRIVALS_PENALTY_PERCENT)).min(10_000.0) as u32
}

/// A prefill on a worker in another router's share costs this much more, with its load penalty, unless it has the longer hit. That
/// router may be sending a prompt there at the same moment.
const FOREIGN_PERCENT: u32 = 25;

/// The further load penalty on a worker in another router's share, where the penalty is `percent` so far.
pub(crate) fn foreign_penalty_percent(percent: u32) -> u32 {
    percent.saturating_add(100).saturating_mul(FOREIGN_PERCENT) / 100
}

/// The further load penalty in a lent DP group, which only seems idle. A response there [pauses](crate::load::stall_debt) the job on all
/// ranks, and so draws further requests, until the job's next prompts make them late. The penalty is far below the cost of a missed SLO.
pub(crate) const LENT_GROUP_PENALTY_PERCENT: u32 = 1_000;

/// The further load penalty on a lent worker, where the penalty is `percent` so far. The job there soon evicts what the request computes.
pub(crate) fn lent_penalty_percent(percent: u32) -> u32 {
    percent.saturating_add(100).saturating_mul(2)
}

/// The penalty for the time of a fetch from a tier, where a prefill's is `percent`. An engine's loads share one link, so a load delays
/// later loads as a prefill delays later prefills. The penalty is lower, because prompts whose prefix is on the GPU pass the load.
pub(crate) fn fetch_penalty_percent(percent: u32) -> u32 {
    percent / 2
}

/// Value of [`Inputs::since_chosen`] for a worker that this router hasn't chosen yet.
pub const NEVER_CHOSEN: u32 = u32::MAX;

/// Output of the cost model for one worker and one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Terms {
    /// Prompt tokens that the worker would compute.
    pub new_tokens: u32,
    /// Prefill work of the new tokens, in tokens at zero context.
    pub new_work: u64,
    /// Time until the prefill starts.
    pub queue_us: u64,
    /// Time to fetch cached tokens from other tiers.
    pub fetch_us: u64,
    /// Time to compute the new tokens.
    pub prefill_us: u64,
    /// Time to transfer the KV to the decode worker; 0 if the request isn't disaggregated.
    pub transfer_us: u64,
    /// Delay that this prefill and its fetch add for later requests.
    #[serde(rename = "others_us")]
    pub load_penalty_us: u64,
    /// Discount that sends a request with a hot prefix to an idle worker, which then gets a copy.
    #[serde(rename = "paid_us")]
    pub replication_credit_us: u64,
    /// Time by which the response takes longer because the worker is slow.
    pub slowdown_us: u64,
    /// Cost of slower steps, for this response and the others in the batch.
    pub batch_us: u64,
    /// Cost of the KV memory that the request takes until the response ends.
    pub memory_us: u64,
    /// Cost of the SLO misses that the request is expected to cause.
    pub risk_us: u64,
    /// Estimated TPOT, which isn't a part of the cost.
    pub token_us: u32,
}

impl Terms {
    /// Estimated TTFT.
    #[must_use]
    pub fn ttft(&self) -> Micros {
        Micros(sum([self.queue_us, self.fetch_us, self.prefill_us, self.transfer_us]))
    }

    /// The cost that the `kv` policy minimises: the TTFT and all other costs, less the replication credit.
    #[must_use]
    pub fn cost(&self) -> Micros {
        let later_us = sum([self.load_penalty_us, self.slowdown_us, self.batch_us, self.memory_us]);
        Micros(sum([self.ttft().0, later_us, self.risk_us]).saturating_sub(self.replication_credit_us))
    }
}

/// The saturating sum.
pub(crate) fn sum<const N: usize>(parts: [u64; N]) -> u64 {
    parts.into_iter().fold(0, u64::saturating_add)
}

/// One way to get a prompt's KV onto the GPU: the leading `reused` tokens are there or are fetched, and the rest is computed.
struct Prefill {
    reused: u32,
    work: u64,
    fetch_us: u64,
    compute_us: u64,
    penalty_us: u64,
}

impl Inputs {
    /// Evaluates the cost model.
    #[must_use]
    pub fn terms(&self) -> Terms {
        let gpu = self.trusted(self.gpu_tokens, self.speculative_tokens);
        let from_gpu = self.prefill(gpu);
        let prefill = self.prefill_with_fetch(&from_gpu).unwrap_or(from_gpu);
        let new_tokens = self.prompt_tokens - prefill.reused;
        // Fetched blocks take GPU memory like computed blocks.
        let queue_us = self
            .queue_us(self.prompt_tokens - gpu)
            .saturating_add(self.siblings_us(prefill.work, new_tokens));
        Terms {
            new_tokens,
            new_work: prefill.work,
            queue_us,
            fetch_us: prefill.fetch_us,
            prefill_us: prefill.compute_us,
            transfer_us: 0,
            load_penalty_us: prefill.penalty_us,
            replication_credit_us: self.replication_credit_us,
            slowdown_us: self.slowdown_us,
            batch_us: self.batch_us,
            memory_us: time_us(u64::from(self.prompt_tokens - gpu), self.memory_ns_per_token),
            risk_us: match self.risk.is_none() {
                true => 0,
                false => (self.risk).cost_us(Micros(sum([queue_us, prefill.fetch_us, prefill.compute_us]))),
            },
            token_us: self.token_us,
        }
    }

    /// The part of a `predicted` hit that the engine is expected to confirm, and at least `least`. The last token is always computed.
    fn trusted(&self, predicted: u32, least: u32) -> u32 {
        let tokens = (u64::from(predicted) * u64::from(self.trust.min(TRUST_FULL)) / 1024) as u32;
        tokens.max(least).min(self.prompt_tokens.saturating_sub(1))
    }

    /// The prefill of all but the `reused` tokens, without their fetch.
    #[inline]
    fn prefill(&self, reused: u32) -> Prefill {
        let (speeds, tokens) = (&self.speeds, self.prompt_tokens - reused);
        let work = speeds.work(tokens, reused);
        let experts_us = time_us(tokens.into(), speeds.expert_ns_per_token);
        Prefill {
            reused,
            work,
            fetch_us: 0,
            compute_us: sum([speeds.prefill_us(work), self.steps_us(tokens.into()), experts_us]),
            penalty_us: self.penalty_us(work, tokens),
        }
    }

    /// The prefill after a fetch from all tiers; `None` if they have no further tokens, or if the worker would rather compute those.
    fn prefill_with_fetch(&self, from_gpu: &Prefill) -> Option<Prefill> {
        let (speeds, gpu) = (&self.speeds, from_gpu.reused);
        let shared = self.trusted(self.cached_tokens(), gpu);
        if shared == gpu {
            return None;
        }
        let local = self.trusted(self.gpu_tokens.saturating_add(self.cpu_tokens), gpu);
        let peer = self.trusted(self.cached_tokens().saturating_sub(self.shared_tokens), local);

        // Unless a load was measured, fetching isn't slower than computing, and a nearer tier isn't slower than a farther tier.
        let cpu_ns = match speeds.is_cpu_measured {
            true => speeds.cpu_ns_per_token,
            false => speeds.cpu_ns_per_token.min(speeds.prefill_ns_per_token),
        };
        let peer_ns = speeds
            .transfer_ns_per_token
            .min(speeds.prefill_ns_per_token)
            .max(cpu_ns);
        let shared_ns = match speeds.is_shared_measured {
            true => speeds.shared_ns_per_token,
            false => speeds.shared_ns_per_token.min(speeds.prefill_ns_per_token).max(peer_ns),
        };
        let of_tiers_us = |least_ns: u32| {
            time_us(u64::from(local - gpu), cpu_ns.max(least_ns))
                + time_us(u64::from(shared - peer), shared_ns.max(least_ns))
        };
        let loads_us = FETCH_START_US + of_tiers_us(0) + time_us(u64::from(peer - local), peer_ns);
        // An engine sees the end of a load only between two steps. A peer's blocks take two loads: into the CPU tier, and from there.
        let step_us = self.group.map_or(0, |group| u64::from(group.fetch_step_us));
        let (avoidable_us, unavoidable_us) = if peer > local { (2 * step_us, 0) } else { (0, step_us) };

        let link_penalty = |time_us: u64| time_us.saturating_mul(self.fetch_penalty_percent.into()) / 100;
        let copy_us = if self.copies_cost && peer > local {
            self.penalty_us(speeds.work(peer - local, local), peer - local)
        } else {
            link_penalty(time_us(u64::from(peer - local), peer_ns.max(PENALIZED_LOAD_NS_MIN)))
        };
        let rest = self.prefill(shared);
        let penalty_us = sum([
            rest.penalty_us,
            copy_us,
            link_penalty(of_tiers_us(PENALIZED_LOAD_NS_MIN)),
        ]);
        let is_measured = (speeds.is_shared_measured && shared > peer) || (speeds.is_cpu_measured && local > gpu);
        let loads_anyway = is_measured && peer == local;
        let is_cheaper = sum([rest.compute_us, loads_us, avoidable_us, penalty_us])
            <= sum([from_gpu.compute_us, from_gpu.penalty_us]);
        (loads_anyway || is_cheaper).then_some(Prefill {
            fetch_us: loads_us + avoidable_us + unavoidable_us,
            penalty_us,
            ..rest
        })
    }

    /// The request's load from its farthest tier, if its first token will show the load's time: no other prefill or fetch hides it.
    pub(crate) fn expected_load(&self) -> Option<ExpectedLoad> {
        if self.waiting > 0 || self.peer_tokens > 0 || self.speculative_tokens > self.gpu_tokens {
            return None;
        }
        let mut instant = *self;
        instant.trust = TRUST_FULL;
        let speeds = &mut instant.speeds;
        let (tier, tokens, tokens_min) = if self.shared_tokens > 0 {
            (speeds.shared_ns_per_token, speeds.is_shared_measured) = (0, true);
            (Tier::Shared, self.shared_tokens, loads::TOKENS_MIN)
        } else {
            (speeds.cpu_ns_per_token, speeds.is_cpu_measured) = (0, true);
            let computed = self.prompt_tokens.saturating_sub(self.cached_tokens());
            (Tier::Cpu, self.cpu_tokens, loads::cpu_tokens_min(computed))
        };
        (tokens >= tokens_min).then(|| ExpectedLoad {
            tier,
            tokens,
            other_us: instant.terms().ttft().0,
        })
    }

    /// The time for which a prefill of `tokens` with this `work` stalls other responses.
    fn stall_us(&self, work: u64, tokens: u32) -> u64 {
        let beside = self.group.map(|group| group.beside).unwrap_or_default();
        DecodeStall::new(&self.speeds, beside).us(work, tokens.into())
    }

    /// The load penalty of a prefill: for later requests on the worker and in the DP group, and for the stalled
    /// responses.
    #[inline]
    fn penalty_us(&self, work: u64, tokens: u32) -> u64 {
        let own_us = time_us(work, self.speeds.prefill_ns_per_token);
        let Some(group) = &self.group else {
            return own_us.saturating_mul(u64::from(self.load_penalty_percent) + u64::from(self.pause_percent)) / 100;
        };
        let stall_us = self.stall_us(work, tokens);
        let parts = [
            (own_us, self.load_penalty_percent),
            (stall_us.min(GROUP_PAUSE_MAX_US), group.load_penalty_percent),
            (stall_us, self.pause_percent),
        ];
        sum(parts.map(|(time_us, percent)| time_us.saturating_mul(percent.into()))) / 100
    }

    /// The part of the load penalty that is for stalling other responses.
    pub(crate) fn pause_penalty_us(&self, terms: &Terms) -> u64 {
        (self.stall_us(terms.new_work, terms.new_tokens)).saturating_mul(self.pause_percent.into()) / 100
    }

    /// Time by which the prefills of other ranks delay the first token. The prompt waits for half of the step under
    /// way, and each later step takes as long as the busiest rank needs.
    fn siblings_us(&self, work: u64, tokens: u32) -> u64 {
        self.group.map_or(0, |group| {
            let most = u64::from(group.backlog_work);
            let step = u64::from(group.step_work);
            let steps = self
                .queued_tokens
                .saturating_add(tokens.into())
                .div_ceil(self.speeds.step_tokens.max(1).into());
            let own = self.queued_work.saturating_add(work);
            let waited = most.min(step / 2);
            let shared = most.min(steps.saturating_mul(step).saturating_add(waited));
            let experts = u64::from(group.backlog_tokens) * shared / most.max(1);
            time_us(shared.saturating_sub(own).max(waited), self.speeds.prefill_ns_per_token)
                .saturating_add(time_us(experts, self.speeds.expert_ns_per_token))
        })
    }

    /// The same inputs without the credit for a store that reports nothing.
    pub(crate) fn without_inferred(&self) -> Self {
        Self {
            shared_tokens: self.shared_tokens.saturating_sub(self.inferred_tokens),
            inferred_tokens: 0,
            ..*self
        }
    }

    /// Leading tokens cached in any tier.
    pub(crate) fn cached_tokens(&self) -> u32 {
        self.gpu_tokens
            .saturating_add(self.cpu_tokens)
            .saturating_add(self.shared_tokens)
            .saturating_add(self.peer_tokens)
    }

    /// Time until a new prefill starts: earlier prefills, a free sequence slot, free KV memory, and shared scheduler
    /// steps.
    fn queue_us(&self, new_tokens: u32) -> u64 {
        let ahead = self.prefills_ahead_us();
        let steps = self.step_wait_us().saturating_add(self.steps_us(self.queued_tokens));
        let stale = if self.stale { STALE_REPORT_US } else { 0 };
        sum([ahead, steps, self.room_wait_us(new_tokens), stale, self.adapter_slot_us])
    }

    /// Time until a slot and KV memory are free. The estimate assumes responses of the usual length. If the wait has outlasted it,
    /// they are longer, and the wait probably lasts as long again.
    fn room_wait_us(&self, new_tokens: u32) -> u64 {
        let expected_us = sum([self.slot_wait_us(), self.memory_wait_us(new_tokens)]);
        expected_us.max(self.full_for_us.unwrap_or_default().0)
    }

    fn slot_wait_us(&self) -> u64 {
        match self.max_num_seqs {
            max if max == 0 || self.in_flight < max => 0,
            max => u64::from(self.in_flight - max + 1).saturating_mul(self.speeds.service_us) / u64::from(max),
        }
    }

    /// The queue time due to running requests. A prompt waits for the current step to end, and the batch lengthens the
    /// prompt's first step.
    pub(crate) fn step_wait_us(&self) -> u64 {
        let step_us = u64::from(self.step_us);
        let under_way_us = if self.running() > 0 { step_us / 2 } else { 0 };
        under_way_us + step_us.saturating_sub(self.speeds.step_us.into())
    }

    /// Number of decoding requests on the worker, or in the worker's DP group.
    fn running(&self) -> u32 {
        let own = self.in_flight.saturating_sub(self.waiting);
        self.group.map_or(own, |group| group.running.max(own))
    }

    /// Time of the further steps that a prompt of `tokens` needs.
    fn steps_us(&self, tokens: u64) -> u64 {
        tokens.saturating_mul(self.step_us.into()) / u64::from(self.speeds.step_tokens.max(1))
    }

    /// Time until the worker has finished the current prefills.
    pub(crate) fn prefills_ahead_us(&self) -> u64 {
        let speeds = &self.speeds;
        // Prompts that wait for the same prefix share steps.
        let further_us = match self.speculative_tokens > 0 {
            true => speeds.prefill_start_us.min(speeds.step_us / 2),
            false => speeds.prefill_start_us,
        };
        let starts_us = match self.waiting {
            0 => 0,
            waiting => u64::from(speeds.prefill_start_us) + u64::from(waiting - 1) * u64::from(further_us),
        };
        time_us(self.queued_work, speeds.prefill_ns_per_token)
            .saturating_add(starts_us)
            .saturating_sub(self.head_done_us)
    }

    /// Time until enough KV memory is free. An engine admits requests in order, each when the whole prompt fits. Memory
    /// is freed by whole requests, which end at a constant rate.
    fn memory_wait_us(&self, new_tokens: u32) -> u64 {
        if self.capacity_tokens == 0 {
            return 0;
        }
        let used = u128::from(self.capacity_tokens) * u128::from(self.kv_usage.min(1024)) / 1024;
        let used = (used as u64).max(self.context_tokens);
        let queued = sum([self.queued_tokens, self.unexplained_tokens]);
        let need = sum([used, queued, new_tokens.into(), self.expected_output.into()]);
        let missing = need.saturating_sub(self.capacity_tokens).min(self.capacity_tokens);
        let freed = missing.checked_next_multiple_of(self.freed_tokens.max(1));
        let freed = freed.map_or(self.capacity_tokens, |freed| freed.min(self.capacity_tokens));
        (u128::from(freed) * u128::from(self.speeds.service_us) / u128::from(self.capacity_tokens)) as u64
    }

    /// Time that a decode worker adds: a free sequence slot, KV memory for the whole context, and shared scheduler
    /// steps.
    #[must_use]
    pub fn decode_us(&self) -> u64 {
        let steps = self.step_us.saturating_sub(self.speeds.step_us).into();
        let room = self.room_wait_us(self.prompt_tokens.saturating_sub(self.gpu_tokens));
        sum([steps, room, self.adapter_slot_us, self.slowdown_us])
    }

    /// Time to transfer the part of the prompt's KV that this decode worker doesn't have.
    #[must_use]
    pub fn transfer_us(&self) -> u64 {
        self.speeds
            .transfer_us(self.prompt_tokens.saturating_sub(self.gpu_tokens))
    }

    /// Total stall of the worker's running responses by a prefill of `prefill_us`.
    #[must_use]
    pub fn decode_delay_us(&self, prefill_us: u64) -> u64 {
        prefill_us.saturating_mul(self.running().into())
    }
}
