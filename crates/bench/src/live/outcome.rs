//! The hits and the latencies of a load whose requests were sent once.

use std::time::Duration;

use super::client::Log;

/// Results of one run, or of several.
#[derive(Default)]
pub struct Outcome {
    prompt_tokens: u64,
    cached_tokens: u64,
    pub first_token_ms: Vec<f64>,
    /// Times per output token, and from sending a request to the end of the response.
    pub tpot_ms: Vec<f64>,
    pub e2e_ms: Vec<f64>,
    pub failed: u64,
    pub behind_ms_max: f64,
}

impl Outcome {
    pub fn of<'a>(logs: impl IntoIterator<Item = &'a Log>) -> Self {
        let (mut all, ms) = (Self::default(), |time: Duration| time.as_secs_f64() * 1e3);
        for log in logs {
            all.behind_ms_max = all.behind_ms_max.max(ms(log.behind));
            for record in &log.records {
                let Some((prompt_tokens, cached_tokens)) = record.usage else {
                    all.failed += 1;
                    continue;
                };
                all.prompt_tokens += prompt_tokens;
                all.cached_tokens += cached_tokens;
                all.first_token_ms
                    .extend(record.first_token.map(|at| ms(at.saturating_sub(record.due))));
                all.e2e_ms
                    .extend(record.end.map(|at| ms(at.saturating_sub(record.due))));
                all.tpot_ms.extend(record.tpot_ms);
            }
        }
        all
    }

    /// Share of prompt tokens that were cached.
    pub fn hit(&self) -> f64 {
        self.cached_tokens as f64 / self.prompt_tokens.max(1) as f64
    }
}
