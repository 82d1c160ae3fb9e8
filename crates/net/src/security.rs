//! Tokens and TLS, loaded from files and used for every port of every role.
//!
//! Outside loopback, both are required to open a port or to connect to one. [`Security::check_bind`] and
//! [`Credentials::client_channel`] check that, and the errors name the missing settings. [`Credentials::watch`] reads
//! changed files again, so all code here fetches the current content on demand, and keeps no copy.

mod accept;
mod access;
mod agent_port;
mod auth;
mod caller;
mod channel;
mod connect;
mod credentials;
mod expiry;
mod file_reader;
mod files;
mod handshake_error;
mod link_local;
mod log_limit;
mod metrics_port;
mod reloaded;
mod rule;
mod secret;
mod text_file;
mod tls;
mod token;
mod token_files;
mod watch;

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use access::{Callers, Guarded};
pub use auth::ClientAuth;
pub use caller::Caller;
pub use channel::AuthChannel;
pub use credentials::Credentials;
pub use file_reader::{FileContent, FileReader};
pub use link_local::{is_link_local, names_link_local};
pub use metrics_port::{Admits, CurrentTls};
pub use reloaded::{CredentialFiles, Reloaded};
pub use secret::{INVALID_LINES, Secret, SecretFile, SecretSet};
pub use text_file::{
    read_secret_to_send, read_small_text_file, read_text_file, read_valid_secret, without_byte_order_mark,
};
pub use token::equals_secret;

/// Maximum number of tokens or passwords in a file. A rotation needs two.
pub const TOKENS_MAX: usize = 8;
/// Largest token, certificate or key file in bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// The `[security]` section of every role's configuration.
///
/// A token file has one token a line, and may have comments. All are accepted, and the first one is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Security {
    /// File with the cluster token, which admits every call. Make a token with `openssl rand -hex 32`. A token file may have
    /// several, one a line: all are accepted, and the first one is sent. All files of this section are read again when they
    /// change.
    #[schemars(example = "/etc/cairn/token")]
    pub cluster_token_file: Option<PathBuf>,
    /// File with the agents' token. Agents send it instead of the cluster token; index nodes accept it.
    #[schemars(example = "/etc/cairn/agent-token")]
    pub agent_token_file: Option<PathBuf>,
    /// File with the routers' token. Routers send it instead of the cluster token; index nodes accept it.
    #[schemars(example = "/etc/cairn/router-token")]
    pub router_token_file: Option<PathBuf>,
    /// File with the operators' token, for operator commands and for the metrics port, which also accepts the cluster token.
    #[schemars(example = "/etc/cairn/operator-token")]
    pub operator_token_file: Option<PathBuf>,
    /// File with a token for Prometheus, which admits only the metrics port and a router's `/metrics`.
    #[schemars(example = "/etc/cairn/metrics-token")]
    pub metrics_token_file: Option<PathBuf>,
    /// PEM certificate chain of this host, for its ports and for servers that require a client certificate.
    #[schemars(example = "/etc/cairn/tls.pem")]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM private key of that certificate.
    #[schemars(example = "/etc/cairn/tls.key")]
    pub tls_key_file: Option<PathBuf>,
    /// PEM certificates of the authorities for other hosts: index nodes, a router's https engines, a tier's siblings.
    #[schemars(example = "/etc/cairn/ca.pem")]
    pub tls_ca_file: Option<PathBuf>,
    /// Whether an index node's port and metrics ports require a client certificate that an authority in `tls_ca_file` signed.
    /// `/livez` and `/readyz` need none.
    pub tls_require_client_cert: bool,
    /// Routers only: PEM certificates of authorities. If set, `listen` requires a client certificate that one of them signed,
    /// also for `/livez` and `/readyz`.
    #[schemars(example = "/etc/cairn/clients.pem")]
    pub tls_client_ca_file: Option<PathBuf>,
}

