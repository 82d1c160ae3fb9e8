//! The transfer domains of the nodes that engines run on, from a label of each node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::api::{ApiError, PodApi};

/// Interval at which the known nodes are read again. Their labels change seldom, and a watch would need the right to list all nodes.
const INTERVAL: Duration = Duration::from_secs(30);

/// The nodes of one query's Pods.
pub(super) struct NodeDomains {
    api: Arc<PodApi>,
    /// The key of the label; empty if no node is read.
    label: String,
    /// The label's value by the node's name.
    known: Mutex<BTreeMap<String, String>>,
}

impl NodeDomains {
    pub(super) fn new(api: Arc<PodApi>, label: &str) -> Self {
        Self {
            api,
            label: label.to_owned(),
            known: Mutex::default(),
        }
    }

    /// The domain of a node; empty without the label, and for a Pod that has no node yet.
    ///
    /// # Errors
    /// When an unknown node can't be read. Its engines must wait then, or they would be paired with any.
    pub(super) async fn of(&self, node: &str) -> Result<String, ApiError> {
        if self.label.is_empty() || node.is_empty() {
            return Ok(String::new());
        }
        if let Some(domain) = self.known.lock().get(node) {
            return Ok(domain.clone());
        }
        let domain = self.api.node_label(node, &self.label).await?.unwrap_or_default();
        self.known.lock().insert(node.to_owned(), domain.clone());
        Ok(domain)
    }

    /// Returns when the label of a known node has changed. Forgets deleted nodes, and keeps those that can't be read.
    pub(super) async fn changed(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut now = self.known.lock().clone();
            let mut has_changed = false;
            for (node, before) in now.clone() {
                match self.api.node_label(&node, &self.label).await {
                    Ok(Some(domain)) => {
                        has_changed |= domain != before;
                        now.insert(node, domain);
                    }
                    Ok(None) => {
                        now.remove(&node);
                        self.known.lock().remove(&node);
                    }
                    Err(error) => tracing::debug!(node, %error, "can't read the node's labels"),
                }
            }
            // Only now, because the caller may drop this future at any request, and would then miss the change.
            self.known.lock().extend(now);
            if has_changed {
                return;
            }
        }
    }
}
