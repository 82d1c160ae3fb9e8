//! The running engines of a proof, checked for what the proof needs of them.

use std::sync::Arc;

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_page::grouped;
use futures::future::try_join_all;

use super::engine::Engine;
use super::other_clients;
use super::prompts::Prompts;
use crate::live::LiveBenchArgs;

/// Tokens of the context that requests leave free, for those that tokenizers add and engines reserve.
const RESERVED_TOKENS: u32 = 64;
/// Length of the first prompt. Engines compile kernels at first use, some only for a full step.
const FIRST_PROMPT_TOKENS: u32 = 9_000;
/// Least context with which the engines can be measured.
const CONTEXT_TOKENS_MIN: u32 = 2_048;

/// Engines with one model.
pub struct Fleet {
    /// At least one.
    pub engines: Vec<Engine>,
    /// Number of Cairn's routers.
    pub routers: u32,
    pub block_size: u32,
    /// The smallest cache.
    pub capacity_tokens: u64,
    pub prompts: Arc<Prompts>,
}

impl Fleet {
    /// Reads the engines, and sends each its first requests.
    pub async fn read(args: &LiveBenchArgs) -> anyhow::Result<Self> {
        let engines = try_join_all(args.proof.engine_urls.iter().map(|url| Engine::read(url))).await?;
        let first = &engines[0];
        for (at, engine) in engines.iter().enumerate() {
            let url = engine.url();
            let is_repeated = engines[..at].iter().any(|earlier| earlier.url() == url);
            ensure!(!is_repeated, "--engine names {url} twice; name each engine once");
            ensure!(
                engine.model == first.model,
                "{url} serves {:?}, and {} serves {:?}; use engines with one model",
                engine.model,
                first.url(),
                first.model
            );
        }
        other_clients::check_idle(&engines).await?;

        let smallest = engines
            .iter()
            .map(|engine| engine.settings.cache.capacity_tokens())
            .min();
        let capacity_tokens = args.capacity_tokens.or(smallest).filter(|tokens| *tokens > 0);
        let block_size = args.block_size.unwrap_or(first.settings.cache.block_size);
        ensure!(block_size > 0, "the engines report no block size; give --block-size");
        let fleet = Self {
            routers: args.routers.unwrap_or(1),
            block_size,
            capacity_tokens: capacity_tokens.context("the engines report no cache size; give --capacity-tokens")?,
            prompts: Arc::new(Prompts::for_tokenizer_of(first).await?),
            engines,
        };
        ensure!(
            fleet.tokens_max() + RESERVED_TOKENS >= CONTEXT_TOKENS_MIN,
            "the engines' context or cache is too short to measure them; they need {CONTEXT_TOKENS_MIN} tokens or more"
        );
        output::note(fleet.to_string());
        try_join_all(fleet.engines.iter().map(|engine| fleet.check_cache(engine))).await?;
        other_clients::check_counters(&fleet.engines).await?;
        Ok(fleet)
    }

    pub fn urls(&self) -> Vec<String> {
        self.engines.iter().map(|engine| engine.url().to_owned()).collect()
    }

    /// Most prompt and output tokens of a request that all engines accept.
    pub fn tokens_max(&self) -> u32 {
        let cache = u32::try_from(self.capacity_tokens).unwrap_or(u32::MAX);
        let limits = self.engines.iter().filter_map(|engine| engine.max_model_len);
        limits.fold(cache, u32::min).saturating_sub(RESERVED_TOKENS)
    }

    /// Most requests that an engine runs at once, if it reports that.
    pub fn slots(&self) -> Option<u32> {
        Some(self.engines[0].settings.slots).filter(|slots| *slots > 0)
    }

    /// What replay doesn't know of these engines.
    pub fn doubts(&self) -> Vec<String> {
        let caches = || self.engines.iter().map(|engine| &engine.settings.cache);
        let mut doubts = Vec::new();
        if caches().any(|cache| cache.capacity_tokens() / 11 > self.capacity_tokens / 10) {
            doubts.push("Some engines have larger caches than the prediction assumes.".to_owned());
        }
        if caches().any(|cache| cache.offloading.is_some() || cache.caching("", false).store.is_some()) {
            doubts.push("The engines have a CPU tier or a store, which the prediction leaves out.".to_owned());
        }
        doubts
    }

    /// Checks that an engine reuses a prompt, and says so.
    async fn check_cache(&self, engine: &Engine) -> anyhow::Result<()> {
        let (url, tokens) = (
            engine.url(),
            FIRST_PROMPT_TOKENS.min(self.tokens_max() - RESERVED_TOKENS),
        );
        let body = self.prompts.unique(tokens, 8);
        let first = self.prompts.send(url, body.clone()).await?;
        ensure!(
            first.prompt_tokens.abs_diff(tokens.into()) <= u64::from(tokens / 100),
            "{url} counts {} tokens in a prompt of {tokens}; start all engines with the same tokenizer",
            first.prompt_tokens
        );

        let second = self.prompts.send(url, body).await?;
        let advice = engine.dialect().advice.as_ref().context("the family is known")?;
        let remedy = match engine.settings.cache.prefix_caching {
            Some(false) => advice.prefix_caching,
            Some(true) | None => advice.cache_report,
        };
        ensure!(
            second.cached_tokens > 0,
            "{url} reports no cached tokens for a repeated prompt; {remedy}"
        );
        Ok(())
    }
}

impl std::fmt::Display for Fleet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let first = &self.engines[0];
        write!(
            f,
            "{} of {} with the model {}; each caches {} tokens in blocks of {}",
            output::counted(self.engines.len() as u64, "engine"),
            first.title(),
            first.model,
            grouped(self.capacity_tokens),
            self.block_size
        )
    }
}
