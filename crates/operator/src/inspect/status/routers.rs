//! What `cairn status` shows of routers beyond what the index knows.

use cairn_cli::output;
use cairn_proto::v1::StatusReply;
use serde::de::IgnoredAny;

use super::revisions::{Comparison, is_rolling_out};
use crate::inspect::IndexAccess;
use crate::inspect::access::Routers;

/// Empty if no router was read.
#[derive(Default)]
pub(super) struct OfRouters {
    pub comparison: Option<Comparison>,
}

impl OfRouters {
    /// Reads the routers if one is named, or during a rollout. What fails there is only a warning.
    pub(super) async fn read(index: &IndexAccess, named: &[String], status: &StatusReply) -> anyhow::Result<Self> {
        let access = &index.access;
        // The router at the default address may belong to another cluster.
        let is_named = named.iter().any(|url| !url.is_empty()) || access.role_config()?.router.is_some();
        if !is_named && !is_rolling_out(status) {
            return Ok(Self::default());
        }
        let urls = if is_named {
            access.routers(named)
        } else {
            Ok(Vec::new())
        };
        let urls = urls.unwrap_or_else(|error| {
            output::note(format!("warning: {error:#}"));
            Vec::new()
        });
        let mut routers = Routers::discover(access, urls, Some((index, status))).await;
        if let Err(error) = routers.read::<IgnoredAny>(access, "status").await {
            output::note(format!("warning: continuing without the routers ({error:#})"));
        }
        routers.warn();
        Ok(Self {
            comparison: Comparison::read(&mut routers, access, status).await,
        })
    }
}
