//! The tokenizers of all pools.

use std::collections::HashSet;
use std::sync::Arc;

use cairn_tokens::{ModelTokens, Scope, Shared};
use dashmap::DashMap;

use crate::body::PartCache;
use crate::config::PoolConfig;
use crate::error::ApiError;
use crate::fleet::chat_rules::RuleSet;
use crate::fleet::pool::Pool;
use crate::model_files::hub::Hub;
use crate::tokenize::audit::{Audit, Check, Source};
use crate::tokenize::checked::Checked;
use crate::tokenize::engine_check;
use crate::tokenize::from_engine::{EngineTokenizer, Original};
use crate::tokenize::{
    BLOCKING_MAX, Budget, Degraded, EncodeInput, Encoders, Job, Kind, PoolTokenizer, Tokens, inline_bytes,
};

/// One tokenizer for each variant of each pool, and the engines' own where that is missing or wrong.
pub(crate) struct Tokenizers {
    /// By [`Pool::variant`], with the name of the pool and the settings that the tokenizer is for.
    by_pool: DashMap<u64, (String, Arc<PoolTokenizer>, Arc<PoolConfig>)>,
    engine: Arc<EngineTokenizer>,
    budget: Budget,
    encoders: Arc<Encoders>,
    checked: Checked,
    /// The messages, tools and token ids that requests have had.
    pub parts: Arc<PartCache>,
}

impl Tokenizers {
    /// No tokenizer is loaded yet. Parts and token ids take at most `cache_bytes` together.
    pub(crate) fn new(budget: Budget, engine: EngineTokenizer, cache_bytes: usize) -> Self {
        let parts = Arc::new(PartCache::new(cache_bytes));
        let shared = Shared::with_cache(Arc::clone(&parts));
        Self {
            by_pool: DashMap::new(),
            engine: Arc::new(engine),
            budget,
            checked: Checked::new(Arc::clone(&shared)),
            encoders: Encoders::new(shared),
            parts,
        }
    }

    /// Checks that this host can load the tokenizers of these sections. An error names the section.
    pub(crate) async fn check(&self, pools: &[PoolConfig], hub: &Arc<Hub>) -> Result<(), String> {
        self.checked.check(pools, hub).await
    }

    /// The tokenizer of a pool, which may not be loaded yet.
    pub(crate) fn of(&self, pool: &Pool) -> Arc<PoolTokenizer> {
        let found = self.by_pool.get(&pool.variant);
        found.map_or_else(|| Arc::new(self.unloaded()), |found| Arc::clone(&found.1))
    }

    fn unloaded(&self) -> PoolTokenizer {
        PoolTokenizer::new(Arc::clone(&self.encoders))
    }

