//! The current content of the files in [`Security`].

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig};
use tonic::metadata::{Ascii, MetadataValue};

use super::files::Files;
use super::log_limit::LogLimit;
use super::reloaded::Reload;
use super::tls::Tls;
use super::token::Tokens;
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
    pub(super) files: Reloaded<SecurityFiles>,
    /// Files of [`Credentials::watch_files`].
    others: Mutex<Vec<Weak<dyn Reload>>>,
    pub(super) refused_calls: LogLimit,
    pub(super) refused_clients: LogLimit,
    pub(super) failed_connections: LogLimit,
}

/// The files in [`Security`], as used by `caller`.
pub(super) struct SecurityFiles {
    security: Security,
    caller: Caller,
    is_loaded: AtomicBool,
}

/// What the last valid files contained.
pub(super) struct Loaded {
    /// In the order of [`Caller::ALL`].
    pub(super) tokens: [Option<Tokens>; Caller::ALL.len()],
    /// The `authorization` header that this process sends.
    pub(super) header: Option<MetadataValue<Ascii>>,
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
        Loaded::new(&self.security, self.caller, files, is_start)
    }

    fn describe(&self, loaded: &Loaded) -> String {
        format!("tokens and certificates; number of tokens: {:?}", loaded.token_counts())
    }
}

impl Loaded {
    fn new(security: &Security, caller: Caller, files: &Files, is_start: bool) -> Result<Self, SecurityError> {
        let mut tokens = [const { None }; Caller::ALL.len()];
        for ((parsed, content), of) in tokens.iter_mut().zip(&files.tokens).zip(Caller::ALL) {
            if let (Some(path), Some(content)) = (security.token_file(of), content) {
                *parsed = Some(Tokens::parse(of, path, content)?);
            }
        }
        if caller == Caller::IndexNode {
            check_distinct(&tokens)?;
        }
        let own = |caller: Caller| tokens[caller as usize].as_ref();
        let sent = own(caller).or(own(Caller::IndexNode));
        Ok(Self {
            header: sent.and_then(Tokens::header),
            tls: Tls::new(security, files, is_start)?,
            tokens,
        })
    }

    /// The number of tokens in each file.
    pub(super) fn token_counts(&self) -> Vec<(&'static str, usize)> {
        let files = Caller::ALL.into_iter().zip(&self.tokens);
        files
            .filter_map(|(caller, tokens)| Some((caller.setting(), tokens.as_ref()?.len())))
            .collect()
    }
}

/// A token in two files would give the callers of one the rights of the other.
fn check_distinct(tokens: &[Option<Tokens>; Caller::ALL.len()]) -> Result<(), SecurityError> {
    for (at, setting) in Caller::ALL.iter().enumerate() {
        for (before, other) in Caller::ALL[..at].iter().enumerate() {
            if let (Some(one), Some(two)) = (&tokens[at], &tokens[before])
                && one.overlaps(two)
            {
                return Err(SecurityError::SharedToken {
                    setting: setting.setting(),
                    other: other.setting(),
                });
            }
        }
    }
    Ok(())
}

impl Credentials {
    pub(super) fn load(security: Security, caller: Caller) -> Result<Self, SecurityError> {
        let shared = Shared {
            files: Reloaded::load(SecurityFiles {
                security,
                caller,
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
        if Files::are_named(&self.files.0.files.security) {
            watched.push(self.files.0.clone());
        }
        watched
    }
}
