//! The tokenizers of all pools.

use std::collections::HashSet;
use std::sync::Arc;

use cairn_tokens::ModelTokens;
use dashmap::DashMap;

use crate::error::ApiError;
use crate::fleet::pool::Pool;
use crate::tokenize::engine_check;
use crate::tokenize::from_engine::EngineTokenizer;
use crate::tokenize::{Budget, Degraded, EncodeInput, PoolTokenizer, Tokens, unknown};

/// One tokenizer for each variant of each pool, and the engines' own where that is missing or wrong.
pub(crate) struct Tokenizers {
    /// By [`Pool::variant`], with the name of the pool.
    by_pool: DashMap<u64, (String, Arc<PoolTokenizer>)>,
    engine: EngineTokenizer,
    budget: Budget,
}

impl Tokenizers {
    /// No tokenizer is loaded yet.
    pub(crate) fn new(budget: Budget, engine: EngineTokenizer) -> Self {
        Self {
            by_pool: DashMap::new(),
            engine,
            budget,
        }
    }

    /// The tokenizer of a pool, which may not be loaded yet.
    pub(crate) fn of(&self, pool: &Pool) -> Arc<PoolTokenizer> {
        let found = self.by_pool.get(&pool.variant);
        found.map(|found| Arc::clone(&found.1)).unwrap_or_default()
    }

    /// Keeps a tokenizer for each of these variants, and no other. A new variant starts with a tokenizer that its pool has.
    pub(crate) fn follow<'a>(&self, variants: impl Iterator<Item = &'a Arc<Pool>>) {
        let mut kept = HashSet::new();
        for pool in variants {
            if kept.insert(pool.variant) && !self.by_pool.contains_key(&pool.variant) {
                let mut others = self.by_pool.iter().filter(|entry| entry.0 == pool.name);
                let inherited = others.find_map(|entry| entry.1.inherited()).unwrap_or_default();
                drop(others);
                self.by_pool
                    .insert(pool.variant, (pool.name.clone(), Arc::new(inherited)));
            }
        }
        self.by_pool.retain(|variant, _| kept.contains(variant));
    }

    /// All loaded tokenizers with the names of their pools.
    pub(crate) fn loaded(&self) -> Vec<(String, Arc<ModelTokens>)> {
        let loaded = self.by_pool.iter();
        loaded
            .filter_map(|entry| Some((entry.0.clone(), entry.1.get()?)))
            .collect()
    }

    /// Encodes a request's prompts. Rejects a prompt that must be longer than `tokens_max`.
    pub(crate) async fn encode(
        &self,
        pool: &Pool,
        input: &Arc<EncodeInput>,
        tokens_max: Option<u32>,
    ) -> Result<Tokens, ApiError> {
        let tokenizer = self.of(pool);
        let plan = tokenizer.plan(input, &pool.engine_types);
        // Engines of different types may return different ids, so none of them speaks for the pool.
        if plan.is_none_or(|plan| !plan.doubtful.is_empty()) && pool.engine_types.len() <= 1 {
            let time_limit = tokenizer.time_limit(input, self.budget);
            // Boxed, because few requests need it and every request's future would have to hold it.
            if let Some(tokens) = Box::pin(self.engine.encode(pool, input, time_limit)).await {
                return Ok(tokens);
            }
        }
        let tokens = tokenizer.encode(input, plan, self.budget, tokens_max).await?;
        let known = tokens.prompts.first().map_or(0, Vec::len);
        if tokens.degraded == Some(Degraded::Mismatch) && known < pool.block_size.tokens() as usize {
            // Not even one block is certain, but the history of texts still finds similar prompts.
            return Ok(unknown(input, Degraded::Mismatch));
        }
        Ok(tokens)
    }

    /// Compares the pool's tokenizer with one of its engines of each type. Returns whether it has to be loaded again.
    pub(crate) async fn verify(&self, pool: &Pool) -> bool {
        let tokenizer = self.of(pool);
        engine_check::verify(&self.engine, pool, &tokenizer).await;
        tokenizer.drop_wrong_inheritance(&pool.engine_types)
    }
}
