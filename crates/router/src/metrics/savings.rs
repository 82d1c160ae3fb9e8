//! Counts the prompt tokens and the prefill time that caches save, by pool and tenant, and the engines' own counters for
//! comparison.

pub(crate) mod computed;
pub(crate) mod engines;
pub(crate) mod heirs;
pub(crate) mod minute;
mod past;
pub(crate) mod peers;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cairn_misses::{Causes, Loss};
use cairn_routing::Speeds;
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::pages::savings as page;
use computed::{Computed, ComputedFamilies};
use engines::EngineCounters;
use past::{Moment, Past, Totals};
use peers::PeerCounters;

/// The places that saved tokens come from.
const TIERS: [&str; 5] = ["gpu", "cpu", "peer", "shared", "unknown"];

/// A counter of seconds.
type Seconds = Counter<f64, AtomicU64>;

/// The names of an account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct AccountLabels {
    pool: String,
    /// Empty if there are no tenants.
    pub tenant: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TierLabels {
    pool: String,
    tier: &'static str,
}

/// The cache savings of one tenant's requests to one pool.
pub(crate) struct Account {
    /// No other account has had this number.
    number: u64,
    /// Whoever keeps a request after its end keeps only these, because a reference to the account counts as a running request.
    pub labels: Arc<AccountLabels>,
    unused: super::deleted::Unused,
    requests: Counter,
    prompt_tokens: Counter,
    saved_tokens: Counter,
    assumed_tokens: Counter,
    saved_seconds: Seconds,
    prefill_seconds: Seconds,
    /// Requests for embeddings, scores or classes, and requests for text.
    pooled: Counter,
    generated: Counter,
    computed: Computed,
    output_tokens: Counter,
    /// The saved tokens by [`TIERS`]: those of this account, and those of the whole pool.
    tier_tokens: [[Counter; 2]; 5],
}

/// The sums of a pool's accounts since the router's start.
#[derive(Clone, Copy, Default)]
pub(crate) struct PoolTotals {
    pub requests: u64,
    pub prompt_tokens: u64,
    pub saved_tokens: u64,
    pub pooled: u64,
    pub generated: u64,
}

/// How a finished request used the cache.
#[derive(Clone, Copy)]
pub(crate) struct CacheUse {
    /// Length of the request's prompts in tokens, by the engine's count if it has reported one.
    pub prompt_tokens: u32,
    /// Cached prompt tokens according to the engine; `None` if not reported.
    pub reported: Option<u64>,
    /// Cached prompt tokens according to the view.
    pub predicted: u32,
    /// The learned speeds of the worker that computed the prompt; `None` if the worker was removed.
    pub speeds: Option<Speeds>,
    /// Why the other tokens were computed; `None` if unknown.
    pub causes: Option<Causes>,
}

impl Account {
    /// The pool's name.
    pub(crate) fn pool(&self) -> &str {
        &self.labels.pool
    }

    /// The tenant's name; empty without a tenant.
    pub(crate) fn tenant(&self) -> &str {
        &self.labels.tenant
    }

    /// Adds a request that an engine completed. Returns the saved tokens.
    pub(crate) fn add(&self, used: CacheUse) -> u32 {
        self.generated.inc_by((used.prompt_tokens > 0).into());
        self.count(used)
    }

    /// Adds a completed pooling request, with the engine's token counts. Routers learn no speeds from such requests.
    pub(crate) fn add_pooled(&self, prompt_tokens: u32, reported: Option<u64>) -> u32 {
        self.pooled.inc();
        self.count(CacheUse {
            prompt_tokens,
            reported,
            predicted: 0,
            speeds: None,
            causes: None,
        })
    }

    /// Adds the places of a request's saved tokens, in the order of [`TIERS`].
    pub(crate) fn add_tiers(&self, tokens: [u64; 5]) {
        for (counters, tokens) in self.tier_tokens.iter().zip(tokens).filter(|(_, tokens)| *tokens > 0) {
            for counter in counters {
                counter.inc_by(tokens);
            }
        }
    }

    /// Adds the output of a request, whether it was completed or not.
    pub(crate) fn add_output(&self, tokens: u64) {
        self.output_tokens.inc_by(tokens);
    }

