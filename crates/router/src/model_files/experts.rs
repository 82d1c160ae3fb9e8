//! Finds out whether a pool's model has experts, from the model's `config.json`. That file is searched where tokenizers
//! are.

use std::collections::HashMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use super::Sources;
use super::hub::{Hub, Repository, SCHEME};

const FILE: &str = "config.json";
/// Largest `config.json` in bytes. The files of quantized models list every layer, and have up to a few MB.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Time between two searches for a file that wasn't found.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The names that vLLM reads (`get_num_experts`).
const COUNTS: [&str; 4] = [
    "num_experts",
    "moe_num_experts",
    "n_routed_experts",
    "num_local_experts",
];

/// The last search for each pool.
#[derive(Default)]
pub(crate) struct Experts(Mutex<HashMap<String, Search>>);

struct Search {
    sources: Sources,
    began: Instant,
    found: Option<bool>,
}

impl Experts {
    /// Whether the pool's model has experts; `None` if that is unknown.
    pub(crate) fn of(&self, pool: &str) -> Option<bool> {
        self.0.lock().get(pool)?.found
    }

    /// Forgets the pools for which `keep` returns `false`.
    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.0.lock().retain(|pool, _| keep(pool));
    }

    /// Whether to search now. Returns `true` after each change of the sources, and once per [`RETRY_INTERVAL`] without a result.
    pub(crate) fn search_is_due(&self, pool: &str, sources: &Sources) -> bool {
        let mut all = self.0.lock();
        let is_current = |last: &Search| last.found.is_some() || last.began.elapsed() < RETRY_INTERVAL;
        if all
            .get(pool)
            .is_some_and(|last| last.sources == *sources && is_current(last))
        {
            return false;
        }
        let search = Search {
            sources: sources.clone(),
            began: Instant::now(),
            found: all.get(pool).and_then(|last| last.found),
        };
        all.insert(pool.to_owned(), search);
        true
    }

    /// Searches the file. Returns whether the result has changed.
    pub(crate) async fn search(&self, pool: &str, sources: &Sources, hub: &Hub) -> bool {
        let found = find(sources, hub).await;
        let mut all = self.0.lock();
        let last = all.get_mut(pool).filter(|last| last.sources == *sources);
        last.is_some_and(|last| std::mem::replace(&mut last.found, found) != found)
    }
}

/// The engines' own model comes first, because a configured tokenizer may belong to another model.
async fn find((configured, root, models): &Sources, hub: &Hub) -> Option<bool> {
    let (root, model) = (root.as_deref(), models.first().map(String::as_str));
    let configured = configured.strip_prefix(SCHEME).unwrap_or(configured);
    for (place, is_own) in [
        (root, true),
        (Some(configured), false),
        (model.filter(|_| model != root), false),
    ] {
        let Some(place) = place.filter(|place| !place.is_empty()) else {
            continue;
        };
        let repository = Repository::of_snapshot(place).or_else(|| Repository::parse(place));
        let cached = repository.iter().flat_map(|repository| hub.directories(repository));
        let directories: Vec<PathBuf> = [PathBuf::from(place)].into_iter().chain(cached).collect();
        let local = tokio::task::spawn_blocking(move || directories.iter().find_map(|directory| read(directory)));
        let mut file = local.await.ok().flatten();
        if let (None, Some(repository)) = (&file, repository.filter(Repository::has_owner)) {
            let downloaded = hub.file(&repository, FILE).await;
            file = downloaded
                .inspect_err(|reason| tracing::debug!(%repository, reason, "no {FILE}"))
                .ok();
        }
        if let Some(config) = file.and_then(|file| serde_json::from_slice::<Value>(&file).ok()) {
            return Some(has_experts(&config)).filter(|found| *found || is_own);
        }
    }
    None
}

fn read(directory: &Path) -> Option<Vec<u8>> {
    let (path, mut bytes) = (Some(directory.join(FILE)).filter(|path| path.is_file())?, Vec::new());
    let file = std::fs::File::open(path).ok()?;
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// The language model's settings may be nested, and may differ by layer. Experts of an encoder don't count.
fn has_experts(config: &Value) -> bool {
    let is_encoder = |key: &str| {
        ["vision", "visual", "audio", "talker"]
            .iter()
            .any(|word| key.contains(word))
    };
    match config {
        Value::Object(fields) => fields.iter().any(|(key, value)| match COUNTS.contains(&key.as_str()) {
            true => value.get(0).unwrap_or(value).as_u64().is_some_and(|count| count > 0),
            false => !is_encoder(key) && has_experts(value),
        }),
        Value::Array(layers) => layers.iter().any(has_experts),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn experts_are_found_under_each_name_that_vllm_reads() {
        for (config, expected) in [
            (json!({"n_routed_experts": 256}), true),
            (json!({"num_local_experts": 8}), true),
            (json!({"text_config": {"num_experts": 128}}), true),
            (json!({"moe_num_experts": [64, 64]}), true),
            (json!({"block_configs": [{}, {"n_routed_experts": 32}]}), true),
            (json!({"text_config": {"num_experts": null}}), false),
            (json!({"num_local_experts": 0, "num_experts_per_tok": 2}), false),
            (json!({"vision_config": {"num_experts": 4}}), false),
            (json!("text"), false),
        ] {
            assert_eq!(has_experts(&config), expected, "{config}");
        }
    }
}
