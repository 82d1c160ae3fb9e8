//! Which callers the other router has served or rejected lately. Cairn routes only the requests of approved callers (ADR 39).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::caller::Caller;

/// A caller needs no key check for this time after sending a request that the other router served.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// From this age on, a request renews the caller's approval in the background.
const RENEWED_AFTER: Duration = Duration::from_secs(2);
/// Longest wait for a key check. Rejections are quick, while a success waits for an engine.
const CHECK_WAIT: Duration = Duration::from_secs(2);
/// An approval outlasts checks without a result for this time. The time stands still while the other router serves nobody.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
/// All requests of a caller stay with the other router for this time after a denial, so that quotas count the requests.
const DENIED_FOR: Duration = Duration::from_secs(600);
/// Callers in each of the two generations of the table, in about 8 MiB.
const GENERATION_MAX: usize = 50_000;

/// The callers of one other router.
#[derive(Default)]
pub(crate) struct Approvals(Mutex<Table>);

#[derive(Default)]
struct Table {
    recent: HashMap<Caller, Record>,
    older: HashMap<Caller, Record>,
    /// The latest `served` of all callers.
    served: Option<Instant>,
}

#[derive(Default)]
struct Record {
    /// When the latest request was sent that the other router served.
    served: Option<Instant>,
    /// When the latest rejection arrived.
    rejected: Option<Instant>,
    denied_until: Option<Instant>,
    /// The start of the latest key check, and a token that is cancelled when the check ends.
    check: Option<(Instant, CancellationToken)>,
}

/// The steps that a request has to take before [`Approvals::is_approved`] is up to date.
#[derive(Default)]
pub(crate) struct Renewal {
    /// The request starts a key check, which drops this guard when finished.
    pub start: Option<DropGuard>,
    /// The request waits for a key check, at most until this time.
    pub wait: Option<(Instant, CancellationToken)>,
}

impl Approvals {
    /// The other router has served a request that was sent at this time.
    pub(crate) fn served(&self, caller: Caller, sent: Instant) {
        let mut table = self.0.lock();
        table.served = table.served.max(Some(sent));
        let record = table.record(caller);
        record.served = record.served.max(Some(sent));
    }

    /// The other router has rejected a request. `is_denial`: the status names the caller as the cause.
    pub(crate) fn rejected(&self, caller: Caller, is_denial: bool, now: Instant) {
        let mut table = self.0.lock();
        let record = table.record(caller);
        record.rejected = Some(now);
        record.denied_until = is_denial.then(|| now + DENIED_FOR).or(record.denied_until);
    }

    /// Call before Cairn routes a request of this caller.
    pub(crate) fn renew(&self, caller: Caller, now: Instant) -> Renewal {
        let (mut table, mut renewal) = (self.0.lock(), Renewal::default());
        let record = table.record(caller);
        if record.denied_until > Some(now) || record.was_served_within(RENEWED_AFTER, now) {
            return renewal;
        }
        let is_over = |(began, ended): &(Instant, CancellationToken)| {
            ended.is_cancelled() && (now >= *began + RENEWED_AFTER || record.served >= Some(*began))
        };
        if record.check.as_ref().is_none_or(is_over) {
            let ended = CancellationToken::new();
            (renewal.start, record.check) = (Some(ended.clone().drop_guard()), Some((now, ended)));
        }
        if !record.was_served_within(FRESH_FOR, now) {
            renewal.wait = record.check.clone().map(|(began, ended)| (began + CHECK_WAIT, ended));
        }
        renewal
    }

    /// Whether Cairn may route for a caller, after a key check or while the other router is down.
    pub(crate) fn is_approved(&self, caller: Caller, now: Instant) -> bool {
        let mut table = self.0.lock();
        let latest = table.served.unwrap_or(now);
        let record = table.record(caller);
        record.denied_until <= Some(now) && record.was_served_within(KEPT_FOR, latest)
    }

    /// Whether Cairn may route for a caller without a key check.
    pub(crate) fn is_fresh(&self, caller: Caller, now: Instant) -> bool {
        let mut table = self.0.lock();
        let record = table.record(caller);
        record.denied_until <= Some(now) && record.was_served_within(FRESH_FOR, now)
    }
}

impl Table {
    fn record(&mut self, caller: Caller) -> &mut Record {
        if self.recent.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        let entry = self.recent.entry(caller);
        entry.or_insert_with(|| self.older.remove(&caller).unwrap_or_default())
    }
}

impl Record {
    /// A slow response to an earlier request doesn't undo a rejection.
    fn was_served_within(&self, time: Duration, now: Instant) -> bool {
        self.served > self.rejected && self.served.is_some_and(|sent| now < sent + time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(number: usize) -> Caller {
        Caller::of(
            &http::Uri::default(),
            Some(&number.to_string()),
            &http::HeaderMap::new(),
        )
    }

    /// Caller 0 was served at second 0.
    fn served() -> (Approvals, Caller, impl Fn(u64) -> Instant) {
        let (approvals, start) = (Approvals::default(), Instant::now());
        approvals.served(caller(0), start);
        (approvals, caller(0), move |s| start + Duration::from_secs(s))
    }

    #[test]
    fn busy_caller_has_one_check_and_never_waits() {
        let (approvals, known, at) = served();
        let renewals = [1, 3, 4, 6].map(|s| approvals.renew(known, at(s)));
        let steps = renewals.each_ref().map(|it| (it.start.is_some(), it.wait.is_some()));
        assert_eq!(steps, [(false, false), (true, false), (false, false), (false, true)]);
        assert!(approvals.renew(caller(1), at(1)).wait.is_some() && !approvals.is_approved(caller(1), at(9)));
    }

    #[test]
    fn late_success_does_not_undo_a_rejection() {
        let (approvals, known, at) = served();
        approvals.rejected(known, false, at(2));
        approvals.served(known, at(1));
        assert!(!approvals.is_approved(known, at(3)) && !approvals.is_fresh(known, at(3)));
        approvals.served(known, at(3));
        assert!(approvals.is_fresh(known, at(4)) && !approvals.is_fresh(known, at(8)));
    }

    #[test]
    fn caller_at_a_quota_stays_with_the_other_router() {
        let (approvals, known, at) = served();
        approvals.rejected(known, true, at(1));
        approvals.served(known, at(590));
        assert!(approvals.renew(known, at(599)).start.is_none() && !approvals.is_approved(known, at(599)));
        assert!(approvals.is_approved(known, at(602)));
    }

    #[test]
    fn approval_outlasts_an_outage_but_not_an_hour_of_service() {
        let (approvals, known, at) = served();
        assert!(approvals.is_approved(known, at(90_000)));
        approvals.served(caller(1), at(3_600));
        assert!(!approvals.is_approved(known, at(3_601)));
    }

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn flood_of_keys_is_bounded_and_keeps_active_callers() {
        let (approvals, known, at) = served();
        for number in 1..2 * GENERATION_MAX + 9 {
            approvals.rejected(caller(number), true, at(1));
            assert!(number % 10_000 > 0 || approvals.is_approved(known, at(1)));
        }
        let table = approvals.0.lock();
        assert!(table.recent.len() + table.older.len() <= 2 * GENERATION_MAX);
    }
}
