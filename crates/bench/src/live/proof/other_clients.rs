//! Notices other clients of the engines, by the engines' own counters.

use std::time::Duration;

use anyhow::{Context, ensure};
use cairn_facts::{EngineMetrics, RankMetrics};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::engine::Engine;

/// Engines are idle if their counters stand still for this time. Their gauges may keep an old value.
const STILL: Duration = Duration::from_secs(1);
/// Time that engines get to end the requests of a closed connection.
const REST_TIME_MAX: Duration = Duration::from_secs(15);
/// Tokens that are left to routers' probes and repeated attempts, besides a hundredth of the load.
const PROBE_TOKENS: u64 = 500;

/// The engines serve requests that this command hasn't sent.
#[derive(Debug, thiserror::Error)]
#[error("other clients use the engines: {0}; stop those clients, or use engines that nobody else can reach")]
pub struct OtherClients(String);

/// Requests, and their prompt and output tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    pub requests: u64,
    pub tokens: u64,
}

impl Work {
    /// What all engines have done since their start.
    pub async fn read(engines: &[Engine]) -> anyhow::Result<Self> {
        let pages = try_join_all(engines.iter().map(ranks)).await?;
        let all = || pages.iter().flatten();
        Ok(Self {
            requests: all().map(|rank| rank.prompts).sum(),
            tokens: all().filter_map(|rank| rank.processed_tokens).sum(),
        })
    }

    /// Fails if the engines have done more since `before` than was `sent`. Probes add requests but hardly any tokens, and
    /// preemptions may add tokens but no requests. So both have to exceed.
    pub fn check(self, before: Self, sent: Self) -> Result<(), OtherClients> {
        let requests = self.requests.saturating_sub(before.requests + sent.requests);
        let tokens = self.tokens.saturating_sub(before.tokens + sent.tokens);
        if requests > 0 && tokens > PROBE_TOKENS + sent.tokens / 100 {
            let seen = format!("they have served at least {requests} further requests with {tokens} tokens");
            return Err(OtherClients(seen));
        }
        Ok(())
    }
}

/// Fails unless the engines are idle now.
pub async fn check_idle(engines: &[Engine]) -> anyhow::Result<()> {
    idle_within(engines, Duration::ZERO).await.map(drop)
}

/// Waits for the end of this command's own requests. Returns the counters.
pub async fn wait_until_idle(engines: &[Engine]) -> anyhow::Result<Work> {
    idle_within(engines, REST_TIME_MAX).await
}

/// Fails unless each engine has counted the requests that it has just served.
pub async fn check_counters(engines: &[Engine]) -> anyhow::Result<()> {
    for engine in engines {
        let work = Work::read(std::slice::from_ref(engine)).await?;
        let advice = engine.dialect().advice.as_ref().context("the family is known")?;
        ensure!(
            work.requests > 0 && work.tokens > 0,
            "the metrics of {} count no requests, so other clients would go unnoticed; {}",
            engine.url(),
            advice.metrics
        );
    }
    Ok(())
}

async fn idle_within(engines: &[Engine], time: Duration) -> anyhow::Result<Work> {
    let (deadline, mut before) = (Instant::now() + time, Work::read(engines).await?);
    loop {
        sleep(STILL).await;
        let now = Work::read(engines).await?;
        if now == before {
            return Ok(now);
        }
        if Instant::now() > deadline {
            return Err(OtherClients("they compute tokens while this command sends nothing".into()).into());
        }
        before = now;
    }
}

async fn ranks(engine: &Engine) -> anyhow::Result<Vec<RankMetrics>> {
    let page = EngineMetrics::read(&engine.api, engine.kind).await;
    let page = page.with_context(|| format!("cannot read the metrics of {}", engine.url()))?;
    Ok(page.into_iter().flat_map(|page| page.ranks.into_values()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_further_requests_with_tokens_are_other_clients() {
        let work = |requests, tokens| Work { requests, tokens };
        let (before, sent) = (work(7, 5_000), work(100, 100_000));
        for (now, is_alone) in [
            (work(107, 105_000), true),
            // Requests still wait; routers have sent probes; engines have preempted; an engine has restarted.
            (work(90, 80_000), true),
            (work(150, 105_400), true),
            (work(107, 140_000), true),
            (work(0, 0), true),
            (work(108, 107_000), false),
        ] {
            assert_eq!(now.check(before, sent).is_ok(), is_alone, "{now:?}");
        }
    }
}
