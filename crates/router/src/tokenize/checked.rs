//! Checks that this host can load the tokenizers of a configuration, before the router takes it.

use std::sync::Arc;

use cairn_tokens::Shared;
use tokio::sync::Mutex;

use super::find;
use crate::config::PoolConfig;
use crate::model_files::hub::Hub;

/// The sections that have passed the last check, so that another check of a rejected configuration loads none of them again.
pub(super) struct Checked {
    shared: Arc<Shared>,
    passed: Mutex<Vec<PoolConfig>>,
}

impl Checked {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let passed = Mutex::default();
        Self { shared, passed }
    }

    /// Loads the tokenizer of each section, with its template. That may need a download.
    pub(super) async fn check(&self, pools: &[PoolConfig], hub: &Arc<Hub>) -> Result<(), String> {
        let mut passed = self.passed.lock().await;
        let mut result = Ok(());
        // Each tokenizer keeps its vocabulary for the next, which may share it. Keeping all could fill the memory.
        let mut previous = None;
        let mut sorted = Vec::from_iter(pools);
        sorted.sort_by_key(|pool| &pool.tokenizer);
        for pool in sorted {
            if passed.iter().any(|known| known.tokenizes_like(pool)) {
                continue;
            }
            match find::load_named(pool.clone(), Arc::clone(hub), Arc::clone(&self.shared)).await {
                Ok(tokens) => {
                    passed.push(pool.clone());
                    drop(previous.replace(tokens));
                }
                Err(problem) => {
                    let PoolConfig { name, tokenizer, .. } = pool;
                    result = Err(format!(
                        "[[pool]] {name}: can't load the tokenizer {tokenizer}: {problem}"
                    ));
                    break;
                }
            }
        }
        passed.retain(|known| pools.iter().any(|pool| known.tokenizes_like(pool)));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn vocabulary_is_built_once_for_all_pools_and_attempts() {
        let (shared, hub) = (Shared::new(0), Arc::new(Hub::new(&Config::default(), |_| None)));
        let checked = Checked::new(Arc::clone(&shared));
        let section = |number: usize| {
            let text =
                format!("name = 'm{number}'\ntokenizer = 'cairn:embedded'\ndefault_chat_template_kwargs.n = {number}");
            toml::from_str::<PoolConfig>(&text).unwrap()
        };
        let mut pools = Vec::from_iter((0..4).map(section));
        pools[3].tokenizer = "no/such/directory".into();
        for _ in 0..3 {
            let problem = checked.check(&pools, &hub).await.unwrap_err();
            assert!(problem.starts_with("[[pool]] m3: can't load"), "{problem}");
        }
        assert_eq!((shared.built(), shared.vocabularies()), (1, 0));
    }
}
