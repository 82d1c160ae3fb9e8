//! Decision records, which hold all inputs needed to repeat a decision.

use std::num::NonZeroU64;

use cairn_index::WorkerId;
use serde::{Deserialize, Serialize};

use crate::choice::cost::sum;
use crate::choice::policy::{Candidate, PolicyConfig, PolicyError, Reason};
use crate::choice::selection::{ChoiceError, PairRule, Rules, choose};
use crate::{IneligibleReason, KeySource, Micros, Plan, Reuse, Terms, Times};

/// The outcome of a decision, without the candidates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Choice {
    /// The workers that serve the request.
    pub plan: Plan,
    /// The second best worker for the whole request, or for the prefill if the request is disaggregated.
    pub runner_up: Option<WorkerId>,
    /// Why the worker was chosen.
    pub reason: Reason,
    /// Cached tokens that the worker that computes the prompt will reuse, by the committed view.
    pub predicted: Reuse,
    /// The part of `predicted.shared` that the index doesn't list, and that is inferred from earlier turns.
    pub inferred_tokens: u32,
    /// Leading tokens that a request in flight on the same worker is computing.
    pub speculative_tokens: u32,
    /// Cost on the worker that computes the prompt, including the transfer if the request is disaggregated.
    pub terms: Terms,
    /// The SLOs that the choice puts at risk.
    pub risk: crate::Risk,
    /// Number of this decision, counted per router.
    pub ordinal: u64,
    /// Random number of this decision.
    pub draw: u64,
}

impl Choice {
    /// The predicted tokens without the inferred ones. Only these say anything about the index, or about the worker's own caches.
    #[must_use]
    pub fn listed_tokens(&self) -> u32 {
        self.predicted.tokens().saturating_sub(self.inferred_tokens)
    }

    /// The worker that computes the prompt.
    #[must_use]
    pub fn prefill_worker(&self) -> WorkerId {
        self.plan.workers().0
    }

    /// The worker that generates the response.
    #[must_use]
    pub fn answering_worker(&self) -> WorkerId {
        self.plan.workers().1.unwrap_or(self.prefill_worker())
    }
}

/// A pair of workers that a split can't use because KV transfers fail too often.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AvoidedPair {
    /// The prefill worker.
    pub prefill: WorkerId,
    /// The decode worker.
    pub decode: WorkerId,
}

/// A pair of workers whose KV transfer is expected to take longer than the decode worker's speeds say.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlowPair {
    /// The prefill worker.
    pub prefill: WorkerId,
    /// The decode worker.
    pub decode: WorkerId,
    /// The additional time.
    pub extra_us: u64,
}

/// A decision with all inputs. A record contains no text, token ids, keys or salts.
///
/// JSON names that differ from the field names are those that `cairn explain` and scripts read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecisionRecord {
    /// Version of the record's format, see [`RECORD_VERSION`].
    pub version: u32,
    /// Time of the decision on the router's monotonic clock.
    pub at_us: Micros,
    /// Name of the request's pool.
    pub pool: String,
    /// The policy with its options.
    pub policy: PolicyConfig,
    /// Number of this decision, counted per router.
    pub ordinal: u64,
    /// Random number of this decision.
    pub draw: u64,
    /// Seeded hash of the request's affinity key; 0 without a key.
    pub identity: u64,
    /// Length of the prompt in tokens.
    pub prompt_tokens: u32,
    /// The source of the request's block keys.
    pub key_source: KeySource,
    /// The request's priority.
    pub priority: i32,
    /// Whether the request could be split into prefill and decode.
    pub may_split: bool,
    /// The seconds of decode stalls that count as one second of TTFT, if `kv` could split the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalls_per_ttft: Option<NonZeroU64>,
    /// The pairs that the decision has compared, and couldn't use for a split.
    pub avoided: Vec<AvoidedPair>,
    /// The slow pairs that the decision has compared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow: Vec<SlowPair>,
    /// The rated workers, sorted by id: all of the pool, or the shortlist of a large one.
    pub candidates: Vec<Candidate>,
    /// The chosen worker; the prefill worker if the request is disaggregated.
    pub chosen: WorkerId,
    /// The decode worker if the request is disaggregated.
    pub decode: Option<WorkerId>,
    /// The second best worker.
    pub runner_up: Option<WorkerId>,
    /// Why the worker was chosen.
    pub reason: Reason,
}

/// The version that this release writes and verifies. It rises once in each release that changes a field or a rule.
pub const RECORD_VERSION: u32 = 19;

/// The avoided and the slow pairs that a selection has looked up. A pool may have a million pairs, but a selection
/// combines only a few prefill workers with the decode workers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComparedPairs {
    pub(crate) avoided: Vec<AvoidedPair>,
    pub(crate) slow: Vec<SlowPair>,
}

