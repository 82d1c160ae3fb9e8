//! How far one tenant is ahead of another, by the manual's rule and the engine time that their requests really used.

use std::collections::BTreeMap;

use cairn_routing::Micros;

use crate::world::Call;

/// Routers forget a larger lead.
const LEAD_MAX_S: f64 = 60.0;

/// The tenants of one class in one router. All times are divided by the tenant's weight.
#[derive(Default)]
pub struct Accounts {
    tenants: BTreeMap<u64, Account>,
    /// The least engine time that a waiting tenant has used. An idle tenant earns no credit, and restarts at this level.
    level_s: f64,
}

#[derive(Clone, Copy, Default)]
struct Account {
    waiting: u32,
    /// Engine time of the tenant's ended requests, and of its running requests.
    ended_s: f64,
    running_s: f64,
    /// Engine time of the requests that were running after the tenant's last dispatch.
    last_turn_s: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Arrives,
    Leaves,
    Ends,
}

impl Accounts {
    /// The accounts at a time of a run that has ended.
    pub fn at<'a>(time: Micros, calls: impl Iterator<Item = &'a Call>) -> Self {
        let steps_of = |call: &'a Call| {
            let ended = call.ended.unwrap_or(time);
            [
                (call.arrived, Step::Arrives),
                (call.waited_until(), Step::Leaves),
                (ended, Step::Ends),
            ]
            .map(|(at, step)| (at, step, call))
        };
        let all = calls.filter(|call| !call.is_copy).flat_map(steps_of);
        let mut steps: Vec<_> = all.filter(|(at, ..)| *at < time).collect();
        steps.sort_by_key(|(at, step, _)| (*at, *step));
        let mut accounts = Self::default();
        steps.into_iter().for_each(|(_, step, call)| accounts.apply(step, call));
        accounts
    }

    /// How much more a `tenant` has used than its `rival`. A running request may have been charged in full, or not at all.
    pub fn lead_s(&self, tenant: u64, rival: u64) -> f64 {
        let [own, theirs] = [tenant, rival].map(|tenant| self.of(tenant));
        // A router's estimates drift away from these accounts. The router may have seen both tenants as even at the last dispatch.
        let lead_s = own.ended_s + own.running_s - theirs.ended_s;
        lead_s.max(own.last_turn_s).min(LEAD_MAX_S)
    }

    fn of(&self, tenant: u64) -> Account {
        let mut account = self.tenants.get(&tenant).copied().unwrap_or_default();
        if account.waiting == 0 {
            account.ended_s = account.ended_s.max(self.level_s);
        }
        account
    }

    fn apply(&mut self, step: Step, call: &Call) {
        let claim = &call.request.claim;
        let used_s = call.engine_s / f64::from(claim.weight);
        let mut account = self.of(claim.tenant);
        match step {
            Step::Arrives => account.waiting += 1,
            Step::Leaves => {
                let waiting = self.tenants.values().filter(|other| other.waiting > 0);
                let least_s = waiting.map(|other| other.ended_s).fold(account.ended_s, f64::min);
                self.level_s = self.level_s.max(least_s);
                (account.waiting, account.running_s) = (account.waiting - 1, account.running_s + used_s);
                account.last_turn_s = account.running_s;
            }
            Step::Ends => (account.ended_s, account.running_s) = (account.ended_s + used_s, account.running_s - used_s),
        }
        self.tenants.insert(claim.tenant, account);
    }
}
