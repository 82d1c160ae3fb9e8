//! The current content of the files in [`Security`].

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig};

use super::files::Files;
use super::log_limit::LogLimit;
use super::reloaded::Reload;
use super::tls::Tls;
use super::token_files::{TokenFiles, Tokens};
use super::{Caller, CredentialFiles, Reloaded, Security, SecurityError};

/// The current tokens and certificates of a process. Clones share the state.
#[derive(Clone)]
pub struct Credentials {
    pub(super) shared: Arc<Shared>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

impl Default for Credentials {
    /// No token and no TLS, for connections on loopback.
    fn default() -> Self {
        Self::load(Security::default(), Caller::IndexNode).expect("without files, there is nothing that can fail")
    }
}

/// The state behind [`Credentials`].
pub(super) struct Shared {
    pub(super) tokens: Reloaded<TokenFiles>,
    pub(super) files: Reloaded<SecurityFiles>,
    /// Files of [`Credentials::watch_files`].
    others: Mutex<Vec<Weak<dyn Reload>>>,
    pub(super) refused_calls: LogLimit,
    pub(super) refused_clients: LogLimit,
    pub(super) failed_connections: LogLimit,
}

/// The files with certificates in [`Security`]. They take effect together.
pub(super) struct SecurityFiles {
    security: Security,
    is_loaded: AtomicBool,
}

/// What the last valid files with certificates contained.
pub(super) struct Loaded {
    pub(super) tls: Tls,
}

impl CredentialFiles for SecurityFiles {
    type Content = Files;
    type Value = Loaded;
    type Error = SecurityError;

    fn read(&self) -> Result<Files, SecurityError> {
        Files::read(&self.security)
    }

    fn parse(&self, files: &Files) -> Result<Loaded, SecurityError> {
        let is_start = !self.is_loaded.swap(true, Ordering::Relaxed);
        let tls = Tls::new(&self.security, files, is_start)?;
        Ok(Loaded { tls })
    }

    fn describe(&self, _loaded: &Loaded) -> String {
        "certificates".to_owned()
    }
}

impl Credentials {
    pub(super) fn load(security: Security, caller: Caller) -> Result<Self, SecurityError> {
        let shared = Shared {
            tokens: Reloaded::load(TokenFiles::new(&security, caller))?,
            files: Reloaded::load(SecurityFiles {
                security,
                is_loaded: AtomicBool::new(false),
            })?,
            others: Mutex::default(),
            refused_calls: LogLimit::default(),
            refused_clients: LogLimit::default(),
            failed_connections: LogLimit::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    pub(super) fn loaded(&self) -> arc_swap::Guard<Arc<Loaded>> {
        self.shared.files.current()
    }

    pub(super) fn tokens(&self) -> arc_swap::Guard<Arc<Tokens>> {
        self.shared.tokens.current()
    }

    /// Lets [`Credentials::watch`] also read these files again after a change, until the last clone of `files` is
    /// dropped.
    pub fn watch_files<F: CredentialFiles>(&self, files: &Reloaded<F>) {
        let files: Arc<dyn Reload> = files.0.clone();
        self.shared.others.lock().push(Arc::downgrade(&files));
    }

    /// The changed files that aren't used, each with its problem.
    #[must_use]
    pub fn refused(&self) -> Vec<String> {
        self.shared.watched().iter().flat_map(|files| files.refused()).collect()
    }

    /// Whether ports for other Cairn processes require a client certificate.
    pub(super) fn requires_client_cert(&self) -> bool {
        self.shared.files.0.files.security.tls_require_client_cert
    }

    /// TLS configuration for the next connection to a port for API clients; `None` if TLS isn't configured.
    #[must_use]
    pub fn http_server_tls(&self) -> Option<Arc<ServerConfig>> {
        self.loaded().tls.server.as_ref().map(|server| server.http.clone())
    }

    /// Like [`Credentials::http_server_tls`], for a server that also speaks HTTP/2.
    #[must_use]
    pub fn http2_server_tls(&self) -> Option<Arc<ServerConfig>> {
        self.loaded().tls.server.as_ref().map(|server| server.http2.clone())
    }

    /// TLS configuration for the next connection to an `https` engine.
    #[must_use]
    pub fn engine_tls(&self) -> Arc<ClientConfig> {
        self.loaded().tls.engines.clone()
    }

    /// Like [`Credentials::engine_tls`], for a server whose certificate may also come from `further` authorities.
    #[must_use]
    pub fn engine_tls_trusting(&self, further: &rustls::RootCertStore) -> Arc<ClientConfig> {
        let (loaded, mut all) = (self.loaded(), further.clone());
        all.extend(loaded.tls.authorities.roots.iter().cloned());
        let own_cert = loaded.tls.engines.client_auth_cert_resolver.clone();
        Arc::new(crate::tls::trusting(all).with_client_cert_resolver(own_cert))
    }
}

impl Shared {
    /// All files that are read again after a change.
    pub(super) fn watched(&self) -> Vec<Arc<dyn Reload>> {
        let mut others = self.others.lock();
        others.retain(|files| files.strong_count() > 0);
        let mut watched: Vec<Arc<dyn Reload>> = others.iter().filter_map(Weak::upgrade).collect();
        if self.tokens.0.files.are_named() {
            watched.push(self.tokens.0.clone());
        }
        if Files::are_named(&self.files.0.files.security) {
            watched.push(self.files.0.clone());
        }
        watched
    }
}
