//! Finds out whether a tenant has a cache to keep from others.

use super::Tenants;
use crate::config::TenantConfig;

impl Tenants {
    /// Whether a tenant with another secret has access to what `own` uses. `grants` says that of a limited tenant's models.
    pub(crate) fn has_rival(&self, own: &TenantConfig, grants: impl Fn(&[String]) -> bool) -> bool {
        let Some(files) = &self.files else { return false };
        let roster = files.current();
        let own = roster.tenants.iter().find(|tenant| tenant.config.name == own.name);
        roster.tenants.iter().any(|other| {
            own.is_none_or(|own| own.secret != other.secret) && other.config.models.as_deref().is_none_or(&grants)
        })
    }
}