impl ComparedPairs {
    pub(crate) fn note(&mut self, prefill: WorkerId, decode: WorkerId, extra_us: Option<u64>) {
        match extra_us {
            None => self.avoided.push(AvoidedPair { prefill, decode }),
            Some(0) => {}
            Some(extra_us) => self.slow.push(SlowPair {
                prefill,
                decode,
                extra_us,
            }),
        }
    }
}

impl DecisionRecord {
    /// Fails for a record of another release. Such a record may have other fields, so call this before parsing them.
    pub fn check_version(version: u64) -> Result<(), VerifyError> {
        if version != u64::from(RECORD_VERSION) {
            return Err(VerifyError::Version(version));
        }
        Ok(())
    }

    fn rules(&self) -> Rules {
        let pair = self
            .stalls_per_ttft
            .map_or(PairRule::ByPolicy, |weight| PairRule::BothQueues {
                stalls_per_ttft: weight.get(),
            });
        Rules {
            split: self.may_split.then_some(pair),
            turn: None,
        }
    }
}

/// Why a record doesn't reproduce its decision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// Another release wrote the record.
    #[error(
        "the record has version {0}, but this release verifies only version {RECORD_VERSION}; use the release that wrote it. \
         --trace reads all versions"
    )]
    Version(u64),
    /// The policy's options aren't valid.
    #[error("the recorded policy isn't valid")]
    Policy(#[source] PolicyError),
    /// The cost model gives a different result.
    #[error("worker {worker}: the cost differs from the record; the record was edited, or the cost model has changed")]
    Terms {
        /// The worker's id.
        worker: u32,
    },
    /// Candidates aren't sorted by worker.
    #[error("candidates aren't sorted by worker; the record was edited")]
    Unsorted,
    /// No candidate is eligible.
    #[error("no recorded candidate can serve the request")]
    NoWorker(#[source] ChoiceError),
    /// The repeated decision differs.
    #[error("recorded decision: {recorded}; repeated decision: {repeated}")]
    Choice {
        /// The recorded decision.
        recorded: String,
        /// The decision that this release makes from the recorded inputs.
        repeated: String,
    },
}

impl DecisionRecord {
    fn extra_us(&self, prefill: WorkerId, decode: WorkerId) -> u64 {
        let mut slow = self.slow.iter();
        (slow.find(|pair| (pair.prefill, pair.decode) == (prefill, decode))).map_or(0, |pair| pair.extra_us)
    }

    /// The times that were predicted on the chosen workers; `None` if the record lacks a chosen worker.
    #[must_use]
    pub fn predicted(&self) -> Option<Times> {
        let find = |worker| self.candidates.iter().find(|c| c.worker == worker);
        let first = find(self.chosen)?;
        let last = find(self.decode.unwrap_or(self.chosen))?;
        let transfer_us = self.decode.map_or(0, |decode| {
            sum([
                last.inputs.transfer_us(),
                last.inputs.decode_us(),
                self.extra_us(self.chosen, decode),
            ])
        });
        let first_token = first.terms.ttft().plus(Micros(transfer_us));
        let token_us = u64::from(last.terms.token_us);
        Some(Times {
            first_token: Some(first_token),
            output_token: Some(Micros(token_us)),
            whole: first_token.plus(Micros(
                token_us * u64::from(last.inputs.expected_output.saturating_sub(1)),
            )),
            output_tokens: Some(last.inputs.expected_output),
        })
    }

    /// Repeats the decision from the recorded inputs, and compares costs, workers, runner-up and reason.
    pub fn verify(&self) -> Result<(), VerifyError> {
        Self::check_version(self.version.into())?;
        if !self.candidates.is_sorted_by(|a, b| a.worker < b.worker) {
            return Err(VerifyError::Unsorted);
        }
        if let Some(candidate) = self.candidates.iter().find(|c| c.inputs.terms() != c.terms) {
            return Err(VerifyError::Terms {
                worker: candidate.worker.0,
            });
        }
        let policy = self.policy.build().map_err(VerifyError::Policy)?;
        let selection = choose(
            policy,
            &self.candidates,
            self.rules(),
            self.draw,
            self.identity,
            |prefill, &Candidate { worker: decode, .. }| {
                (!self.avoided.contains(&AvoidedPair { prefill, decode })).then(|| self.extra_us(prefill, decode))
            },
        )
        .map_err(VerifyError::NoWorker)?;
        let (chosen, decode) = selection.plan.workers();
        let describe = |WorkerId(chosen), others: [Option<WorkerId>; 2], reason: Reason| {
            let [decode, runner_up] = others.map(|worker| worker.map(|id| id.0));
            let reason = reason.as_str();
            format!("worker {chosen} (decode worker {decode:?}, runner-up {runner_up:?}, reason {reason})")
        };
        let repeated = describe(chosen, [decode, selection.runner_up], selection.reason);
        let recorded = describe(self.chosen, [self.decode, self.runner_up], self.reason);
        if repeated != recorded {
            return Err(VerifyError::Choice { recorded, repeated });
        }
        Ok(())
    }
}

/// One candidate in a readable form, with times in milliseconds. Operators' pages have texts for the worker and the reason.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CandidateTerms<W = u32, R = IneligibleReason> {
    /// The worker's id, or its name.
    pub worker: W,
    /// Whether the worker could have been chosen.
    pub eligible: bool,
    /// Why the worker couldn't be chosen, or only as a last resort.
    #[serde(rename = "why_not")]
    pub ineligible_reason: Option<R>,
    /// Leading tokens cached in GPU memory.
    pub gpu_tokens: u32,
    /// Tokens after `gpu_tokens`, cached in CPU memory.
    pub cpu_tokens: u32,
    /// Tokens after all others, cached in shared storage.
    pub shared_tokens: u32,
    /// The part of `shared_tokens` that is inferred from earlier turns.
    pub inferred_tokens: u32,
    /// Tokens after `cpu_tokens`, cached by a peer that the worker can fetch from.
    pub peer_tokens: u32,
    /// Leading tokens that a request in flight on this worker is computing.
    pub speculative_tokens: u32,
    /// Prompt tokens that the worker would compute.
    pub new_tokens: u32,
    /// Requests in flight on the worker.
    pub in_flight: u32,
    /// Time until the prefill starts.
    pub queue_ms: f64,
    /// Time to fetch cached tokens from other tiers.
    pub fetch_ms: f64,
    /// Time to compute the new tokens.
    pub prefill_ms: f64,
    /// Time to transfer the KV to the decode worker.
    pub transfer_ms: f64,
    /// Delay that this prefill adds for later requests.
    #[serde(rename = "others_ms")]
    pub load_penalty_ms: f64,
    /// Discount that sends a request with a hot prefix to an idle worker.
    #[serde(rename = "paid_ms")]
    pub replication_credit_ms: f64,
    /// Time by which the response takes longer because the worker is slow.
    pub slowdown_ms: f64,
    /// Cost of slower steps, for this response and the others in the batch.
    pub batch_ms: f64,
    /// Cost of the KV memory that the request takes until the response ends.
    pub memory_ms: f64,
    /// Cost of the SLO misses that the request is expected to cause.
    pub risk_ms: f64,
    /// The expected number of other responses that would miss their SLOs.
    pub others_at_risk: f64,
    /// The chance that the request would miss an SLO of its own.
    pub own_risk: f64,
    /// The sum of these times, less the replication credit.
    pub cost_ms: f64,
    /// Estimated TPOT.
    pub tpot_ms: f64,
}

