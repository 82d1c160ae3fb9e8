//! Finds the settings with which a router can't run.

use std::net::SocketAddr;

use cairn_routing::PolicyConfig;

use super::{Config, ConfigError, PASS_THROUGH, routing_policy};
use crate::runtime::io_threads::IO_THREADS_MAX;

impl Config {
    /// Two settings whose addresses can't both be bound.
    fn shared_port(&self) -> Option<(&'static str, &'static str)> {
        let all = [
            ("listen", &self.listen),
            ("metrics_listen", &self.metrics_listen),
            ("picker.listen", &self.picker.listen),
            ("picker.health_listen", &self.picker.health_listen),
        ];
        let all = all.map(|(field, text)| (field, text.parse::<SocketAddr>().ok().filter(|at| at.port() != 0)));
        let overlap = |(a, b): (SocketAddr, SocketAddr)| {
            let is_any = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
            a.port() == b.port() && (a.ip() == b.ip() || is_any)
        };
        all.iter().enumerate().find_map(|(at, (field, address))| {
            let (other, _) = all[..at]
                .iter()
                .find(|(_, other)| address.zip(*other).is_some_and(overlap))?;
            Some((*field, *other))
        })
    }

    fn validate_pass_through(&self) -> Result<(), ConfigError> {
        let host = &self.pass_through_host;
        if !host.is_empty() && (host.contains('@') || host.parse::<http::uri::Authority>().is_err()) {
            let problem = "is not a host name; write one such as \"llm.example.com\", without a scheme or path";
            return Err(ConfigError::new("pass_through_host", problem.into()));
        }
        if let Some(i) = self
            .pass_through_paths
            .iter()
            .position(|path| !path.starts_with('/') || path.contains('*'))
        {
            let problem = "is not the start of a path; write one such as \"/key/\", or \"/\" for all";
            return Err(ConfigError::new(&format!("pass_through_paths[{i}]"), problem.into()));
        }
        let has_url =
            !self.pass_through_url.is_empty() || self.pool.iter().any(|pool| !pool.pass_through_url.is_empty());
        if self.pass_through_checks_keys == Some(true) && !has_url && !self.has_tenants() {
            let problem = "is true, but nobody would check keys; set pass_through_url or add tenants, or remove it";
            return Err(ConfigError::new("pass_through_checks_keys", problem.into()));
        }
        let own = ("pass_through_url".to_owned(), &self.pass_through_url, &self.policy);
        let of_pools = self.pool.iter().enumerate();
        let of_pools = of_pools.map(|(i, pool)| {
            (
                format!("pool[{i}].pass_through_url"),
                &pool.pass_through_url,
                &pool.policy,
            )
        });
        for (field, text, policy) in std::iter::once(own).chain(of_pools) {
            let url = url::Url::parse(text).ok();
            let has_more = |url: &url::Url| url.password().or(url.query()).or(url.fragment()).is_some();
            let problem = match &url {
                _ if text.is_empty() && (policy != PASS_THROUGH || !self.pass_through_url.is_empty()) => continue,
                _ if text.is_empty() => "is missing, but the policy is pass-through; write the other router's base URL",
                Some(url) if url.host_str().is_some_and(cairn_net::security::names_link_local) => {
                    "is a link-local or metadata address; write another address of that router"
                }
                Some(url) if !has_more(url) && check_url(&field, text).is_ok() && text.parse::<http::Uri>().is_ok() => {
                    continue;
                }
                Some(_) | None => {
                    "is not a base URL; write one such as \"http://old-router:8000\", without a password or query"
                }
            };
            return Err(ConfigError::new(&field, problem.into()));
        }
        Ok(())
    }

