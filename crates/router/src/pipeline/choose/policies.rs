//! Selects the policy for a pool's requests, and says which inputs the policies need.

use cairn_routing::PolicyConfig;

use crate::config::{Config, PASS_THROUGH, routing_policy};
use crate::fleet::pool::Pool;

/// Name of the policy that routes a pool's requests.
pub(crate) fn pool_policy_name<'a>(config: &'a Config, pool: &'a Pool) -> &'a str {
    routing_policy(setting(config, pool))
}

/// Whether a pool's requests should go to another router.
pub(crate) fn passes_through(config: &Config, pool: &Pool) -> bool {
    setting(config, pool) == PASS_THROUGH
}

/// Whether the other router keeps its other duties for a pool, whoever routes: checking keys, and serving names that Cairn lacks.
/// Neither a trial nor `cairn policy` ends that, if the configuration says `pass-through`.
pub(crate) fn is_behind_other_router(config: &Config, pool: Option<&Pool>) -> bool {
    stays_behind_other_router(config, pool) || pool.is_some_and(|pool| passes_through(config, pool))
}

/// Whether [`is_behind_other_router`] holds under any policy of the cluster.
pub(crate) fn stays_behind_other_router(config: &Config, pool: Option<&Pool>) -> bool {
    let policy = pool
        .map(|pool| &pool.settings.policy)
        .filter(|policy| !policy.is_empty());
    config.pass_through_checks_keys == Some(true) || policy.unwrap_or(&config.policy) == PASS_THROUGH
}

/// The policy under `[[pool]]`, else the cluster's, else the router's default.
fn setting<'a>(config: &'a Config, pool: &'a Pool) -> &'a str {
    [&pool.settings.policy, &pool.policy]
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or(&config.policy)
}

/// The policy that routes a pool's requests, with the configured parameters.
///
/// # Errors
/// The cluster's policy is unknown to this router, or a parameter is invalid.
pub(crate) fn pool_policy(config: &Config, pool: &Pool) -> Result<PolicyConfig, String> {
    pool.settings.with_options(pool_policy_name(config, pool))
}

/// Whether a policy that evaluates a request reads the prompt's text. A request is evaluated by `selected`, the policy
/// that was selected for this request alone, or else by the pool's policy; and by the shadow policy.
pub(crate) fn read_text(config: &Config, pool: &Pool, selected: Option<&str>) -> bool {
    let live = selected.unwrap_or_else(|| pool_policy_name(config, pool));
    // If the cluster's policy is unknown to this router, the pool's previous policy stays in use, which may read the
    // text.
    let reads_text = |name: &str| PolicyConfig::by_name(name).map_or(true, |policy| policy.reads_text());
    let shadow = config.shadow_policy.split(':').next().unwrap_or_default();
    reads_text(live) || reads_text(shadow)
}
