//! The queue's record of a waiting request.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;

use super::allowance::spare_time;
use super::hint::QueueingHint;
use super::line::{FlowKey, LaneId};
use crate::load::concurrency::LOOKAHEAD;
use crate::units::Sequences;
use crate::{Claim, DEFAULT_SPEEDS, Decision, Micros, QueueId, Speeds};

/// Each second of prefill ranks like arriving about 10 s later. The sum approaches [`OVERTAKEN_MAX`] for the longest
/// prompts, so no request is overtaken for longer by requests of the same tenant and class.
const WORK_WEIGHT: f64 = 10.0;
const OVERTAKEN_MAX: Micros = Micros::from_ms(90_000);
/// Cap on the fixed prefill time that counts towards a request's rank and length. A router learns a larger fixed time
/// if requests wait for other requests' steps. Without the cap, every prompt would then count as long, and each new
/// estimate would reorder the queue.
const START_MAX_US: u64 = 100_000;
/// Limits estimates to far more than any request takes, so that no sum can overflow.
pub(super) const TIME_MAX_US: u64 = 1 << 40;

fn excess_start_us(speeds: &Speeds) -> u64 {
    u64::from(speeds.prefill_start_us).saturating_sub(START_MAX_US)
}

/// Whether a request needs admission to the working set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Hold {
    None,
    /// The request begins a conversation, and may be held.
    Possible,
    /// The request's maximum wait is over, so no admission is needed. The request still can't overtake a held request.
    Ended,
}

/// The requirements that all requests of a lane share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Needs {
    pub(super) adapter: String,
    pub(super) other_pools: Vec<String>,
    /// Sorted.
    pub(super) excluded: Vec<WorkerId>,
    /// The least `max_model_len`; 0 if every worker has enough.
    pub(super) length: u32,
    pub(super) may_split: bool,
    /// The draining worker that may still serve the requests.
    pub(super) keeper: Option<WorkerId>,
    pub(super) hold: Hold,
    /// Whether the requests wait for lent workers. They must not hold up others of their class.
    pub(super) borrows: bool,
}

/// The resources that a request needs on the best worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    /// The prefill as tokens, work and time.
    pub(crate) new_tokens: u32,
    pub(crate) work: u64,
    pub(crate) prefill_us: u64,
    /// Free KV memory needed to start. Guessed tokens count up to half of the worker's memory.
    pub(crate) start_tokens: u32,
    /// KV memory and engine time until the response ends.
    pub(crate) memory_tokens: u32,
    pub(crate) engine_us: u64,
    /// The sequences, which each take a slot, and the tokens that a step reads for all of them.
    pub(crate) sequences: Sequences,
    pub(super) context_tokens: u32,
    /// The length of the prompt, if the request is confined to lent workers; else 0.
    pub(super) borrowing_tokens: u32,
    /// The prefill time that `work` doesn't explain, such as a prefix fetch.
    pub(super) other_us: u64,
    /// The part of the prefill time that is due to [guessed tokens](crate::RequestFacts::guessed_tokens).
    pub(super) guessed: Micros,
    /// Whether the prefill takes longer than the [`LOOKAHEAD`].
    pub(crate) is_long: bool,
    /// Whether `start_tokens` exceeds an eighth of the worker's KV memory.
    pub(super) is_large: bool,
    /// Whether the prompt is long or large.
    pub(crate) is_bulky: bool,
    /// Whether the worker is full, and another one is idle.
    pub(super) has_idle_alternative: bool,
    /// Whether the prefill would stall the responses of a whole DP group.
    pub(crate) stalls_group: bool,
    /// The longest stall after the first token that the response can make up for; `None` if stalls don't matter.
    pub(crate) bearable_stall: Option<Micros>,
}

impl Footprint {
    /// `takes_prefix` means that no running request holds the cached prefix, which then needs free memory too.
    pub(super) fn of(choice: &Decision, takes_prefix: bool) -> Self {
        let terms = &choice.terms;
        let output = choice.rated.output_tokens;
        let sequences = choice.rated.sequences;
        let all_output = output.saturating_mul(sequences.get());
        let prefill_us = terms.prefill_us.saturating_add(terms.fetch_us).min(TIME_MAX_US);
        let inputs = choice.candidate(choice.answering_worker()).map(|c| &c.inputs);
        let decode_us = inputs.map_or(0, |i| i.speeds.response_us(i.prompt_tokens, output, i.in_flight + 1));
        let computing = choice.candidate(choice.prefill_worker());
        let speeds = computing.map_or(&DEFAULT_SPEEDS, |c| &c.inputs.speeds);
        let start_tokens = match inputs {
            Some(inputs) if takes_prefix => inputs.prompt_tokens,
            Some(_) | None => terms.new_tokens,
        };
        // A guess holds a request only on a worker whose memory is at least half full.
        let guessed_tokens = choice.rated.guessed_tokens.min(start_tokens);
        let half = inputs.map_or(0, |i| u32::try_from(i.capacity_tokens / 2).unwrap_or(u32::MAX));
        let start_tokens = start_tokens - guessed_tokens + guessed_tokens.min(half);
        let size = Self {
            new_tokens: terms.new_tokens,
            work: terms.new_work,
            prefill_us,
            start_tokens,
            memory_tokens: inputs.map_or(0, |i| i.prompt_tokens.saturating_add(all_output)),
            sequences,
            borrowing_tokens: choice.rated.borrowing_tokens,
            context_tokens: choice.rated.read_tokens.saturating_add(all_output),
            engine_us: prefill_us + decode_us.min(TIME_MAX_US),
            other_us: prefill_us.saturating_sub(speeds.prefill_us(terms.new_work)),
            guessed: match choice.rated.guessed_tokens {
                0 => Micros(0),
                guessed => {
                    let share = f64::from(guessed.min(terms.new_tokens)) / f64::from(terms.new_tokens.max(1));
                    Micros((terms.prefill_us.min(prefill_us) as f64 * share) as u64)
                }
            },
            bearable_stall: if choice.prefill_worker() == choice.answering_worker() {
                choice.rated.bearable_stall
            } else {
                None
            },
            has_idle_alternative: inputs.is_some_and(|i| i.full_for_us.is_some()) && choice.has_idle_worker(),
            stalls_group: computing.is_some_and(|c| c.inputs.group.is_some()),
            is_large: inputs.is_some_and(|i| (1..8 * u64::from(start_tokens)).contains(&i.capacity_tokens)),
            ..Self::default()
        };
        size.at(speeds)
    }