    fn count(&self, used: CacheUse) -> u32 {
        let prompt = used.prompt_tokens;
        let reported = used.reported.map(|tokens| u32::try_from(tokens).unwrap_or(u32::MAX));
        let cached = reported.unwrap_or(used.predicted).min(prompt);
        self.requests.inc();
        self.prompt_tokens.inc_by(u64::from(prompt));
        self.saved_tokens.inc_by(u64::from(cached));
        if reported.is_none() {
            self.assumed_tokens.inc_by(u64::from(cached));
        }
        let mut spent_seconds = 0.0;
        if let Some(speeds) = used.speeds {
            let seconds = |work: u64| work as f64 * f64::from(speeds.prefill_ns_per_token) / 1e9;
            let computed = speeds.work(prompt - cached, cached);
            let whole = speeds.work(prompt, 0);
            spent_seconds = seconds(computed);
            self.prefill_seconds.inc_by(spent_seconds);
            self.saved_seconds.inc_by(seconds(whole.saturating_sub(computed)));
        }
        // The causes are by the router's count, and the engine may have counted another length.
        let causes = used.causes.unwrap_or_default().with_total(prompt - cached);
        let names = [self.pool(), self.tenant()];
        self.computed.add(names, prompt, &causes, spent_seconds);
        cached
    }

    fn totals(&self) -> Totals {
        Totals {
            requests: self.requests.get(),
            prompt_tokens: self.prompt_tokens.get(),
            saved_tokens: self.saved_tokens.get(),
            assumed_tokens: self.assumed_tokens.get(),
            saved_seconds: self.saved_seconds.get(),
            prefill_seconds: self.prefill_seconds.get(),
            computed: self.computed.totals(),
            output_tokens: self.output_tokens.get(),
            tier_tokens: self.tier_tokens.each_ref().map(|[own, _]| own.get()),
        }
    }

    /// The increase of the counters since `before`.
    fn row(&self, before: &Totals) -> page::Account {
        let counted = self.totals().since(before);
        page::Account {
            pool: self.pool().to_owned(),
            tenant: self.tenant().to_owned(),
            requests: counted.requests,
            prompt_tokens: counted.prompt_tokens,
            saved_tokens: counted.saved_tokens,
            assumed_tokens: counted.assumed_tokens,
            saved_seconds: counted.saved_seconds,
            prefill_seconds: counted.prefill_seconds,
            computed: counted.computed.rows(),
            output_tokens: counted.output_tokens,
            saved_tokens_by_tier: TIERS.into_iter().map(str::to_owned).zip(counted.tier_tokens).collect(),
        }
    }
}

/// An account for each pool and tenant that have had a request. A limit would lose costs, and wouldn't bound the memory,
/// because each account has its series of metrics.
#[derive(Default)]
struct Accounts {
    /// By their numbers.
    in_order: Vec<Arc<Account>>,
    /// The number of accounts that were ever made.
    made: u64,
    by_pool_and_tenant: HashMap<String, HashMap<String, Arc<Account>>>,
}

impl Accounts {
    fn get(&self, pool: &str, tenant: &str) -> Option<Arc<Account>> {
        self.by_pool_and_tenant.get(pool)?.get(tenant).cloned()
    }

    fn add(&mut self, account: &Arc<Account>) {
        self.made += 1;
        self.in_order.push(Arc::clone(account));
        let of_pool = self.by_pool_and_tenant.entry(account.pool().to_owned()).or_default();
        of_pool.insert(account.tenant().to_owned(), Arc::clone(account));
    }
}

/// All accounts, and the counters of the engines.
pub(crate) struct Savings {
    started: Instant,
    past: Mutex<Past>,
    accounts: RwLock<Accounts>,
    tier_tokens: Family<TierLabels, Counter>,
    requests: Family<AccountLabels, Counter>,
    prompt_tokens: Family<AccountLabels, Counter>,
    saved_tokens: Family<AccountLabels, Counter>,
    assumed_tokens: Family<AccountLabels, Counter>,
    saved_seconds: Family<AccountLabels, Seconds>,
    prefill_seconds: Family<AccountLabels, Seconds>,
    computed: ComputedFamilies,
    pub engines: EngineCounters,
    pub peers: PeerCounters,
}

