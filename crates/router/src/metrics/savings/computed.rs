//! Counts the computed prompt tokens of one account and their prefill time, by cause.

use std::sync::OnceLock;
use std::time::Instant;

use cairn_misses::{Cause, Causes, Loss, RecentLosses};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::pages::explanation::ComputedTokens;
use crate::pages::savings as page;

/// A counter of seconds.
type Seconds = Counter<f64, std::sync::atomic::AtomicU64>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabels {
    pool: String,
    tenant: String,
    cause: &'static str,
}

impl CauseLabels {
    fn new([pool, tenant]: [&str; 2], cause: Cause) -> Self {
        Self {
            pool: pool.to_owned(),
            tenant: tenant.to_owned(),
            cause: cause.as_str(),
        }
    }
}

/// The metrics of all accounts.
#[derive(Clone, Default)]
pub(super) struct ComputedFamilies {
    tokens: Family<CauseLabels, Counter>,
    seconds: Family<CauseLabels, Seconds>,
}

impl ComputedFamilies {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let families = Self::default();
        registry.register(
            "computed_prompt_tokens",
            "Prompt tokens that weren't cached, by pool, tenant and cause: new, other_worker, evicted, system_prompt, \
             tools, tools_order, history, settings, template, unknown",
            families.tokens.clone(),
        );
        registry.register(
            "computed_prefill_seconds",
            "Prefill time of those tokens, at the learned speeds of the engines",
            families.seconds.clone(),
        );
        families
    }
}

/// The counters of one account.
pub(super) struct Computed {
    families: ComputedFamilies,
    /// By cause. Most causes never occur, so a series begins with its first token.
    counters: [OnceLock<(Counter, Seconds)>; Cause::COUNT],
    started: Instant,
    recent: Mutex<RecentLosses>,
}

/// The tokens and seconds of each cause that has occurred.
#[derive(Clone, Default)]
pub(super) struct ComputedTotals(Box<[(Cause, u64, f64)]>);

impl Computed {
    pub(super) fn new(families: &ComputedFamilies) -> Self {
        Self {
            families: families.clone(),
            counters: Default::default(),
            started: Instant::now(),
            recent: Mutex::default(),
        }
    }

    /// Adds a request of the account with these names. Its prefill `seconds` are divided in proportion to the tokens.
    pub(super) fn add(&self, names: [&str; 2], prompt_tokens: u32, causes: &Causes, seconds: f64) {
        let seconds_per_token = seconds / f64::from(causes.total().max(1));
        for (cause, tokens) in causes.iter() {
            let counters = self.counters[cause as usize].get_or_init(|| {
                let labels = CauseLabels::new(names, cause);
                let tokens = self.families.tokens.get_or_create(&labels).clone();
                (tokens, self.families.seconds.get_or_create(&labels).clone())
            });
            counters.0.inc_by(tokens.into());
            counters.1.inc_by(f64::from(tokens) * seconds_per_token);
        }
        self.recent.lock().add(self.started.elapsed(), prompt_tokens, causes);
    }

    /// Ends the series of the account with these names.
    pub(super) fn remove_series(&self, names: [&str; 2]) {
        for cause in Cause::ALL {
            let labels = CauseLabels::new(names, cause);
            self.families.tokens.remove(&labels);
            self.families.seconds.remove(&labels);
        }
    }

    /// Adds counts that have no series.
    pub(super) fn inherit(&self, other: &ComputedTotals) {
        for (cause, tokens, seconds) in &other.0 {
            let counters = self.counters[*cause as usize].get_or_init(Default::default);
            counters.0.inc_by(*tokens);
            counters.1.inc_by(*seconds);
        }
    }

    pub(super) fn large_losses(&self) -> Vec<Loss> {
        self.recent.lock().large(self.started.elapsed())
    }

    pub(super) fn totals(&self) -> ComputedTotals {
        let row = |cause: Cause| {
            let (tokens, seconds) = self.counters[cause as usize].get()?;
            Some((cause, tokens.get(), seconds.get()))
        };
        ComputedTotals(Cause::ALL.into_iter().filter_map(row).collect())
    }
}

impl ComputedTotals {
    /// The increase since `before`.
    pub(super) fn since(mut self, before: &Self) -> Self {
        for (cause, tokens, seconds) in &mut self.0 {
            if let Some((_, old_tokens, old_seconds)) = before.0.iter().find(|(old, ..)| old == cause) {
                *tokens -= old_tokens;
                *seconds -= old_seconds;
            }
        }
        self
    }

    pub(super) fn rows(&self) -> Vec<page::Computed> {
        let describe = |&(cause, tokens, seconds): &(Cause, u64, f64)| page::Computed {
            cause: cause.as_str().into(),
            tokens,
            text: cause.text().into(),
            remedy: cause.remedy().into(),
            seconds,
        };
        let rows = self.0.iter().filter(|(_, tokens, _)| *tokens > 0);
        rows.map(describe).collect()
    }
}

/// The tokens of a cause in one prompt, with its words for operators.
pub(crate) fn row(cause: Cause, tokens: u64) -> ComputedTokens {
    ComputedTokens {
        cause: cause.as_str().into(),
        tokens,
        text: cause.text().into(),
        remedy: cause.remedy().into(),
    }
}
