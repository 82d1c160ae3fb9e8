//! Moves the counts of deleted tenants and models to accounts without series.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::computed::{Computed, ComputedFamilies};
use super::past::Totals;
use super::{Account, AccountLabels, Accounts, Savings, TIERS, TierLabels};
use crate::metrics::deleted::{DELETED, Existing};

/// The lists of [`Accounts`] have this many references to each.
const OWN_REFERENCES: usize = 2;

impl Savings {
    pub(in crate::metrics) fn forget_deleted(&self, existing: Existing<'_>, now: Instant) {
        let mut ended = BTreeMap::<[String; 2], Vec<Arc<Account>>>::new();
        // A report must not see the accounts and their past in different states.
        let mut past = self.past.lock();
        let mut accounts = self.accounts.upgradable_read();
        for account in &accounts.in_order {
            let has_request = Arc::strong_count(account) > OWN_REFERENCES;
            if let Some(heir) = account
                .unused
                .heir([account.pool(), account.tenant()], has_request, existing, now)
            {
                ended
                    .entry(heir.map(str::to_owned))
                    .or_default()
                    .push(Arc::clone(account));
            }
        }

        for ([pool, tenant], ended) in ended {
            let heir = accounts.get(&pool, &tenant).unwrap_or_else(|| {
                let new = Arc::new(Account::without_series(accounts.made, AccountLabels { pool, tenant }));
                accounts.with_upgraded(|accounts| accounts.add(&new));
                new
            });
            let numbers = Vec::from_iter(ended.iter().map(|account| account.number));
            accounts.with_upgraded(|accounts| accounts.remove(&ended));
            past.merge(heir.number, &numbers, sum);
            for account in ended {
                heir.inherit(&account.totals());
                heir.pooled.inc_by(account.pooled.get());
                heir.generated.inc_by(account.generated.get());
                self.remove_series(&account, heir.pool() == DELETED);
            }
        }
    }

    fn remove_series(&self, account: &Account, has_no_pool: bool) {
        for family in [
            &self.requests,
            &self.prompt_tokens,
            &self.saved_tokens,
            &self.assumed_tokens,
        ] {
            family.remove(&account.labels);
        }
        for family in [&self.saved_seconds, &self.prefill_seconds] {
            family.remove(&account.labels);
        }
        account.computed.remove_series([account.pool(), account.tenant()]);
        for tier in TIERS.into_iter().filter(|_| has_no_pool) {
            let pool = account.pool().to_owned();
            self.tier_tokens.remove(&TierLabels { pool, tier });
        }
    }
}

impl Accounts {
    /// `ended` is in the order of the numbers.
    fn remove(&mut self, ended: &[Arc<Account>]) {
        let stays = |account: &Arc<Account>| {
            ended
                .binary_search_by_key(&account.number, |other| other.number)
                .is_err()
        };
        self.in_order.retain(stays);
        self.by_pool_and_tenant.retain(|_, of_pool| {
            of_pool.retain(|_, account| stays(account));
            !of_pool.is_empty()
        });
    }
}

impl Account {
    pub(super) fn without_series(number: u64, labels: AccountLabels) -> Self {
        Self {
            number,
            labels: Arc::new(labels),
            requests: Default::default(),
            prompt_tokens: Default::default(),
            saved_tokens: Default::default(),
            assumed_tokens: Default::default(),
            saved_seconds: Default::default(),
            prefill_seconds: Default::default(),
            pooled: Default::default(),
            generated: Default::default(),
            computed: Computed::new(&ComputedFamilies::default()),
            output_tokens: Default::default(),
            tier_tokens: Default::default(),
            unused: Default::default(),
        }
    }

    fn inherit(&self, other: &Totals) {
        self.requests.inc_by(other.requests);
        self.prompt_tokens.inc_by(other.prompt_tokens);
        self.saved_tokens.inc_by(other.saved_tokens);
        self.assumed_tokens.inc_by(other.assumed_tokens);
        self.saved_seconds.inc_by(other.saved_seconds);
        self.prefill_seconds.inc_by(other.prefill_seconds);
        self.computed.inherit(&other.computed);
        self.output_tokens.inc_by(other.output_tokens);
        self.add_tiers(other.tier_tokens);
    }
}

fn sum(parts: Vec<Totals>) -> Totals {
    let account = Account::without_series(0, AccountLabels::default());
    parts.iter().for_each(|part| account.inherit(part));
    account.totals()
}