    /// Checks all fields without using the network or reading files.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let wrong = |field: &str, problem: String| {
            Err(ConfigError {
                field: field.into(),
                problem,
            })
        };
        if self.listen.parse::<SocketAddr>().is_err() {
            return wrong(
                "listen",
                format!(
                    "{:?} is not an IP address with a port; write one such as \"127.0.0.1:8080\"",
                    self.listen
                ),
            );
        }
        if !self.metrics_listen.is_empty() && self.metrics_listen.parse::<SocketAddr>().is_err() {
            return wrong(
                "metrics_listen",
                format!(
                    "{:?} is not an IP address with a port; write one such as \"127.0.0.1:9090\", or \"\" for none",
                    self.metrics_listen
                ),
            );
        }
        if let Some((field, problem)) = self.picker.problem(self.security.tls_cert_file.is_some()) {
            return wrong(field, problem);
        }
        self.validate_follow()?;
        self.validate_training()?;
        self.validate_pass_through()?;
        self.validate_tenant_paths()?;
        super::TenantConfig::validate_keys(&self.tenant)?;
        if let Some((field, other)) = self.shared_port() {
            return wrong(field, format!("has the same port as {other}; choose another one"));
        }
        if let Err(error) = PolicyConfig::by_name(routing_policy(&self.policy)) {
            return wrong("policy", format!("{error}. There is also {PASS_THROUGH}"));
        }
        if let Err(error) = PolicyConfig::from_label(&self.shadow_policy) {
            return wrong("shadow_policy", error.to_string());
        }
        if !self.session_header.is_empty() && http::HeaderName::try_from(&self.session_header).is_err() {
            return wrong(
                "session_header",
                "is not the name of a header; write one such as \"x-thread-id\"".into(),
            );
        }
        for (i, index) in self.index.iter().enumerate() {
            let with_scheme = if index.contains("://") {
                index.clone()
            } else {
                format!("http://{index}")
            };
            check_url(&format!("index[{i}]"), &with_scheme)?;
        }
        for (i, engine) in self.engine.iter().enumerate() {
            check_url(&format!("engine[{i}].url"), &engine.url)?;
            let host = url::Url::parse(&engine.url).ok();
            let host = host.as_ref().and_then(url::Url::host_str);
            if !engine.allow_link_local && host.is_some_and(cairn_net::security::names_link_local) {
                let problem =
                    "is a link-local or metadata address; if an engine has this address, set allow_link_local = true";
                return wrong(&format!("engine[{i}].url"), problem.into());
            }
            if engine.parsed_role().is_none() {
                return wrong(
                    &format!("engine[{i}].role"),
                    format!(
                        "{:?} is not a role; write \"both\", \"prefill\" or \"decode\"",
                        engine.role
                    ),
                );
            }
            let address = engine.bootstrap.parse::<http::uri::Authority>();
            let is_valid = engine.role == "prefill" && address.is_ok_and(|address| address.port().is_some());
            if !engine.bootstrap.is_empty() && !is_valid {
                let problem = "must be HOST:PORT, such as \"10.0.0.5:8998\", and needs role = \"prefill\"";
                return wrong(&format!("engine[{i}].bootstrap"), problem.into());
            }
            if let Err(problem) = cairn_index::check_transfer_domain(&engine.transfer_domain) {
                return wrong(&format!("engine[{i}].transfer_domain"), problem);
            }
            if engine.ranks == 0 || engine.ranks > RANKS_MAX {
                return wrong(&format!("engine[{i}].ranks"), format!("must be 1 to {RANKS_MAX}"));
            }
            if self.engine[..i].iter().any(|other| other.url == engine.url) {
                return wrong(
                    &format!("engine[{i}].url"),
                    format!("{} is listed twice; remove one", engine.url),
                );
            }
        }
        for (i, origin) in self.cors_origins.iter().enumerate() {
            let parsed = url::Url::parse(origin);
            if origin != "*" && !parsed.is_ok_and(|url| url.origin().ascii_serialization() == *origin) {
                return wrong(
                    &format!("cors_origins[{i}]"),
                    format!(
                        "{origin:?} is not an origin; write scheme and host such as \"https://chat.example\", or \"*\""
                    ),
                );
            }
        }
        self.validate_pools()?;
        for (field, value, min) in [
            ("max_body_bytes", self.max_body_bytes as u64, 1_024),
            (
                "body_memory_bytes",
                self.body_memory_bytes as u64,
                self.max_body_bytes as u64,
            ),
            ("body_timeout_ms", self.body_timeout_ms, 1),
            ("max_connections", self.max_connections as u64, 1),
            ("idle_timeout_ms", self.idle_timeout_ms, 1_000),
            ("connect_timeout_ms", self.connect_timeout_ms, 1),
            ("health_check_interval_ms", self.health_check_interval_ms, 50),
        ] {
            if value < min {
                return wrong(field, format!("{value} is too small; write at least {min}"));
            }
        }
        if self.io_threads > IO_THREADS_MAX {
            return wrong(
                "io_threads",
                format!(
                    "{} is too large; write at most {IO_THREADS_MAX}, or 0 for one thread per core",
                    self.io_threads
                ),
            );
        }
        Ok(())
    }

    /// Checks that the router can learn of an engine.
    pub(crate) fn validate_sources(&self) -> Result<(), ConfigError> {
        if self.index.is_empty() && self.engine.is_empty() && !self.training.enabled {
            let problem = "no index node and no engine is configured; write for example index = \
                           [\"http://127.0.0.1:7400\"], or list engines under [[engine]]";
            return Err(ConfigError::new("index", problem.to_string()));
        }
        Ok(())
    }

    /// Checks the names and policies under `[[pool]]`.
    pub(crate) fn validate_pools(&self) -> Result<(), ConfigError> {
        let wrong = |field: &str, problem: String| Err(ConfigError::new(field, problem));
        let mut names = std::collections::HashSet::<&String>::from_iter(self.pool.iter().map(|pool| &pool.name));
        for (i, pool) in self.pool.iter().enumerate() {
            if let Some(alias) = pool
                .aliases
                .iter()
                .find(|alias| alias.trim().is_empty() || !names.insert(alias))
            {
                return wrong(
                    &format!("pool[{i}].aliases"),
                    format!("{alias:?} is empty or in use; give each name to one pool, once"),
                );
            }
            if pool.name.is_empty() {
                return wrong(
                    &format!("pool[{i}].name"),
                    "is missing; write the name of the pool to configure".into(),
                );
            }
            if let Err(error) = PolicyConfig::by_name(routing_policy(&pool.policy)) {
                return wrong(&format!("pool[{i}].policy"), error.to_string());
            }
        }
        Ok(())
    }
}

/// Maximum number of ranks of an engine; more than any has.
const RANKS_MAX: u32 = 1_024;

fn check_url(field: &str, text: &str) -> Result<(), ConfigError> {
    let valid = url::Url::parse(text)
        .is_ok_and(|url| matches!(url.scheme(), "http" | "https") && url.host().is_some() && url.username().is_empty());
    if valid {
        return Ok(());
    }
    Err(ConfigError {
        field: field.into(),
        problem: format!("{text:?} is not a base URL; write one such as \"http://127.0.0.1:8000\""),
    })
}
