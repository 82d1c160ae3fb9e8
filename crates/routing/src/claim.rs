//! Who sends a request, and what it may wait for.

use crate::Micros;

/// Who sends a request, and what it may wait for. Times count from its arrival.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The tenant, as any number.
    pub tenant: u64,
    /// Whose part of the queue's limits it takes. Several tenants can have one owner.
    pub owner: u64,
    /// The tenant's weight, from 1.
    pub weight: u32,
    /// Higher classes go first.
    pub class: i32,
    /// Its TTFT SLO. Requests that can still meet it go first.
    pub ttft_slo: Option<Micros>,
    /// Its TPOT SLO: the mean time that its response should take for each later token.
    pub tpot_slo: Option<Micros>,
    /// Whether it is rejected instead of waiting beyond its SLO.
    pub is_sheddable: bool,
    /// Whether its keys are incomplete only this time, so that it may belong to a conversation without showing that.
    pub is_unrecognised: bool,
    /// Whether an earlier attempt was dispatched. The request then goes at once, and its tenant is charged again.
    pub is_retry: bool,
    /// Time within which it needs its first token, or is rejected.
    pub deadline: Option<Micros>,
    /// Time after which it is no longer held for the working set.
    pub max_wait: Micros,
    /// Time for which it has waited before this offer.
    pub waited: Micros,
    /// Memory that it holds while it waits.
    pub bytes: u64,
}

impl Default for Claim {
    fn default() -> Self {
        Self {
            tenant: 0,
            owner: 0,
            weight: 1,
            class: 0,
            ttft_slo: None,
            tpot_slo: None,
            is_sheddable: false,
            is_unrecognised: false,
            is_retry: false,
            deadline: None,
            max_wait: Micros(u64::MAX),
            waited: Micros(0),
            bytes: 0,
        }
    }
}
