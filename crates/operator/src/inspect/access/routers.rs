//! Finds out which of several routers are up, so that a command can leave out the others.

use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use cairn_cli::{http, output};
use cairn_net::http::Limits;
use futures::future::join_all;

use super::{AccessArgs, tls_access};

/// A router that hangs delays a command by this time.
const PROBE: Limits = Limits {
    time: Duration::from_secs(3),
    bytes: 1 << 20,
};

/// The routers that the user has named, in the user's order.
#[derive(Debug, Default)]
pub struct ProbedRouters {
    /// Base URLs; at least one.
    pub up: Vec<String>,
    /// Base URLs, each with the error.
    pub down: Vec<(String, String)>,
}

impl AccessArgs {
    /// Like [`AccessArgs::probe_routers`], with a warning for each router that is down.
    pub async fn live_routers(&self, named: &[String]) -> anyhow::Result<ProbedRouters> {
        let routers = self.probe_routers(named).await?;
        for (url, error) in &routers.down {
            output::note(format!("warning: continuing without the router {url} ({error})"));
        }
        Ok(routers)
    }

    /// Probes all of [`AccessArgs::routers`] at once, without a token. A single router counts as up.
    pub async fn probe_routers(&self, named: &[String]) -> anyhow::Result<ProbedRouters> {
        let (urls, mut routers) = (self.routers(named)?, ProbedRouters::default());
        if urls.len() == 1 {
            routers.up = urls;
            return Ok(routers);
        }
        let security = self.security()?;
        let results = join_all(urls.iter().map(|url| probe(url, tls_access(&security)))).await;
        for (url, result) in urls.into_iter().zip(results) {
            match result {
                Ok(_) => routers.up.push(url),
                Err(error) => routers.down.push((url, format!("{error:#}"))),
            }
        }
        if routers.up.is_empty() {
            let errors = Vec::from_iter(routers.down.iter().map(|(url, error)| format!("{url} ({error})")));
            bail!(
                "no router responds: {}; check --router, and --tls-ca-file for https",
                errors.join(", ")
            );
        }
        Ok(routers)
    }
}

/// Sends no token. Returns whether the response is that of a router.
pub(super) async fn probe(url: &str, access: http::Access<'_>) -> anyhow::Result<bool> {
    let request = ::http::Request::get(format!("{url}/livez"));
    let mut response = http::client(url, access)?.send(request, Bytes::new(), PROBE).await?;
    let status = response.status;
    // A proxy responds so for a router that is down.
    ensure!(!status.is_server_error(), "status {status}");
    Ok(response.bytes().await.is_ok_and(|body| body == b"live\n"))
}
