//! The fields that the picker reads of an `InferenceObjective`, in any API version: the priority and the targeted
//! pools.

use std::collections::BTreeMap;

use serde::Deserialize;

/// API group of an `InferencePool`.
pub(super) const POOL_GROUP: &str = "inference.networking.k8s.io";

pub(super) type Labels = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Objective {
    pub metadata: Metadata,
    pub spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub name: String,
    pub labels: Option<Labels>,
    pub deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub priority: Option<i32>,
    /// The only way to name a pool before llm-d 1.0.
    pool_ref: Option<PoolRef>,
    pool_refs: Option<Vec<PoolRef>>,
    pool_selector: Option<Selector>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PoolRef {
    group: String,
    name: String,
}

/// A label selector of Kubernetes. All terms must match.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Selector {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<Expression>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Expression {
    key: String,
    operator: String,
    values: Option<Vec<String>>,
}

impl Spec {
    /// Whether the objective names any pool in a field that this router knows.
    pub(super) fn has_target(&self) -> bool {
        self.pool_ref.is_some() || self.pool_refs.is_some() || self.has_selector()
    }

    pub(super) fn has_selector(&self) -> bool {
        self.pool_selector.is_some()
    }

    /// Whether the objective applies to a pool in the same namespace. No selector matches while the pool's `labels` are
    /// unknown.
    pub(super) fn targets(&self, pool: &str, labels: Option<&Labels>) -> bool {
        let listed = self.pool_refs.iter().flatten();
        let listed = listed.filter(|named| matches!(named.group.as_str(), "" | POOL_GROUP));
        let selected = self.pool_selector.as_ref().zip(labels);
        listed.chain(&self.pool_ref).any(|named| named.name == pool)
            || selected.is_some_and(|(selector, labels)| selector.matches(labels))
    }
}

impl Selector {
    fn matches(&self, labels: &Labels) -> bool {
        let mut required = self.match_labels.iter().flatten();
        required.all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().flatten().all(|term| term.matches(labels))
    }
}

impl Expression {
    fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        let is_listed = self.values.iter().flatten().any(|listed| Some(listed) == value);
        match self.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            // As in llm-d, an invalid selector matches no pool.
            _ => false,
        }
    }
}
