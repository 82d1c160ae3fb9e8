//! Ends the wait of a request whose response would no longer end within its client's timeout.
//!
//! A stream has no such limit, because each event restarts the timeout.

use std::sync::Arc;
use std::time::Duration;

use crate::error::ApiError;
use crate::metrics::exits::Left;
use crate::pipeline::admit::limit::Limit;
use crate::pipeline::admit::response_times::{ResponseKind, ResponseTimes, TimedRequest};
use crate::pipeline::prepare::{Prepared, Preparer};
use crate::pipeline::queue::claim::timeout_of;
use crate::pipeline::track::Exchange;

/// Shortest time between two checks of a request, except before the last check.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Compares waits with the clients' timeouts.
pub(super) struct Timeouts {
    preparer: Arc<Preparer>,
    times: Arc<ResponseTimes>,
}

impl Timeouts {
    pub(super) fn new(preparer: Arc<Preparer>) -> Self {
        Self {
            preparer,
            times: Arc::default(),
        }
    }

    /// Times the response of a request that has got its workers.
    pub(super) fn on_dispatch(&self, request: &Prepared, exchange: &mut Exchange) {
        if let Some((timed, admitted)) = terms_of(request).zip(exchange.admitted.as_mut()) {
            admitted.stopwatch = Some(self.times.start(timed));
        }
    }

    /// The time until a waiting request has to be checked again. Fails if the request has waited for too long.
    pub(super) fn next_check(&self, request: &Prepared) -> Result<Duration, ApiError> {
        let Some(timed) = terms_of(request) else {
            return Ok(Duration::MAX);
        };
        let longest = self.times.longest_wait(&timed);
        let rest = longest.saturating_sub(request.head.received.elapsed());
        if rest.is_zero() {
            let rejections = &self.preparer.shares.rejections;
            return Err(ApiError {
                left: Some(Left::TimedOut),
                ..rejections.reject(&request.head.party, Limit::ClientTimeout)
            });
        }
        // Responses may take longer by then.
        Ok((rest / 2).max(CHECK_INTERVAL_MIN).min(rest))
    }
}

/// The kind of a request's response, and its client's timeout. `None` if the request may wait for the whole timeout.
fn terms_of(request: &Prepared) -> Option<TimedRequest> {
    if request.parsed.streamed || !request.head.party.yields() {
        return None;
    }
    let timeout = timeout_of(&request.head.headers)?;
    let kind = ResponseKind {
        pool: request.routing.pool.variant,
        class: request.parsed.claim.class,
        length: request.routing.max_tokens.and_then(u32::checked_ilog2),
        timeout: timeout.as_millis().checked_ilog2(),
    };
    Some(TimedRequest {
        kind,
        tenant: request.parsed.claim.tenant,
        owner: request.parsed.claim.owner,
        received: request.head.received,
        timeout,
    })
}
