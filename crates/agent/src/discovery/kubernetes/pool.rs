//! The fields that the agent reads of an `InferencePool` (`inference.networking.k8s.io/v1`): the Pod selector and the
//! ports.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::api::{ApiError, parse};
use crate::config::MAX_POD_PORTS;

/// The Pods and ports of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InferencePool {
    /// Label selector, for the pool's own namespace.
    pub selector: String,
    pub ports: Vec<u16>,
}

#[derive(Deserialize)]
struct Object {
    spec: Spec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    selector: Selector,
    target_ports: Vec<Port>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Port {
    number: std::num::NonZeroU16,
}

impl InferencePool {
    /// Reads the object as returned by the API.
    ///
    /// # Errors
    /// When the pool has no ports, or no labels: every Pod would be an engine.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, ApiError> {
        let Object { spec } = parse(bytes)?;
        let labels = spec.selector.match_labels;
        if labels.is_empty() || !(1..=MAX_POD_PORTS).contains(&spec.target_ports.len()) {
            return Err(ApiError::Unusable(format!(
                "an InferencePool needs labels in selector.matchLabels, and 1 to {MAX_POD_PORTS} targetPorts"
            )));
        }
        let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Ok(Self {
            selector: labels.join(","),
            ports: spec.target_ports.iter().map(|port| port.number.get()).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(labels: &Value, ports: &Value) -> Result<InferencePool, ApiError> {
        let pool = json!({"spec": {"selector": {"matchLabels": labels}, "targetPorts": ports, "appProtocol": "http"}});
        InferencePool::read(pool.to_string().as_bytes())
    }

    #[test]
    fn pool_needs_labels_and_ports() {
        let (labels, ports) = (json!({"b": "2", "a": "1"}), json!([{"number": 8000}, {"number": 8001}]));
        let pool = read(&labels, &ports).unwrap();
        assert_eq!((&*pool.selector, &*pool.ports), ("a=1,b=2", &[8000, 8001][..]));
        read(&json!({}), &ports).unwrap_err();
        for ports in [
            json!([]),
            json!(null),
            json!([{"number": 0}]),
            json!([{"number": 70_000}]),
        ] {
            read(&labels, &ports).unwrap_err();
        }
    }
}
