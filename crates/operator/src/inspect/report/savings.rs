//! What caches saved and what engines computed, by pool and tenant, compared with the engines' own counters.

use std::collections::BTreeMap;

use cairn_cli::output;
use cairn_router::pages::savings as page;
use serde::Serialize;

use super::cells::{count, duration, head, or_dash, share};
use super::peers::{self, Peer};

/// The tiers outside of a worker's own GPU, with the heads of their columns.
const TIERS: [(&str, &str); 3] = [("cpu", "CPU TIER"), ("peer", "PEER"), ("shared", "SHARED TIER")];

/// The sum of the routers' pages, or the figures of Prometheus.
#[derive(Debug, Default)]
pub(super) struct Savings {
    pub seconds: u64,
    pub accounts: Vec<Account>,
    pub engines: Vec<Engines>,
    /// Only routers know the peers, and Prometheus doesn't.
    pub peers: Vec<Peer>,
}

pub(super) type Account = page::Account<f64>;
/// Prometheus has no text and no remedy.
pub(super) type Computed = page::Computed<f64>;
pub(super) type Engines = page::Engines<f64>;

/// The saved tokens of one pool by where they were cached.
#[derive(Debug, Serialize)]
pub(super) struct Tiers {
    pool: String,
    prompt_tokens: f64,
    saved_tokens: BTreeMap<String, f64>,
    /// The share of the saved prefill time that the tiers outside of the GPU have, by their tokens.
    tier_seconds: f64,
}

/// Cached tokens of one pool, as counted by routers and by engines.
#[derive(Debug, Serialize)]
pub(super) struct Comparison {
    pool: String,
    by_routers: f64,
    by_engines: f64,
    /// The engines' count minus the routers' count.
    difference: f64,
    /// The part of the difference that tiers don't explain. vLLM's counter leaves their hits out, and SGLang's doesn't.
    unexplained: f64,
}

impl Savings {
    /// Adds the numbers of another router. Each router knows the counters of all engines, and the longest-running router
    /// has seen the most.
    pub(super) fn add(&mut self, other: page::Savings<f64>) {
        let accounts = std::mem::take(&mut self.accounts).into_iter().chain(other.accounts);
        self.accounts = sums(accounts, |account| (account.pool.clone(), account.tenant.clone()));
        peers::add(&mut self.peers, other.peers);
        if other.seconds >= self.seconds {
            self.seconds = other.seconds;
            self.engines = other.engines;
        }
    }

    /// The tiers of each pool that has any. Saved tokens without a tier are `unknown`.
    pub(super) fn tiers(&self, of_pools: &BTreeMap<String, BTreeMap<String, f64>>) -> Vec<Tiers> {
        let pools = sums(self.accounts.iter().cloned(), |account| account.pool.clone());
        let tiers = pools.into_iter().filter_map(|pool| {
            let mut tokens = of_pools.get(&pool.pool).unwrap_or(&pool.saved_tokens_by_tier).clone();
            if tokens.is_empty() {
                return None;
            }
            let uncounted = pool.saved_tokens - tokens.values().sum::<f64>();
            *tokens.entry("unknown".to_owned()).or_default() += uncounted.max(0.0);
            Some(Tiers {
                tier_seconds: pool.saved_seconds * outside_gpu(&tokens) / pool.saved_tokens.max(1.0),
                pool: pool.pool,
                prompt_tokens: pool.prompt_tokens,
                saved_tokens: tokens,
            })
        });
        tiers.collect()
    }

    pub(super) fn compare(&self, tiers: &[Tiers]) -> Vec<Comparison> {
        let compared = self.engines.iter().map(|engines| {
            let accounts = self.accounts.iter().filter(|account| account.pool == engines.pool);
            let by_routers: f64 = accounts.map(|account| account.saved_tokens).sum();
            let tiers = tiers.iter().find(|tiers| tiers.pool == engines.pool);
            let from_tiers = tiers.map_or(0.0, |tiers| outside_gpu(&tiers.saved_tokens));
            let difference = engines.cached_tokens - by_routers;
            Comparison {
                pool: engines.pool.clone(),
                by_routers,
                by_engines: engines.cached_tokens,
                difference,
                unexplained: difference + (-difference).min(from_tiers).max(0.0),
            }
        });
        compared.collect()
    }

