//! The tier's configuration.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cairn_net::security::{Security, SecurityError, names_link_local};
use cairn_telemetry::TelemetryConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::memory::Memory;

/// Maximum number of users.
const USERS_MAX: usize = 256;
/// Maximum number of configured siblings; a DNS name with many addresses counts once.
const SIBLINGS_MAX: usize = 1_024;
/// Smallest memory for values in MiB.
const MEMORY_MIB_MIN: u64 = 16;
/// Largest memory for values in MiB: 64 TiB.
const MEMORY_MIB_MAX: u64 = 64 << 20;

/// The tier's configuration file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Address for engines. Outside loopback, it needs a `[[user]]` section.
    pub listen: SocketAddr,
    /// Whether that port uses TLS if `[security]` has a certificate. LMCache's adapter then needs `"tls_enable": true`.
    /// Without TLS, restrict who can reach the port.
    pub tls: bool,
    /// Memory for values in MiB: stored values and, up to an eighth, values in transfer. The process needs about 100
    /// MiB more. The eighth is at most 1 GiB, and limits the size of a value (512 MiB at most).
    pub memory_mib: u64,
    /// How long a value that `EXISTS` found is kept for the `GET` that follows. At most half of the memory can be reserved in
    /// this way; beyond that, `EXISTS` reports values as missing.
    pub lease_ms: u64,
    /// Tiers of other hosts as `host:port`, to look up missing values. All addresses of a DNS name are used, except this host's
    /// own.
    pub siblings: Vec<String>,
    /// Interval at which the addresses of siblings and the filters of their keys are read again.
    pub sibling_refresh_ms: u64,
    /// Longest delay of a command by siblings.
    pub sibling_timeout_ms: u64,
    /// The users. Each has keys of its own. Without any, everybody on this host is the user `default`.
    #[serde(rename = "user")]
    pub users: Vec<UserConfig>,
    /// Metrics port.
    pub metrics: MetricsConfig,
    /// TLS files, and tokens for the metrics port.
    pub security: Security,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

/// A user of the tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UserConfig {
    /// Name for `AUTH`. `default` is the user of clients that send only a password.
    #[schemars(example = &"default")]
    pub name: String,
    /// File with a password from `openssl rand -hex 32`; two during a rotation, one a line. The first one is sent to siblings.
    #[schemars(example = "/etc/cairn/tier-password")]
    pub password_file: PathBuf,
    /// The user's quota in MiB: reserved for this user's values, and also their limit. Users without a quota share the
    /// remaining memory. One value may take half of the quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 1024)]
    pub memory_mib: Option<u64>,
}

/// The `[metrics]` section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MetricsConfig {
    /// Address of the HTTP port for `/metrics`, `/livez`, `/readyz` and `/status`. Port 0: any free port.
    pub listen: SocketAddr,
}

impl Default for MetricsConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 6380)),
            tls: true,
            memory_mib: 4_096,
            lease_ms: 10_000,
            siblings: Vec::new(),
            sibling_refresh_ms: 2_000,
            sibling_timeout_ms: 1_000,
            users: Vec::new(),
            metrics: MetricsConfig::default(),
            security: Security::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

/// An invalid configuration. The message says what to change.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A field has an invalid value.
    #[error("{field}: {fault}")]
    Field {
        /// Name of the field, as written in the file.
        field: String,
        /// What is wrong with the value, and what to write.
        fault: String,
    },
    /// The files in `[security]` are incomplete for the configured addresses.
    #[error("[security]: {0}")]
    Security(#[from] SecurityError),
}

pub(crate) fn field(field: impl Into<String>, fault: impl Into<String>) -> ConfigError {
    ConfigError::Field {
        field: field.into(),
        fault: fault.into(),
    }
}

impl Config {
    /// Checks all values. Opens no file and no connection.
    ///
    /// # Errors
    /// Names the first invalid field and the remedy.
    pub fn validate(&self) -> Result<(), ConfigError> {
        for (name, value, min, max) in [
            ("memory_mib", self.memory_mib, MEMORY_MIB_MIN, MEMORY_MIB_MAX),
            ("lease_ms", self.lease_ms, 10, 3_600_000),
            ("sibling_refresh_ms", self.sibling_refresh_ms, 100, 600_000),
            ("sibling_timeout_ms", self.sibling_timeout_ms, 10, 60_000),
        ] {
            if !(min..=max).contains(&value) {
                return Err(field(name, format!("is {value}; it must be from {min} to {max}")));
            }
        }
        self.validate_users()?;
        self.validate_siblings()?;
        if !is_loopback(self.listen.ip()) && self.users.is_empty() {
            return Err(field(
                "listen",
                format!(
                    "{} can be reached from other hosts, and there is no password; add a [[user]] section with a name and a \
                     password_file, or listen on 127.0.0.1",
                    self.listen
                ),
            ));
        }
        self.security.validate()?;
        self.security.check_metrics_bind(self.metrics.listen)?;
        Ok(())
    }