    /// The prefill time without the guessed tokens.
    fn least_prefill(self) -> Micros {
        Micros(self.prefill_us).since(self.guessed)
    }

    /// The footprint at a worker's current `speeds`. With the speeds of an old decision, a prompt could count as longer
    /// than an equal prompt that arrived later.
    pub(super) fn at(self, speeds: &Speeds) -> Self {
        let prefill_us = speeds.prefill_us(self.work).saturating_add(self.other_us);
        let is_long = prefill_us > LOOKAHEAD.0 + excess_start_us(speeds);
        Self {
            is_long,
            is_bulky: is_long || self.is_large,
            ..self
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) id: QueueId,
    pub(crate) claim: Claim,
    pub(crate) arrived: Micros,
    /// Among equally urgent requests of the flow, the lowest rank is dispatched first.
    pub(super) rank: Micros,
    /// Time from which the request can't meet the TTFT SLO.
    pub(super) late_from: Micros,
    pub(crate) size: Footprint,
    /// Whether the prompt has images or other media.
    pub(super) has_media: bool,
    /// The longest wait for slack in the request's own class. The value never grows, so a new estimate can't restart
    /// the wait.
    pub(super) spare_time: Micros,
    pub(crate) hold: Hold,
    pub(super) hint: QueueingHint,
    /// The mark and the worker of the previous turn.
    pub(crate) previous: Option<(BlockKey, WorkerId)>,
    /// Earliest time of the request's next decision.
    pub(super) next_turn: Micros,

    pub(super) flow: FlowKey,
    pub(super) lane: LaneId,
}

impl Entry {
    pub(super) fn new(now: Micros, id: QueueId, flow: FlowKey, choice: &Decision, claim: Claim) -> Self {
        let size = Footprint::of(choice, false);
        let arrived = now.since(claim.waited);
        let begins = choice.begins && !claim.is_unrecognised;
        let previous = choice.rated.conversation;
        let previous = previous.filter(|previous| !begins && !previous.is_continued && previous.ended.is_some());
        // In crowded caches, a later turn would lose its prefix while being overtaken.
        let is_overtaken = previous.is_none() || !choice.is_crowded;
        let computing = choice.candidate(choice.prefill_worker());
        let own_us = size
            .prefill_us
            .saturating_sub(computing.map_or(0, |c| excess_start_us(&c.inputs.speeds)));
        let weighted = WORK_WEIGHT * own_us as f64;
        let most = OVERTAKEN_MAX.0 as f64;
        let delay = Micros(if is_overtaken {
            (most * weighted / (most + weighted)) as u64
        } else {
            0
        });
        let needed = size.least_prefill().plus(LOOKAHEAD);
        Self {
            id,
            claim,
            arrived,
            rank: arrived.plus(delay),
            late_from: arrived.plus(claim.ttft_slo.map_or(Micros::NEVER, |target| target.since(needed))),
            size,
            has_media: false,
            spare_time: spare_time(&claim, size),
            hold: if begins { Hold::Possible } else { Hold::None },
            hint: QueueingHint::any(choice.prefill_worker()),
            previous: previous.map(|previous| (previous.mark, previous.worker)),
            next_turn: now,

            flow,
            lane: LaneId::default(),
        }
    }

    /// The time by which the prefill counts against the deadlines of later requests. Media can be a hundred times smaller than
    /// guessed. Estimates of text count in full, because the speeds were learned from such estimates.
    pub(super) fn delay_us(&self) -> u64 {
        match self.has_media {
            true => self.size.least_prefill().0,
            false => self.size.prefill_us,
        }
    }

    /// Time from which the request can't meet the deadline.
    pub(super) fn expires(&self) -> Micros {
        let spare = self.claim.deadline.map(|time| time.since(self.size.least_prefill()));
        self.arrived.plus(spare.unwrap_or(Micros::NEVER))
    }

    /// When the request's next time limit ends.
    pub(super) fn due(&self) -> Micros {
        let hold = (self.hold == Hold::Possible).then(|| self.arrived.plus(self.claim.max_wait));
        let late = (!self.flow.is_late()).then_some(self.late_from);
        hold.into_iter().chain(late).fold(self.expires(), Micros::min)
    }
}