    pub(super) fn print_accounts(&self) {
        let mut rows = vec![head(&[
            "POOL",
            "TENANT",
            "REQUESTS",
            "PROMPT TOKENS",
            "SAVED TOKENS",
            "SAVED",
            "SAVED PREFILL",
            "SPENT PREFILL",
            "OUTPUT TOKENS",
        ])];
        let mut total = Account {
            pool: "all".to_owned(),
            ..Account::default()
        };
        for account in &self.accounts {
            rows.push(account_row(account));
            add_account(&mut total, account);
        }
        if self.accounts.len() > 1 {
            rows.push(account_row(&total));
        }
        output::table(&rows);
        if self.accounts.is_empty() {
            output::line("No request has been served yet.");
        }
        if total.assumed_tokens >= 1.0 {
            output::line(format!(
                "{} of the saved tokens are predicted: their engines don't report cached tokens (vLLM: \
                 --enable-prompt-tokens-details)",
                count(total.assumed_tokens)
            ));
        }
    }

    /// Prints why tokens were computed, and each remedy once.
    pub(super) fn print_causes(&self) {
        let mut rows = vec![head(&[
            "POOL",
            "TENANT",
            "COMPUTED BECAUSE",
            "TOKENS",
            "OF PROMPTS",
            "ENGINE TIME",
        ])];
        let mut remedies = Vec::new();
        for account in self.accounts.iter().filter(|account| !account.computed.is_empty()) {
            let mut causes = account.computed.clone();
            causes.sort_by(|a, b| b.tokens.total_cmp(&a.tokens));
            for cause in causes {
                let text = if cause.text.is_empty() { cause.cause } else { cause.text };
                let remedy = format!("{text}: {}", cause.remedy);
                if !cause.remedy.is_empty() && !remedies.contains(&remedy) {
                    remedies.push(remedy);
                }
                rows.push(vec![
                    account.pool.clone(),
                    or_dash(&account.tenant),
                    text,
                    count(cause.tokens),
                    share(cause.tokens, account.prompt_tokens),
                    duration(cause.seconds),
                ]);
            }
        }
        if rows.len() > 1 {
            output::line("");
            output::table(&rows);
            remedies.iter().for_each(output::line);
        }
    }
}

fn add_account(sum: &mut Account, other: &Account) {
    sum.requests += other.requests;
    sum.prompt_tokens += other.prompt_tokens;
    sum.saved_tokens += other.saved_tokens;
    sum.assumed_tokens += other.assumed_tokens;
    sum.saved_seconds += other.saved_seconds;
    sum.prefill_seconds += other.prefill_seconds;
    sum.output_tokens += other.output_tokens;
    for (tier, tokens) in &other.saved_tokens_by_tier {
        *sum.saved_tokens_by_tier.entry(tier.clone()).or_default() += tokens;
    }
    for more in &other.computed {
        match sum.computed.iter_mut().find(|own| own.cause == more.cause) {
            Some(own) => (own.tokens, own.seconds) = (own.tokens + more.tokens, own.seconds + more.seconds),
            None => sum.computed.push(more.clone()),
        }
    }
}

fn account_row(account: &Account) -> Vec<String> {
    vec![
        account.pool.clone(),
        or_dash(&account.tenant),
        count(account.requests),
        count(account.prompt_tokens),
        count(account.saved_tokens),
        share(account.saved_tokens, account.prompt_tokens),
        duration(account.saved_seconds),
        duration(account.prefill_seconds),
        count(account.output_tokens),
    ]
}

/// The sums of the accounts with equal keys, in the order of the keys.
fn sums<K: Ord>(accounts: impl Iterator<Item = Account>, key: impl Fn(&Account) -> K) -> Vec<Account> {
    let mut sums = BTreeMap::<K, Account>::new();
    for account in accounts {
        let sum = sums.entry(key(&account));
        sum.and_modify(|sum| add_account(sum, &account)).or_insert(account);
    }
    sums.into_values().collect()
}

