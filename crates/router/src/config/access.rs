//! Which credentials the settings require of a router's clients.

use std::net::SocketAddr;

use super::{Config, ConfigError, Follow};

impl Config {
    /// Whether the router has something that not every client may use. A proxy on the router's host may publish such a
    /// router, so a connection from loopback proves nothing.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        self.has_tenants()
            || self.has_engine_key()
            || !self.engine_admin_key_file.is_empty()
            || self.may_have_key_check()
            || self.security.tls_client_ca_file.is_some()
    }

    /// Whether clients must send the engines' key, unless they are tenants or another router approves them.
    pub(crate) fn checks_engine_keys(&self) -> bool {
        self.has_engine_key() && !self.engines_check_keys && !self.training.enabled
    }

    /// Whether another router may decide about the clients of some pool.
    fn may_have_key_check(&self) -> bool {
        let mut urls = self.pool.iter().map(|pool| &pool.pass_through_url);
        let has_url = !self.pass_through_url.is_empty() || urls.any(|url| !url.is_empty());
        has_url && self.other_router_checks_keys(self.has_tenants())
    }

    /// Whether only this host reaches `listen`.
    pub(crate) fn is_local(&self) -> bool {
        let address = self.listen.parse::<SocketAddr>();
        address.is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    /// Whether tenants may use a decoded path that routers don't know.
    pub(crate) fn is_tenant_path(&self, path: &str) -> bool {
        self.tenant_paths.iter().any(|named| {
            let rest = path.strip_prefix(named.trim_end_matches('/'));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }

    /// Whether other hosts could use the router without any credential, although it isn't meant to be open.
    pub(crate) fn is_exposed(&self) -> bool {
        let has_credential = self.has_tenants()
            || self.has_engine_key()
            || self.has_key_check_for_all_pools()
            || self.security.tls_client_ca_file.is_some()
            || self.training.enabled;
        !has_credential && !self.open && !self.is_local()
    }

    /// Rejects an exposed router. One whose tenants may come later serves only those instead.
    pub(crate) fn validate_exposure(&self) -> Result<(), ConfigError> {
        if !self.is_exposed() || self.follow == Follow::Cluster || !self.fleet_file.is_empty() {
            return Ok(());
        }

        let problem = "other hosts can reach this router, and it would serve every client; add a [[tenant]], set \
                       engine_api_key_file, security.tls_client_ca_file or, with a top-level pass_through_url, \
                       pass_through_checks_keys = true, or set open = true to serve everybody";
        Err(ConfigError::new("open", problem.into()))
    }

    pub(super) fn validate_tenant_paths(&self) -> Result<(), ConfigError> {
        let is_invalid = |path: &String| !path.starts_with("/v1/") || path.contains(['*', '?', '{']);
        let Some(i) = self.tenant_paths.iter().position(is_invalid) else {
            return Ok(());
        };
        let problem = "is not a path below /v1/; write one such as \"/v1/videos\", which includes its subpaths";
        Err(ConfigError::new(&format!("tenant_paths[{i}]"), problem.into()))
    }

    fn has_engine_key(&self) -> bool {
        !self.engine_api_key_file.is_empty() || self.engine.iter().any(|engine| !engine.api_key_file.is_empty())
    }

    /// Whether another router decides about the clients of every pool, also of those that appear later. The default doesn't
    /// count: it changes with the last tenant, and that router may check nothing.
    fn has_key_check_for_all_pools(&self) -> bool {
        !self.pass_through_url.is_empty() && self.pass_through_checks_keys == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Config {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn remote_router_needs_a_credential_or_open() {
        let passing = "pass_through_url = 'http://a'\npolicy = 'pass-through'";
        for (text, may_start) in [
            ("", false),
            ("open = true", true),
            ("tenants_file = 'a'", true),
            ("engine_api_key_file = 'a'", true),
            ("engine = [{ url = 'http://a', api_key_file = 'a' }]", true),
            ("security.tls_client_ca_file = 'a'", true),
            ("training.enabled = true", true),
            ("operator_token_file = 'a'", false),
            ("engines_check_keys = true", false),
            (passing, false),
            ("engine_admin_key_file = 'a'", false),
            ("pass_through_url = 'http://a'", false),
            ("pass_through_url = 'http://a'\npass_through_checks_keys = true", true),
            (&format!("{passing}\npass_through_checks_keys = false"), false),
        ] {
            let remote = config(&format!("listen = '0.0.0.0:1'\n{text}"));
            assert_eq!(remote.validate_exposure().is_ok(), may_start, "{text}");
            config(text).validate_exposure().unwrap();
        }
    }

    #[test]
    fn tenant_path_includes_only_its_subpaths() {
        let named = config("tenant_paths = ['/v1/videos/']");
        assert!(named.is_tenant_path("/v1/videos") && named.is_tenant_path("/v1/videos/a/content"));
        assert!(!named.is_tenant_path("/v1/videos_admin") && !named.is_tenant_path("/v1/images"));
        for path in ["/sleep", "v1/videos", "/v1/videos/*", ""] {
            let error = config(&format!("tenant_paths = ['{path}']")).validate().unwrap_err();
            assert_eq!(error.field, "tenant_paths[0]");
        }
    }
}