    /// Whether the port for engines uses TLS. So do the siblings' ports.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.tls && self.security.tls_cert_file.is_some()
    }

    fn validate_users(&self) -> Result<(), ConfigError> {
        if self.users.len() > USERS_MAX {
            return Err(field("user", format!("there are more than {USERS_MAX} users")));
        }
        let mut names = BTreeSet::new();
        for (i, user) in self.users.iter().enumerate() {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            if user.name.is_empty() || user.name.len() > 64 || !user.name.bytes().all(allowed) {
                return Err(field(
                    format!("user[{i}].name"),
                    "must have 1 to 64 letters, digits or -_. characters",
                ));
            }
            if !names.insert(&user.name) {
                return Err(field(
                    format!("user[{i}].name"),
                    format!("{:?} is listed twice", user.name),
                ));
            }
            if user.memory_mib == Some(0) {
                return Err(field(
                    format!("user[{i}].memory_mib"),
                    "is 0; remove it to let the user share memory with others",
                ));
            }
        }
        let quotas = self.users.iter().filter_map(|user| user.memory_mib);
        let reserved = quotas.fold(0, u64::saturating_add);
        let available = Memory::new(self.memory_mib << 20).stored_max() >> 20;
        let shares = self.users.iter().any(|user| user.memory_mib.is_none());
        if reserved > available || (shares && reserved == available) {
            return Err(field(
                "user",
                format!(
                    "the users' memory_mib add up to {reserved}, but stored values may use {available} of memory_mib = {}; the \
                     rest is for values that are being received or sent",
                    self.memory_mib
                ),
            ));
        }
        Ok(())
    }

    fn validate_siblings(&self) -> Result<(), ConfigError> {
        if self.siblings.len() > SIBLINGS_MAX {
            return Err(field(
                "siblings",
                format!("has more than {SIBLINGS_MAX} addresses; use a DNS name that has all of them"),
            ));
        }
        for sibling in &self.siblings {
            let Some((host, _)) = host_and_port(sibling) else {
                return Err(field(
                    "siblings",
                    format!("{sibling:?} is invalid; write HOST:PORT, such as \"10.0.0.6:6380\""),
                ));
            };
            if names_link_local(host) {
                return Err(field(
                    "siblings",
                    format!("{sibling:?} is a link-local or cloud metadata address"),
                ));
            }
            let loopback = host == "localhost" || host.parse().is_ok_and(is_loopback);
            if !loopback && self.users.is_empty() {
                return Err(field(
                    "siblings",
                    "needs a password, because siblings on other hosts require one; add the same [[user]] section to all tiers",
                ));
            }
        }
        if !self.siblings.is_empty() && self.uses_tls() && self.security.tls_ca_file.is_none() {
            return Err(field(
                "security.tls_ca_file",
                "is required with siblings and TLS; name the authority that signed the certificates of the tiers",
            ));
        }
        Ok(())
    }
}

/// Whether only this host reaches an address.
pub(crate) fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Splits `host:port` or `[::1]:port`.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port > 0)?;
    let host = match host.strip_prefix('[') {
        Some(host) => host.strip_suffix(']').filter(|host| host.contains(':'))?,
        None if host.contains(':') => return None,
        None => host,
    };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    (!host.is_empty() && host.len() <= 253 && host.bytes().all(allowed)).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "[[user]]\nname = \"default\"\npassword_file = \"/p\"\n";

    fn check(text: &str, part: &str) {
        let config: Config = toml::from_str(text).unwrap();
        let error = config.validate().expect_err(text).to_string();
        assert!(error.contains(part), "{text}: {error}");
    }

    #[test]
    fn other_hosts_need_a_password() {
        check("listen = \"0.0.0.0:6380\"", "password");
        check("listen = \"[::ffff:10.0.0.1]:6380\"", "password");
        check("siblings = [\"10.0.0.6:6380\"]", "password");
        check("[metrics]\nlisten = \"0.0.0.0:9100\"", "cluster_token_file");
        let text = format!("listen = \"0.0.0.0:6380\"\nsiblings = [\"tier.default:6380\", \"[fd00::1]:6380\"]\n{USER}");
        toml::from_str::<Config>(&text).unwrap().validate().unwrap();
        toml::from_str::<Config>("siblings = [\"127.0.0.1:6381\"]")
            .unwrap()
            .validate()
            .unwrap();
    }

    #[test]
    fn invalid_values_are_named() {
        check("memory_mib = 1", "memory_mib");
        check("lease_ms = 0", "lease_ms");
        check(&format!("siblings = [\"169.254.169.254:80\"]\n{USER}"), "link-local");
        for sibling in ["10.0.0.6", "10.0.0.6:0", "::1:6380", "http://x:80", ":6380", "a b:1"] {
            check(&format!("siblings = [\"{sibling}\"]\n{USER}"), "HOST:PORT");
        }
        check(&format!("{USER}{USER}"), "twice");
        check("[[user]]\nname = \"a b\"\npassword_file = \"/p\"", "user[0].name");
        check(&format!("memory_mib = 1024\n{USER}memory_mib = 1000"), "896");
        check(&format!("{USER}memory_mib = 0"), "memory_mib");
        let user = |name: &str| {
            format!(
                "[[user]]\nname = \"{name}\"\npassword_file = \"/p\"\nmemory_mib = {}\n",
                i64::MAX
            )
        };
        check(&["a", "b", "c"].map(user).concat(), "add up to");
        let tls = "[security]\ntls_cert_file = \"/c\"\ntls_key_file = \"/k\"";
        check(&format!("siblings = [\"a:1\"]\n{USER}{tls}"), "tls_ca_file");
    }
}
