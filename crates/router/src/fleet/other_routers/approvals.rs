//! Which callers the other router has served or rejected lately. Cairn routes only the requests of approved callers (ADR 39).

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::caller::Caller;
use super::generations::Generations;

/// A caller needs no key check for this time after sending a request that the other router served.
pub(super) const FRESH_FOR: Duration = Duration::from_secs(5);
/// From this age on, a request renews the caller's approval in the background.
const RENEWED_AFTER: Duration = Duration::from_secs(2);
/// Longest wait for a key check. Rejections are quick, while a success waits for an engine.
const CHECK_WAIT: Duration = Duration::from_secs(2);
/// An approval outlasts checks without a result for this time. The time stands still while the other router serves nobody.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
/// Denials fill a leaky bucket of time. While it holds more than `DENIALS_FREE`, all requests of the caller stay with the
/// other router, so that quotas count them. A router that sheds a few requests keeps nobody.
const DENIAL_COST: Duration = Duration::from_secs(10);
const DENIALS_FREE: Duration = Duration::from_secs(30);
/// Denials within this time count once, so that a busy caller gets no harder treatment.
const DENIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time for which a caller stays with the other router after its last denial.
const HELD_FOR_MAX: Duration = Duration::from_secs(600);

/// The callers of one other router, in about 20 MiB at most.
#[derive(Default)]
pub(crate) struct Approvals(Mutex<Table>);

#[derive(Default)]
struct Table {
    records: Generations<Caller, Record>,
    /// The latest `served` of all callers.
    served: Option<Instant>,
}

#[derive(Default)]
struct Record {
    /// When the latest request was sent that the other router served.
    served: Option<Instant>,
    /// When the latest rejection arrived.
    rejected: Option<Instant>,
    /// The latest denial that counted, and when the bucket of denials is empty.
    denials: Option<(Instant, Instant)>,
    /// The start of the latest key check, and a token that is cancelled when the check ends.
    check: Option<(Instant, CancellationToken)>,
}

/// The steps that a request has to take before [`Approvals::verdict`] is up to date.
#[derive(Default)]
pub(crate) struct Renewal {
    /// The request starts a key check, which drops this guard when finished.
    pub start: Option<DropGuard>,
    /// The request waits for a key check, at most until this time.
    pub wait: Option<(Instant, CancellationToken)>,
}

/// The other router's latest word on a caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Approved,
    Rejected,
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
        if is_denial && record.denials.is_none_or(|(latest, _)| now >= latest + DENIAL_INTERVAL) {
            let empty_at = record.denials.map_or(now, |(_, empty_at)| empty_at.max(now)) + DENIAL_COST;
            record.denials = Some((now, empty_at.min(now + DENIALS_FREE + HELD_FOR_MAX)));
        }
    }

    /// Call before Cairn routes a request of this caller.
    pub(crate) fn renew(&self, caller: Caller, now: Instant) -> Renewal {
        let (mut table, mut renewal) = (self.0.lock(), Renewal::default());
        let record = table.record(caller);
        if record.is_held(now) || record.was_served_within(RENEWED_AFTER, now) {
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

    /// Whether Cairn may route for a caller, after a key check or while the other router is down. `None` if that router
    /// hasn't said.
    pub(crate) fn verdict(&self, caller: Caller, now: Instant) -> Option<Verdict> {
        let table = self.0.lock();
        let record = table.records.get(caller)?;
        if record.is_held(now) || (record.rejected.is_some() && record.rejected >= record.served) {
            return Some(Verdict::Rejected);
        }
        let is_kept = record.was_served_within(KEPT_FOR, table.served.unwrap_or(now));
        is_kept.then_some(Verdict::Approved)
    }

    /// Whether Cairn may route for a caller without a key check.
    pub(crate) fn is_fresh(&self, caller: Caller, now: Instant) -> bool {
        let table = self.0.lock();
        let record = table.records.get(caller);
        record.is_some_and(|record| !record.is_held(now) && record.was_served_within(FRESH_FOR, now))
    }
}

impl Table {
    fn record(&mut self, caller: Caller) -> &mut Record {
        self.records.get_or_insert_with(caller, Record::default)
    }
}

impl Record {
    fn is_held(&self, now: Instant) -> bool {
        self.denials.is_some_and(|(_, empty_at)| empty_at > now + DENIALS_FREE)
    }

    /// A slow response to an earlier request doesn't undo a rejection.
    fn was_served_within(&self, time: Duration, now: Instant) -> bool {
        self.served > self.rejected && self.served.is_some_and(|sent| now < sent + time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::other_routers::generations::GENERATION_MAX;

    impl Approvals {
        fn is_approved(&self, caller: Caller, now: Instant) -> bool {
            self.verdict(caller, now) == Some(Verdict::Approved)
        }
    }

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
        // The quota is used up in the last third of each minute.
        for second in (0..1_200).filter(|second| second % 60 >= 40) {
            approvals.rejected(known, true, at(second));
        }
        approvals.served(known, at(1_790));
        assert!(approvals.renew(known, at(1_798)).start.is_none() && !approvals.is_approved(known, at(1_798)));
        assert!(approvals.is_approved(known, at(1_800)));
    }

    #[test]
    fn short_or_rare_denials_end_with_the_next_success() {
        let burst = Vec::from_iter((0..300).map(|number| 1 + number / 100));
        let rare = Vec::from_iter((1..300).map(|number| 10 * number));
        for seconds in [vec![1], burst, rare] {
            let (approvals, known, at) = served();
            for second in &seconds {
                approvals.rejected(known, true, at(*second));
            }
            let next = at(seconds[seconds.len() - 1] + 1);
            assert!(!approvals.is_approved(known, next));
            approvals.served(known, next);
            assert!(approvals.is_fresh(known, next));
        }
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
            if number % 10_000 == 0 {
                approvals.renew(known, at(1));
            }
        }
        assert!(approvals.is_approved(known, at(1)) && approvals.verdict(caller(1), at(1)).is_none());
    }
}