/// Why a port isn't opened, a connection isn't made or a file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// A port outside loopback without token or TLS.
    #[error(
        "can't listen on {address} without {missing}, because other hosts can reach it; set them under [security], or listen \
         on 127.0.0.1"
    )]
    OpenPort {
        /// The address to listen on.
        address: String,
        /// Which settings are missing.
        missing: String,
    },
    /// A connection to another host without token or TLS.
    #[error(
        "can't connect to {address} without {missing}, because the connection would be unprotected; set them under \
         [security], or use a loopback address"
    )]
    OpenCall {
        /// The address of the other host.
        address: String,
        /// Which settings are missing.
        missing: String,
    },
    /// A certificate without a key, or a key without a certificate.
    #[error("[security] has {given} without {missing}; set both or neither")]
    HalfTls {
        /// The setting that is present.
        given: &'static str,
        /// The setting that is missing.
        missing: &'static str,
    },
    /// A setting needs another one.
    #[error("[security] {given} needs {missing}; set it too")]
    Incomplete {
        /// The setting that is present.
        given: &'static str,
        /// The setting that is missing.
        missing: &'static str,
    },
    /// A setting that has no effect in this role.
    #[error("[security] {setting} has no effect on {role}; remove it, or use {instead}")]
    Unused {
        /// The setting that is present.
        setting: &'static str,
        /// The role, in the plural.
        role: &'static str,
        /// Settings that have an effect.
        instead: &'static str,
    },
    /// Two files have the same token, so that one role would get the rights of another one.
    #[error("[security] {setting} has a token that is also in {other}; generate another one for each file")]
    SharedToken {
        /// The setting with fewer rights.
        setting: &'static str,
        /// The setting with more rights.
        other: &'static str,
    },
    /// A file can't be read.
    #[error("[security] {setting}: can't read {}; check the path and its permissions", path.display())]
    Read {
        /// The setting that names the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The content of a file is invalid.
    #[error("[security] {setting}: {} {problem}", path.display())]
    Content {
        /// The setting that names the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The problem and the remedy, without the content.
        problem: String,
    },
    /// An invalid address.
    #[error("`{address}` isn't a valid address ({problem}); use host:port")]
    Address {
        /// The address as configured.
        address: String,
        /// What is wrong with the address.
        problem: String,
    },
    /// The TLS files don't work together.
    #[error("can't set up TLS with the [security] files: {0}")]
    Tls(String),
}

impl Security {
    /// Checks that a token, certificate and key are set if `address` is outside loopback.
    ///
    /// # Errors
    /// [`SecurityError::OpenPort`], with the missing settings.
    pub fn check_bind(&self, address: std::net::SocketAddr) -> Result<(), SecurityError> {
        rule::check_bind(self, address, |caller| caller != Caller::Scraper)
    }

    /// Like [`Security::check_bind`] for a metrics port, the only port that the metrics token alone protects.
    ///
    /// # Errors
    /// [`SecurityError::OpenPort`], with the missing settings.
    pub fn check_metrics_bind(&self, address: std::net::SocketAddr) -> Result<(), SecurityError> {
        rule::check_bind(self, address, |_| true)
    }

    /// Checks that the settings are consistent, without reading the files.
    ///
    /// # Errors
    /// [`SecurityError::HalfTls`] or [`SecurityError::Incomplete`].
    pub fn validate(&self) -> Result<(), SecurityError> {
        let (cert, key) = ("tls_cert_file", "tls_key_file");
        match (&self.tls_cert_file, &self.tls_key_file) {
            (Some(_), None) => {
                return Err(SecurityError::HalfTls {
                    given: cert,
                    missing: key,
                });
            }
            (None, Some(_)) => {
                return Err(SecurityError::HalfTls {
                    given: key,
                    missing: cert,
                });
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
        for (given, setting) in [
            (self.tls_require_client_cert, "tls_require_client_cert"),
            (self.tls_client_ca_file.is_some(), "tls_client_ca_file"),
        ] {
            if given && self.tls_cert_file.is_none() {
                return Err(SecurityError::Incomplete {
                    given: setting,
                    missing: cert,
                });
            }
        }
        if self.tls_require_client_cert && self.tls_ca_file.is_none() {
            return Err(SecurityError::Incomplete {
                given: "tls_require_client_cert",
                missing: "tls_ca_file",
            });
        }
        Ok(())
    }

    /// Reads the files, for an index node and everything that uses the cluster token.
    ///
    /// # Errors
    /// [`SecurityError`], with the setting, the file and the problem.
    pub fn load(&self) -> Result<Credentials, SecurityError> {
        self.load_for(Caller::IndexNode)
    }

    /// Reads the files. `caller` determines which token is sent.
    ///
    /// # Errors
    /// As [`Security::load`].
    pub fn load_for(&self, caller: Caller) -> Result<Credentials, SecurityError> {
        self.validate()?;
        caller.check_settings(self)?;
        Credentials::load(self.clone(), caller)
    }
}

/// An error and its cause in one line.
fn with_cause(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Reads a file up to [`FILE_BYTES_MAX`].
fn read_file(setting: &'static str, path: &Path) -> Result<Vec<u8>, SecurityError> {
    let failed = |source| SecurityError::Read {
        setting,
        path: path.to_owned(),
        source,
    };
    let len = std::fs::metadata(path).map_err(failed)?.len();
    if len > FILE_BYTES_MAX {
        let problem = format!("has {len} bytes, but at most {FILE_BYTES_MAX} are allowed");
        return Err(SecurityError::Content {
            setting,
            path: path.to_owned(),
            problem,
        });
    }
    read_text_file(path).map_err(failed)
}
