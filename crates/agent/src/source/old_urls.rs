//! Removes what the index has under URLs that this agent advertised earlier, so that no worker is listed twice.
//!
//! The request names the agent and its URLs. The request can't name the id that a source had before: a restored or
//! rebuilt index gives the same id and incarnation to other sources.

use tokio_util::sync::CancellationToken;

use super::SourceContext;
use crate::config::EngineConfig;
use crate::engine_context::EngineContext;

/// Removes the agent's engines except `engines` each time that a source gets another id, until `stop` is cancelled.
pub(crate) async fn run(
    engines: Vec<EngineConfig>,
    context: SourceContext,
    agent: EngineContext,
    stop: CancellationToken,
) {
    let removing = async {
        loop {
            context.renumbered.notified().await;
            if let Err(error) = remove(&engines, &context, &agent).await {
                tracing::warn!(
                    %error,
                    "could not remove previous registrations; the index removes them when their leases expire"
                );
            }
        }
    };
    stop.run_until_cancelled(removing).await;
}

async fn remove(
    engines: &[EngineConfig],
    context: &SourceContext,
    agent: &EngineContext,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut served = Vec::with_capacity(engines.len());
    for engine in engines {
        served.push(agent.advertiser.url(engine).await?);
    }
    context.uplink.remove_unserved(&agent.agent, served, Vec::new()).await?;
    Ok(())
}