    /// Keeps a tokenizer for each of these variants, and no other.
    pub(crate) fn follow<'a>(&self, variants: impl Iterator<Item = &'a Arc<Pool>>) {
        let mut kept = HashSet::new();
        for pool in variants {
            let fits = |settings: &PoolConfig| settings.tokenizes_like(&pool.settings);
            if kept.insert(pool.variant) && !self.by_pool.get(&pool.variant).is_some_and(|entry| fits(&entry.2)) {
                let first = self.first_of(pool).unwrap_or_else(|| self.unloaded());
                self.by_pool.insert(
                    pool.variant,
                    (pool.name.clone(), Arc::new(first), Arc::clone(&pool.settings)),
                );
            }
        }
        self.by_pool.retain(|variant, _| kept.contains(variant));
    }

    /// The tokenizer that a variant starts with: its own if only template settings have changed, or else that of another variant.
    fn first_of(&self, pool: &Pool) -> Option<PoolTokenizer> {
        let own = self.by_pool.get(&pool.variant).map(|entry| entry.value().clone());
        if let Some((_, tokenizer, settings)) = own
            && settings.tokenizer == pool.settings.tokenizer
        {
            return tokenizer.with_settings(&pool.settings);
        }
        self.by_pool
            .iter()
            .filter(|entry| entry.0 == pool.name && entry.2.tokenizes_like(&pool.settings))
            .find_map(|entry| entry.1.inherited())
    }

    /// All loaded tokenizers with pool names.
    pub(crate) fn loaded(&self) -> Vec<(String, Arc<ModelTokens>)> {
        let loaded = self.by_pool.iter();
        loaded
            .filter_map(|entry| Some((entry.0.clone(), entry.1.get()?)))
            .collect()
    }

    /// Whether a text of this size is encoded on a blocking thread, whoever sends it.
    pub(crate) fn needs_thread(&self, pool: &Pool, bytes: usize) -> bool {
        let tokens = self.of(pool).get();
        tokens.is_some_and(|tokens| bytes > inline_bytes(&tokens, Scope::default()))
    }

    /// The number of long prompts that are encoded at once: by the router's threads, or else by the engines.
    pub(crate) fn concurrency(&self, pool: &Pool) -> usize {
        let places = if self.of(pool).is_loaded() {
            1
        } else {
            pool.workers.len()
        };
        BLOCKING_MAX * places
    }

    /// Encodes a request's prompts. `original` is the body that `input` was converted from, if any.
    pub(crate) async fn encode(
        &self,
        pool: &Arc<Pool>,
        input: &Arc<EncodeInput>,
        original: Option<&Original>,
        job: Job,
    ) -> Result<Tokens, ApiError> {
        let tokenizer = self.of(pool);
        let audit = &tokenizer.audit;
        let plan = tokenizer.plan(input, &pool.engine_types, pool.chat_rules);
        let kind = kind_of(Some(input), original);
        // Boxed, so that this rare path doesn't enlarge every request's future.
        let ask = || Box::pin(self.engine.encode(pool, Some(input), original, job.scope, self.budget));
        if plan.is_none_or(|plan| !plan.doubtful.is_empty())
            && let Some(prompts) = ask().await
        {
            return Ok(checked(audit, Source::Engine, kind, prompts));
        }
        let tokens = tokenizer.encode(input, plan, self.budget, job).await?;
        let known = tokens.prompts.first().map_or(0, Vec::len);
        match tokens.degraded {
            None => {}
            // Not even one block is certain.
            Some(Degraded::Mismatch) if known < pool.block_size.tokens() as usize => {
                return Ok(Tokens::unknown(Degraded::Mismatch));
            }
            // The engine's template may do what the router's can't.
            Some(Degraded::Failed) if plan.is_some_and(|plan| plan.doubtful.is_empty()) => {
                let asked = ask().await;
                return Ok(asked.map_or(tokens, |prompts| checked(audit, Source::Engine, kind, prompts)));
            }
            Some(_) => return Ok(tokens),
        }
        if audit.doubts(Source::Router, kind) {
            if let Some(prompts) = ask().await {
                audit.record(Source::Router, kind, prompts == tokens.prompts);
                return Ok(checked(audit, Source::Engine, kind, prompts));
            }
        } else if audit.spot_check_is_due(kind) {
            let engine = self.engine.clone();
            let pool = pool.clone();
            let input = input.clone();
            let budget = self.budget;
            let audit = audit.clone();
            let original = original.cloned();
            let own = tokens.prompts.clone();
            tokio::spawn(async move {
                if let Some(prompts) = engine
                    .encode(&pool, Some(&input), original.as_ref(), job.scope, budget)
                    .await
                {
                    audit.record(Source::Router, kind, prompts == own);
                }
            });
        }
        Ok(checked(audit, Source::Router, kind, tokens.prompts))
    }

    /// Whether the router's own ids of a recent prompt of this kind were wrong.
    pub(crate) fn doubts(&self, pool: &Pool, kind: Kind) -> bool {
        self.of(pool).audit.doubts(Source::Router, kind)
    }

    /// The tokens of a body that the router can't convert to a chat, if an engine can render the body.
    pub(crate) async fn render(&self, pool: &Pool, original: &Original, scope: Scope) -> Option<Tokens> {
        let prompts = self
            .engine
            .encode(pool, None, Some(original), scope, self.budget)
            .await?;
        Some(checked(&self.of(pool).audit, Source::Engine, original.kind, prompts))
    }

    /// Compares the pool's tokenizer with an engine of each type. `rules` are those of all variants. Returns whether the tokenizer
    /// has to be loaded again.
    pub(crate) async fn verify(&self, pool: &Pool, rules: RuleSet) -> bool {
        let tokenizer = self.of(pool);
        engine_check::verify(&self.engine, pool, &tokenizer, rules).await;
        tokenizer.drop_if_replaceable(&pool.engine_types)
    }
}

/// The kind under which the ids of a request are compared with responses.
pub(crate) fn kind_of(input: Option<&EncodeInput>, original: Option<&Original>) -> Kind {
    let of_input = || input?.kinds().iter().last();
    original.map(|body| body.kind).or_else(of_input).unwrap_or(Kind::Text)
}

/// The result for whole prompts, with the values to check the response against.
fn checked(audit: &Arc<Audit>, source: Source, kind: Kind, prompts: Vec<Vec<u32>>) -> Tokens {
    Tokens {
        degraded: audit.doubts(source, kind).then_some(Degraded::Doubtful),
        check: (prompts.len() == 1).then(|| Check {
            audit: Arc::clone(audit),
            kind,
            source,
            length: prompts[0].len(),
        }),
        prompts,
        ..Tokens::default()
    }
}
