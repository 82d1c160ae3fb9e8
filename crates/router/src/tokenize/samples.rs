//! Periodically compares sampled prompts' token ids with the reference encoder's, in the background.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_tokens::SampleReport;

use crate::metrics::{Metrics, Reason};
use crate::tokenize::pools::Tokenizers;

/// Pause between two comparisons. A comparison takes at most a tenth of a second for each of a few samples.
const INTERVAL: Duration = Duration::from_secs(10);

/// Compares for as long as the router runs.
pub(crate) async fn compare(tokenizers: Arc<Tokenizers>, metrics: Metrics) {
    let mut known: HashMap<String, SampleReport> = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        for (pool, tokens) in tokenizers.loaded() {
            let Ok(report) = tokio::task::spawn_blocking(move || tokens.run_samples()).await else {
                continue;
            };
            let before = known.insert(pool.clone(), report).unwrap_or_default();
            // The counts of a reloaded tokenizer start at zero again.
            let increase = |now: u64, before: u64| now.checked_sub(before).unwrap_or(now);
            let different = increase(report.different, before.different);
            let compared = increase(report.compared, before.compared);
            let count = |reason, n| metrics.samples.get_or_create(&Reason { reason }).inc_by(n);
            count("same", compared.saturating_sub(different));
            count("different", different);
            if different > 0 {
                tracing::warn!(
                    pool,
                    "the fast encoder's token ids differ from the reference encoder's on a sampled prompt; using the \
                     reference encoder instead"
                );
            }
        }
    }
}
