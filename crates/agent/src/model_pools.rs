//! The pools of the models that this agent's engines serve.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_index::PoolSpec;
use tokio::sync::watch;

/// Pools by name, as registered by the engines; cheap to clone.
#[derive(Clone, Debug)]
pub struct ModelPools(Arc<watch::Sender<BTreeMap<String, PoolSpec>>>);

impl Default for ModelPools {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(BTreeMap::new())))
    }
}

impl ModelPools {
    /// Adds the pool of an engine, or replaces the description.
    pub fn learn(&self, pool: &PoolSpec) {
        self.0.send_if_modified(|pools| {
            let is_new = pools.get(&pool.name) != Some(pool);
            if is_new {
                pools.insert(pool.name.clone(), pool.clone());
            }
            is_new
        });
    }

    /// The pool whose engines run a model. `model` is the value of the engines' option `--model`, which a KV connector
    /// uses in keys.
    #[must_use]
    pub fn find(&self, model: &str) -> Option<PoolSpec> {
        let pools = self.0.borrow();
        let by_root = pools.values().find(|pool| pool.model_root.as_deref() == Some(model));
        let by_name = || pools.values().find(|pool| pool.models.iter().any(|name| name == model));
        by_root.or_else(by_name).cloned()
    }

    /// Notifies of every change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<BTreeMap<String, PoolSpec>> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use cairn_blocks::BlockSize;

    use super::*;

    #[test]
    fn models_are_found_by_directory_or_name() {
        let pools = ModelPools::default();
        let spec = |name: &str, model: &str, root: Option<&str>| PoolSpec {
            name: name.to_owned(),
            models: vec![model.to_owned()],
            block_size: BlockSize::DEFAULT,
            max_model_len: None,
            model_root: root.map(str::to_owned),
        };
        let mut changes = pools.changes();
        pools.learn(&spec("one", "llama", Some("/models/llama")));
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
        pools.learn(&spec("one", "llama", Some("/models/llama")));
        assert!(!changes.has_changed().unwrap());
        pools.learn(&spec("two", "/models/llama", None));
        let name = |model| pools.find(model).map(|pool| pool.name);
        assert_eq!(name("/models/llama").as_deref(), Some("one"));
        assert_eq!(name("llama").as_deref(), Some("one"));
        assert_eq!(name("other"), None);
    }
}
