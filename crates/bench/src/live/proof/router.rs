//! A new router in front of the running engines.

use std::time::Duration;

use anyhow::Context;
use cairn_cli::http::get_json;
use tokio::time::{Instant, sleep};

use super::cache_check;
use super::fleet::Fleet;
use crate::live::cluster::{Cluster, Front};
use crate::live::targets::Target;
use crate::other_routers::RouterProcess;

/// Longest wait for another router's first response.
const START_TIME_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The processes of one router, which are killed on drop.
pub enum Router {
    Cairn(Box<Cluster>),
    Other(Box<RouterProcess>),
}

impl Router {
    /// Starts a router. A cache-aware one has found repeated prompts when this returns.
    pub async fn start(target: &Target<'_>, fleet: &Fleet) -> anyhow::Result<Self> {
        let router = Self::spawn(target, fleet).await;
        let router = router.with_context(|| format!("cannot start {}", target.name))?;
        cache_check::require(target, &router.urls(), fleet).await?;
        Ok(router)
    }

    /// Base URLs.
    pub fn urls(&self) -> Vec<String> {
        match self {
            Self::Cairn(cluster) => cluster.routers.clone(),
            Self::Other(process) => vec![process.url.clone()],
        }
    }

    /// What is known to slow this router down, and could be mended.
    pub async fn doubt(&self, target: &Target<'_>) -> anyhow::Result<Option<String>> {
        let Self::Cairn(cluster) = self else { return Ok(None) };
        let status = get_json(&format!("{}/cairn/status", cluster.routers[0])).await?;
        let lacks_tokenizer = status["pools"][0]["tokenizer_loaded"] != true && cache_check::is_needed(target);
        Ok(lacks_tokenizer.then(|| {
            format!(
                "{} had no tokenizer, so it asked the engines for token ids, which takes longer. Put the model's files on this \
                 host, at the engines' path or in Hugging Face's cache.",
                target.short_name()
            )
        }))
    }

    async fn spawn(target: &Target<'_>, fleet: &Fleet) -> anyhow::Result<Self> {
        let engines = fleet.urls();
        Ok(match &target.front {
            Front::Cairn(setting) => Self::Cairn(Cluster::in_front_of(&engines, setting, fleet.routers).await?.into()),
            Front::Other { router, setting } => {
                let serves = async |url: &str| wait_until_serving(url, fleet).await;
                Self::Other(router.start_in_front_of(&engines, setting, serves).await?.into())
            }
        })
    }
}

async fn wait_until_serving(url: &str, fleet: &Fleet) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIME_MAX;
    loop {
        match fleet.prompts.send(url, fleet.prompts.unique(16, 1)).await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            response => return response.map(drop),
        }
    }
}
