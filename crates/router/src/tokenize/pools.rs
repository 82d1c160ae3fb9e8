//! The tokenizers of all pools.

use std::sync::Arc;

use cairn_tokens::ModelTokens;
use dashmap::DashMap;

use crate::error::ApiError;
use crate::fleet::pool::Pool;
use crate::tokenize::engine_check;
use crate::tokenize::from_engine::EngineTokenizer;
use crate::tokenize::{Budget, Degraded, EncodeInput, PoolTokenizer, Tokens, unknown};

/// One tokenizer per pool, and the engines' own where that is missing or wrong.
pub(crate) struct Tokenizers {
    by_pool: DashMap<String, Arc<PoolTokenizer>>,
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
    pub(crate) fn of(&self, pool: &str) -> Arc<PoolTokenizer> {
        if let Some(found) = self.by_pool.get(pool) {
            return Arc::clone(&found);
        }
        Arc::clone(&self.by_pool.entry(pool.to_string()).or_default())
    }

    /// All loaded tokenizers with the names of their pools.
    pub(crate) fn loaded(&self) -> Vec<(String, Arc<ModelTokens>)> {
        let loaded = self.by_pool.iter();
        loaded
            .filter_map(|entry| Some((entry.key().clone(), entry.value().get()?)))
            .collect()
    }

    /// Encodes a request's prompts. Rejects a prompt that must be longer than `tokens_max`.
    pub(crate) async fn encode(
        &self,
        pool: &Pool,
        input: &Arc<EncodeInput>,
        tokens_max: Option<u32>,
    ) -> Result<Tokens, ApiError> {
        let tokenizer = self.of(&pool.name);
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

    /// Compares the pool's tokenizer with one of its engines of each type.
    pub(crate) async fn verify(&self, pool: &Pool) {
        engine_check::verify(&self.engine, pool, &self.of(&pool.name)).await;
    }
}
