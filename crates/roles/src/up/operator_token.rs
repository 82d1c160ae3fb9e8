//! The operators' token for routers that don't trust loopback, and whose settings name no token.

use std::path::Path;

use cairn_router::{Config, Follow, stays_closed};
use tempfile::NamedTempFile;

use super::secret_copy;

/// Writes a new token into the folder of the generated configurations. The file is deleted on drop.
pub fn make_if_needed(routers: &Config, data: &Path) -> anyhow::Result<Option<NamedTempFile>> {
    // Any apply may add tenants.
    let is_closed = routers.has_credentials() || stays_closed(routers) || routers.follow == Follow::Cluster;
    if !is_closed || routers.effective_security().operator_token_file.is_some() {
        return Ok(None);
    }
    let token = format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>());
    secret_copy::write(&data.join("config"), "operator-token", &token).map(Some)
}
