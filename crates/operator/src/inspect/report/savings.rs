//! What caches saved and what engines computed, by pool and tenant, compared with the engines' own counters.

use std::collections::BTreeMap;

use cairn_cli::output;
use serde::{Deserialize, Serialize};

use super::cells::{count, duration, head, or_dash, share};
use super::peers::{self, Peer};

/// The tiers outside of a worker's own GPU, with the heads of their columns.
const TIERS: [(&str, &str); 3] = [("cpu", "CPU TIER"), ("peer", "PEER"), ("shared", "SHARED TIER")];

/// The response of a router, and the sum of several.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Savings {
    pub seconds: u64,
    pub accounts: Vec<Account>,
    pub engines: Vec<Engines>,
    /// Only routers know the peers, and Prometheus doesn't.
    pub peers: Vec<Peer>,
}

/// The cache savings of one tenant's requests to one pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    pub pool: String,
    pub tenant: String,
    pub requests: f64,
    pub prompt_tokens: f64,
    pub saved_tokens: f64,
    pub assumed_tokens: f64,
    pub saved_seconds: f64,
    pub prefill_seconds: f64,
    pub output_tokens: f64,
    pub saved_tokens_by_tier: BTreeMap<String, f64>,
    pub computed: Vec<Computed>,
}

/// The prompt tokens that engines computed for one cause.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Computed {
    pub cause: String,
    pub tokens: f64,
    pub seconds: f64,
    /// The router's words; Prometheus has none.
    pub text: String,
    pub remedy: String,
}

/// The engines' own counters of one pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Engines {
    pub pool: String,
    pub queried_tokens: f64,
    pub cached_tokens: f64,
}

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

impl Account {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        self.saved_tokens += other.saved_tokens;
        self.assumed_tokens += other.assumed_tokens;
        self.saved_seconds += other.saved_seconds;
        self.prefill_seconds += other.prefill_seconds;
        self.output_tokens += other.output_tokens;
        for (tier, tokens) in &other.saved_tokens_by_tier {
            *self.saved_tokens_by_tier.entry(tier.clone()).or_default() += tokens;
        }
        for more in &other.computed {
            match self.computed.iter_mut().find(|own| own.cause == more.cause) {
                Some(own) => (own.tokens, own.seconds) = (own.tokens + more.tokens, own.seconds + more.seconds),
                None => self.computed.push(more.clone()),
            }
        }
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.pool.clone(),
            or_dash(&self.tenant),
            count(self.requests),
            count(self.prompt_tokens),
            count(self.saved_tokens),
            share(self.saved_tokens, self.prompt_tokens),
            duration(self.saved_seconds),
            duration(self.prefill_seconds),
            count(self.output_tokens),
        ]
    }
}

impl Savings {
    /// Adds the numbers of another router. Each router knows the counters of all engines, and the longest-running router
    /// has seen the most.
    pub(super) fn add(&mut self, other: Self) {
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
            rows.push(account.row());
            total.add(account);
        }
        if self.accounts.len() > 1 {
            rows.push(total.row());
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

/// The sums of the accounts with equal keys, in the order of the keys.
fn sums<K: Ord>(accounts: impl Iterator<Item = Account>, key: impl Fn(&Account) -> K) -> Vec<Account> {
    let mut sums = BTreeMap::<K, Account>::new();
    for account in accounts {
        let sum = sums.entry(key(&account));
        sum.and_modify(|sum| sum.add(&account)).or_insert(account);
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
    use serde_json::{Value, json};

    use super::*;

    /// The sum of routers with one account each. The engines have counted `by_engines` cached tokens.
    fn sum(accounts: &[Value], by_engines: u32) -> Savings {
        let mut all = Savings::default();
        for account in accounts {
            let page = json!({"accounts": [account], "engines": [{"cached_tokens": by_engines}]});
            all.add(serde_json::from_value(page).unwrap());
        }
        all
    }

    fn with_tier() -> Value {
        json!({"saved_tokens": 100, "saved_seconds": 10, "output_tokens": 7, "saved_tokens_by_tier": {"gpu": 40, "shared": 60},
            "computed": [{"cause": "evicted", "tokens": 5, "seconds": 1}]})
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
