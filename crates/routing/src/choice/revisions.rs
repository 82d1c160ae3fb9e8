//! Keeps splits within one revision and one transfer domain of engines.
//!
//! Unlike other avoided pairs, a pair that crosses either is never a last resort. So the rule takes roles away from
//! the candidates, and a record of the decision can be verified without knowing revisions and domains.

use std::num::NonZeroU32;

use cairn_index::WorkerId;

use crate::choice::selection::Selection;
use crate::{Candidate, ChoiceError, IneligibleReason, Plan, WorkerFacts};

impl WorkerFacts {
    /// The [`WorkerFacts::variant`] of workers with the given tokenizer and revision hashes. The revision may be
    /// unknown.
    #[must_use]
    pub fn variant_of(tokenizer: u64, revision: Option<NonZeroU32>) -> u64 {
        u64::from(revision.map_or(0, NonZeroU32::get)) << 32 | tokenizer & u64::from(u32::MAX)
    }

    pub(crate) fn tokenizer(&self) -> u32 {
        self.variant as u32
    }

    pub(crate) fn kv_scope(&self) -> KvScope {
        KvScope {
            revision: (self.variant >> 32) as u32,
            domain: self.transfer_domain,
        }
    }
}

/// What two workers must have in common to exchange KV. Each part is 0 if unknown.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KvScope {
    revision: u32,
    domain: u32,
}

impl KvScope {
    pub(crate) fn admits(self, other: Self) -> bool {
        may_be_equal(self.revision, other.revision) && may_be_equal(self.domain, other.domain)
    }
}

/// Whether two values are equal, or either is 0 for unknown.
pub(crate) fn may_be_equal(one: u32, other: u32) -> bool {
    one == other || one == 0 || other == 0
}

/// Calls `select`, and prevents pairs of workers with different revisions or transfer domains.
pub(crate) fn within_revisions(
    scope: impl Fn(WorkerId) -> KvScope,
    candidates: &mut [Candidate],
    may_split: bool,
    select: impl Fn(&[Candidate]) -> Result<Selection, ChoiceError>,
) -> Result<Selection, ChoiceError> {
    if !may_split {
        return select(candidates);
    }
    let mut decoding = Vec::new();
    for own in candidates.iter().filter(|c| c.decode_leg).map(|c| scope(c.worker)) {
        if !decoding.contains(&own) {
            decoding.push(own);
        }
    }
    // Only the best few prefill workers are combined with decode workers, so drop prefill workers without a partner
    // first.
    let mut lacks_partner = false;
    for prefill in candidates.iter_mut().filter(|c| c.prefill_leg && !decoding.is_empty()) {
        let own = scope(prefill.worker);
        prefill.prefill_leg = decoding.iter().any(|other| own.admits(*other));
        lacks_partner |= !prefill.prefill_leg;
    }
    let selection = select(candidates).map_err(|error| match error {
        ChoiceError::NoneEligible { workers, .. } if lacks_partner => ChoiceError::NoneEligible {
            workers,
            most: IneligibleReason::Role,
        },
        ChoiceError::NoneEligible { .. } | ChoiceError::EmptyPool => error,
    })?;
    match selection.plan {
        // The last resort takes any pair. The chosen prefill worker does have a partner.
        Plan::Split { prefill, decode } if !scope(prefill).admits(scope(decode)) => {
            for candidate in candidates.iter_mut() {
                candidate.prefill_leg &= candidate.worker == prefill;
                candidate.decode_leg &= scope(prefill).admits(scope(candidate.worker));
            }
            select(candidates)
        }
        Plan::Split { .. } | Plan::Whole { .. } => Ok(selection),
    }
}