impl Savings {
    /// Registers the metrics.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let started = Instant::now();
        let savings = Self {
            started,
            past: Mutex::new(Past::new(started)),
            accounts: RwLock::default(),
            tier_tokens: Family::default(),
            requests: Family::default(),
            prompt_tokens: Family::default(),
            saved_tokens: Family::default(),
            assumed_tokens: Family::default(),
            saved_seconds: Family::default(),
            prefill_seconds: Family::default(),
            computed: ComputedFamilies::new(registry),
            engines: EngineCounters::new(registry),
            peers: PeerCounters::default(),
        };
        let mut add = |name: &str, help: &str, family: &Family<AccountLabels, Counter>| {
            registry.register(name, help, family.clone());
        };
        add(
            "served_requests",
            "Completed requests by pool and tenant",
            &savings.requests,
        );
        add(
            "served_prompt_tokens",
            "Prompt tokens of completed requests by pool and tenant",
            &savings.prompt_tokens,
        );
        add(
            "saved_tokens",
            "Prompt tokens that engines had cached, by pool and tenant",
            &savings.saved_tokens,
        );
        add(
            "assumed_saved_tokens",
            "Saved tokens of engines that don't report cached tokens, as predicted by the router; part of saved_tokens",
            &savings.assumed_tokens,
        );
        let mut add = |name: &str, help: &str, family: &Family<AccountLabels, Seconds>| {
            registry.register(name, help, family.clone());
        };
        add(
            "saved_prefill_seconds",
            "Prefill time that cached tokens saved, at the learned speeds of the engines",
            &savings.saved_seconds,
        );
        add(
            "spent_prefill_seconds",
            "Prefill time of the tokens that weren't cached, at the learned speeds of the engines",
            &savings.prefill_seconds,
        );
        registry.register(
            "saved_tier_tokens",
            "Prompt tokens that engines had cached, by pool and tier: gpu, cpu, peer, shared, unknown",
            savings.tier_tokens.clone(),
        );
        savings
    }

    /// The account of a tenant's requests to a pool.
    pub(crate) fn account(&self, pool: &str, tenant: &str) -> Arc<Account> {
        if let Some(known) = self.accounts.read().get(pool, tenant) {
            return known;
        }
        // Other requests may still find their accounts while this one waits for a scrape of the metrics.
        let accounts = self.accounts.upgradable_read();
        if let Some(known) = accounts.get(pool, tenant) {
            return known;
        }

        let of_pool = |tier| {
            let pool = pool.to_owned();
            self.tier_tokens.get_or_create(&TierLabels { pool, tier }).clone()
        };
        let labels = AccountLabels {
            pool: pool.to_owned(),
            tenant: tenant.to_owned(),
        };
        let new = Arc::new(Account {
            requests: self.requests.get_or_create(&labels).clone(),
            prompt_tokens: self.prompt_tokens.get_or_create(&labels).clone(),
            saved_tokens: self.saved_tokens.get_or_create(&labels).clone(),
            assumed_tokens: self.assumed_tokens.get_or_create(&labels).clone(),
            saved_seconds: self.saved_seconds.get_or_create(&labels).clone(),
            prefill_seconds: self.prefill_seconds.get_or_create(&labels).clone(),
            computed: Computed::new(&self.computed),
            tier_tokens: TIERS.map(|tier| [Counter::default(), of_pool(tier)]),
            ..Account::without_series(accounts.made, labels.clone())
        });
        RwLockUpgradableReadGuard::upgrade(accounts).add(&new);
        new
    }

    /// A copy of the list, so that a report holds up no request.
    fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.read().in_order.clone()
    }

    /// The changes of prompts that have lately lost much, with their accounts.
    pub(crate) fn large_losses(&self) -> Vec<(Arc<Account>, Loss)> {
        let mut found = Vec::new();
        for account in &self.accounts() {
            let losses = account.computed.large_losses().into_iter();
            found.extend(losses.map(|loss| (Arc::clone(account), loss)));
        }
        found
    }

    /// The totals of each pool that has had a request.
    pub(crate) fn by_pool(&self) -> BTreeMap<String, PoolTotals> {
        let mut pools = BTreeMap::<String, PoolTotals>::new();
        for account in &self.accounts() {
            let totals = pools.entry(account.pool().to_owned()).or_default();
            totals.requests += account.requests.get();
            totals.prompt_tokens += account.prompt_tokens.get();
            totals.saved_tokens += account.saved_tokens.get();
            totals.pooled += account.pooled.get();
            totals.generated += account.generated.get();
        }
        pools
    }

    /// Keeps the counters for later reports, every ten minutes.
    pub(crate) fn remember(&self, now: Instant) {
        if !self.past.lock().is_due(now) {
            return;
        }
        let accounts = self
            .accounts()
            .iter()
            .map(|account| (account.number, account.totals()))
            .collect();
        let engines = self.engines.by_pool();
        self.past.lock().add(Moment {
            at: now,
            accounts,
            engines,
            peers: self.peers.totals(),
        });
    }

    /// Everything since the router's start, or in the last `period` as exactly as the kept snapshots allow.
    pub(crate) fn page(&self, now: Instant, period: Option<Duration>) -> page::Savings {
        let past = self.past.lock();
        let from = period.and_then(|period| past.closest(now, period));
        let zero = Totals::default();
        let before = |account: &Account| {
            from.and_then(|from| from.accounts.get(&account.number))
                .unwrap_or(&zero)
        };
        let accounts = Vec::from_iter(self.accounts().iter().map(|account| account.row(before(account))));
        let engines = self.engines.by_pool();
        let mut pools: Vec<_> = engines.iter().collect();
        pools.sort();
        let engines = pools
            .into_iter()
            .map(|(pool, [queried, cached])| {
                let before = from
                    .and_then(|from| from.engines.get(pool))
                    .copied()
                    .unwrap_or_default();
                page::Engines {
                    pool: pool.clone(),
                    queried_tokens: queried - before[0],
                    cached_tokens: cached - before[1],
                }
            })
            .collect();
        let seconds = now.duration_since(from.map_or(self.started, |from| from.at)).as_secs();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        page::Savings {
            since_unix_s: now.as_secs().saturating_sub(seconds),
            seconds,
            accounts,
            engines,
            peers: self.peers.rows(from.map(|from| &from.peers)),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_misses::Cause;
    use cairn_routing::DEFAULT_SPEEDS;

    use super::*;

    #[test]
    fn saved_time_is_that_of_the_cached_tokens() {
        let savings = Savings::new(&mut Registry::default());
        let account = savings.account("m", "a");
        let speeds = Speeds {
            prefill_ns_per_token: 1_000_000,
            ..DEFAULT_SPEEDS
        };
        let used = CacheUse {
            prompt_tokens: 1_000,
            reported: Some(600),
            predicted: 900,
            speeds: Some(speeds),
            causes: None,
        };
        account.add(used);
        let (saved, spent) = (account.saved_seconds.get(), account.prefill_seconds.get());
        assert!(
            (0.6..0.65).contains(&saved) && (0.4..0.45).contains(&spent),
            "{saved} {spent}"
        );
        account.add(CacheUse {
            reported: None,
            speeds: None,
            ..used
        });
        assert!(Arc::ptr_eq(&account, &savings.account("m", "a")));
        savings.account("m", "b");
        let accounts = savings.page(Instant::now(), None).accounts;
        assert_eq!((accounts[0].saved_tokens, accounts[0].assumed_tokens), (1_500, 900));
        assert_eq!(accounts[1].tenant, "b");
    }

    #[test]
    fn last_hours_are_told_from_the_rest() {
        let savings = Savings::new(&mut Registry::default());
        let used = CacheUse {
            prompt_tokens: 100,
            reported: Some(10),
            predicted: 10,
            speeds: None,
            causes: Some(Causes::only(Cause::Evicted, 90)),
        };
        let start = savings.started;
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        savings.account("m", "a").add(used);
        savings.remember(start + minutes(1));
        savings.remember(start + minutes(60));
        savings.account("m", "a").add(used);
        savings.account("m", "b").add(used);
        let now = start + minutes(120);
        let report = |period| {
            let page = savings.page(now, period);
            (page.seconds, page.accounts[0].requests, page.accounts[1].requests)
        };
        let computed = |period| savings.page(now, period).accounts[0].computed[0].clone();
        assert_eq!(computed(None).tokens, 180);
        assert_eq!(computed(Some(minutes(65))).tokens, 90);
        assert_eq!(computed(None).cause, "evicted");
        assert_eq!(report(None), (7_200, 2, 1));
        assert_eq!(report(Some(minutes(65))), (3_600, 1, 1));
        assert_eq!(report(Some(minutes(1_440))), (7_200, 2, 1));
    }

    #[test]
    fn every_one_of_many_accounts_is_reported() {
        let savings = Savings::new(&mut Registry::default());
        for number in 0..10_100 {
            savings.account("m", &number.to_string()).add_pooled(3, None);
        }
        assert_eq!(savings.by_pool()["m"].prompt_tokens, 30_300);
        assert_eq!(savings.accounts()[10_099].tenant(), "10099");
    }
}
