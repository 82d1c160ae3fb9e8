//! A request's tenant, priority class, SLOs and wait limits.

use crate::Micros;

/// Wait after which a request is overdue. A request that is late for the TTFT SLO is overdue too.
pub(crate) const PATIENCE: Micros = Micros::from_ms(30_000);
/// Overdue requests get a tenth of the engines' time.
pub(crate) const OVERDUE_PARTS: u64 = 10;

/// A request's tenant, priority class, SLOs and wait limits. Times count from the request's arrival.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// An arbitrary number that identifies the tenant.
    pub tenant: u64,
    /// The owner whose share of the queue's limits the request uses. Several tenants can have the same owner.
    pub owner: u64,
    /// The tenant's weight, from 1.
    pub weight: u32,
    /// The priority class. Higher classes are dispatched first.
    pub class: i32,
    /// The order among the requests of one tenant and class, from the engines' own `priority`. Higher numbers go first.
    pub urgency: i64,
    /// The TTFT SLO. Requests that can still meet this SLO are dispatched first.
    pub ttft_slo: Option<Micros>,
    /// The TPOT SLO: the mean time per output token after the first.
    pub tpot_slo: Option<Micros>,
    /// Whether the request is rejected instead of waiting beyond the TTFT SLO.
    pub is_sheddable: bool,
    /// Whether the block keys are incomplete for this request only, so that a running conversation may go unrecognised.
    pub is_unrecognised: bool,
    /// Whether an earlier attempt was dispatched. The request then skips the queue, and the tenant is charged again.
    pub is_retry: bool,
    /// The longest TTFT. A request that would take longer is rejected.
    pub deadline: Option<Micros>,
    /// The longest time for which the working set may hold the request back.
    pub max_wait: Micros,
    /// Whether the request passes those that are still held after its `max_wait`. It never does in a pool with several tenants or classes.
    pub may_pass_held: bool,
    /// Time that the request waited before reaching the queue.
    pub waited: Micros,
    /// Router memory that the waiting request occupies, in bytes.
    pub bytes: u64,
}

impl Claim {
    /// The default wait after which a held request without a stream needs a keep-alive.
    pub const SILENT_WAIT: Micros = Micros::from_ms(45_000);

    /// The claim of a request without a stream, which gets a keep-alive if it is still held after `silent_wait`. `timeout` is the
    /// time after which the request fails for a reason outside the claim.
    ///
    /// After the keep-alive, an error can only break the connection. So the hold ends after three quarters of the first limit
    /// that would fail the request. The rest is for the wait for an engine with room, and for the response.
    #[must_use]
    pub fn kept_alive(self, silent_wait: Micros, timeout: Option<Micros>) -> Self {
        let shed_after = if self.is_sheddable { self.ttft_slo } else { None };
        let limits = [timeout, self.deadline, shed_after].into_iter().flatten();
        let longest = limits
            .map(|limit| Micros(limit.0 / 4 * 3))
            .fold(self.max_wait, Micros::min);
        Self {
            max_wait: longest.max(silent_wait),
            ..self
        }
    }

    /// The claim of a request that would fail, or lose its error, if it stayed in the queue for much longer than `longest`.
    #[must_use]
    pub fn held_at_most(self, longest: Micros) -> Self {
        Self {
            max_wait: self.max_wait.min(longest),
            may_pass_held: true,
            ..self
        }
    }
}

impl Default for Claim {
    fn default() -> Self {
        Self {
            tenant: 0,
            owner: 0,
            weight: 1,
            class: 0,
            urgency: 0,
            ttft_slo: None,
            tpot_slo: None,
            is_sheddable: false,
            is_unrecognised: false,
            is_retry: false,
            deadline: None,
            max_wait: Micros(u64::MAX),
            may_pass_held: false,
            waited: Micros(0),
            bytes: 0,
        }
    }
}