impl From<&Candidate> for CandidateTerms {
    fn from(c: &Candidate) -> Self {
        let ms = |us: u64| Micros(us).ms();
        let [others_at_risk, own_risk] = c.inputs.risk.misses(c.terms.ttft());
        Self {
            worker: c.worker.0,
            eligible: c.ineligible_reason.is_none() || c.prefill_leg || c.decode_leg,
            ineligible_reason: c.ineligible_reason,
            gpu_tokens: c.inputs.gpu_tokens,
            cpu_tokens: c.inputs.cpu_tokens,
            shared_tokens: c.inputs.shared_tokens,
            inferred_tokens: c.inputs.inferred_tokens,
            peer_tokens: c.inputs.peer_tokens,
            speculative_tokens: c.inputs.speculative_tokens,
            new_tokens: c.terms.new_tokens,
            in_flight: c.inputs.in_flight,
            queue_ms: ms(c.terms.queue_us),
            fetch_ms: ms(c.terms.fetch_us),
            prefill_ms: ms(c.terms.prefill_us),
            transfer_ms: ms(c.terms.transfer_us),
            load_penalty_ms: ms(c.terms.load_penalty_us),
            replication_credit_ms: ms(c.terms.replication_credit_us),
            slowdown_ms: ms(c.terms.slowdown_us),
            batch_ms: ms(c.terms.batch_us),
            memory_ms: ms(c.terms.memory_us),
            risk_ms: ms(c.terms.risk_us),
            others_at_risk,
            own_risk,
            cost_ms: c.terms.cost().ms(),
            tpot_ms: ms(c.terms.token_us.into()),
        }
    }
}