fn outside_gpu(tokens: &BTreeMap<String, f64>) -> f64 {
    TIERS.iter().filter_map(|(tier, _)| tokens.get(*tier)).sum()
}

pub(super) fn print_tiers(pools: &[Tiers]) {
    if pools.is_empty() {
        return;
    }
    let [cpu, peer, shared] = TIERS;
    let columns = [("gpu", "SAVED BY GPU"), cpu, peer, shared, ("unknown", "UNKNOWN")];
    let heads = columns.map(|(_, head)| head);
    let mut rows = vec![head(&[&["POOL"][..], &heads, &["PREFILL SAVED OUTSIDE GPU"]].concat())];
    for pool in pools {
        let cells = columns.map(|(tier, _)| match pool.saved_tokens.get(tier) {
            Some(&tokens) if tokens >= 0.5 => format!("{} ({})", count(tokens), share(tokens, pool.prompt_tokens)),
            Some(_) | None => "0".to_owned(),
        });
        let mut row = vec![pool.pool.clone()];
        row.extend(cells);
        row.push(duration(pool.tier_seconds));
        rows.push(row);
    }
    output::line("");
    output::table(&rows);
}

pub(super) fn print_comparison(pools: &[Comparison]) {
    output::line("");
    if pools.is_empty() {
        output::line("No agent has reported the engines' own counters yet.");
        return;
    }
    let mut rows = vec![head(&[
        "POOL",
        "CACHED TOKENS BY ROUTERS",
        "BY ENGINES",
        "DIFFERENCE WITHOUT TIERS",
    ])];
    rows.extend(pools.iter().map(|pool| {
        vec![
            pool.pool.clone(),
            count(pool.by_routers),
            count(pool.by_engines),
            format!(
                "{} ({})",
                count(pool.unexplained),
                share(pool.unexplained, pool.by_engines)
            ),
        ]
    }));
    output::table(&rows);
    if pools.iter().any(|pool| pool.unexplained > pool.difference) {
        output::line("vLLM doesn't count the tokens that it loads from tiers, so the difference leaves them out.");
    }
    if pools.iter().any(|pool| pool.unexplained > 0.01 * pool.by_engines) {
        output::line("Engines also count unfinished requests, those of other clients, and both halves of a P/D split.");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sum of routers with one account each. The engines have counted `by_engines` cached tokens.
    fn sum(accounts: &[Account], by_engines: u32) -> Savings {
        let mut all = Savings::default();
        for account in accounts {
            all.add(page::Savings {
                accounts: vec![account.clone()],
                engines: vec![Engines {
                    cached_tokens: by_engines.into(),
                    ..Engines::default()
                }],
                ..page::Savings::default()
            });
        }
        all
    }

    fn with_tier() -> Account {
        Account {
            saved_tokens: 100.0,
            saved_seconds: 10.0,
            output_tokens: 7.0,
            saved_tokens_by_tier: [("gpu".into(), 40.0), ("shared".into(), 60.0)].into(),
            computed: vec![Computed {
                cause: "evicted".into(),
                tokens: 5.0,
                ..Computed::default()
            }],
            ..Account::default()
        }
    }

    #[test]
    fn hits_of_a_tier_are_no_difference() {
        for (by_engines, unexplained) in [(40, 0.0), (100, 0.0), (30, -10.0), (120, 20.0)] {
            let savings = sum(&[with_tier()], by_engines);
            let compared = savings.compare(&savings.tiers(&BTreeMap::new()));
            assert_eq!(compared[0].unexplained, unexplained, "{by_engines}");
        }
    }

    #[test]
    fn accounts_of_two_routers_are_added() {
        let savings = sum(&[with_tier(), with_tier()], 0);
        let account = &savings.accounts[0];
        assert_eq!((account.output_tokens, account.computed[0].tokens), (14.0, 10.0));
        assert_eq!(savings.tiers(&BTreeMap::new())[0].tier_seconds, 12.0);
    }
}
