//! Who may read the metrics port, and the operator paths of a router.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ServerConfig;

use super::token::bearer;
use super::{Caller, Credentials, SecurityError};

/// Returns the TLS configuration for the next connection.
pub type CurrentTls = Box<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;
/// Checks a request by the `authorization` header, and by whether the client has a valid certificate. The error says
/// what is missing.
pub type Admits = Box<dyn Fn(Option<&[u8]>, bool) -> Result<(), &'static str> + Send + Sync>;

impl Credentials {
    /// Whether there is a file for the operator token, even if it has no token at present.
    #[must_use]
    pub fn has_operator_token(&self) -> bool {
        self.tokens().of(Caller::Operator).is_some()
    }

    /// Whether `sent` is the operator token.
    #[must_use]
    pub fn is_operator_token(&self, sent: &[u8]) -> bool {
        self.tokens()
            .of(Caller::Operator)
            .is_some_and(|tokens| tokens.matches(sent))
    }

    /// Whether `sent` is the metrics token.
    #[must_use]
    pub fn is_metrics_token(&self, sent: &[u8]) -> bool {
        self.tokens()
            .of(Caller::Scraper)
            .is_some_and(|tokens| tokens.matches(sent))
    }

    /// Whether `sent` is the cluster token.
    #[must_use]
    pub fn is_cluster_token(&self, sent: &[u8]) -> bool {
        self.admits(Caller::IndexNode, sent) == Some(true)
    }

    /// Whether an `authorization` header has the cluster token or the operator token. `None` if neither is configured.
    #[must_use]
    pub fn admits_operator(&self, authorization: Option<&[u8]>) -> Option<bool> {
        self.admits(Caller::Operator, authorization.and_then(bearer).unwrap_or_default())
    }

    /// Whether `sent` is the cluster token or that of `caller`. `None` if neither is configured.
    pub(super) fn admits(&self, caller: Caller, sent: &[u8]) -> Option<bool> {
        let tokens = self.tokens();
        let known = [Caller::IndexNode, caller].map(|caller| Some(tokens.of(caller)?.matches(sent)));
        match known {
            [None, None] => None,
            known => Some(known.contains(&Some(true))),
        }
    }

    /// Like [`Credentials::admits_operator`], also for the metrics token.
    fn admits_scraper(&self, authorization: Option<&[u8]>) -> Option<bool> {
        let sent = authorization.and_then(bearer).unwrap_or_default();
        self.admits(Caller::Operator, sent)
            .max(self.admits(Caller::Scraper, sent))
    }

    /// TLS and token check for a metrics port on `address`; `None` on loopback.
    ///
    /// # Errors
    /// [`SecurityError::OpenPort`] if the address is outside loopback and a setting is missing.
    pub fn operators_guard(&self, address: SocketAddr) -> Result<Option<(CurrentTls, Admits)>, SecurityError> {
        if address.ip().is_loopback() {
            return Ok(None);
        }
        let first = self.loaded().tls.server.as_ref().map(|server| server.metrics.clone());
        let (Some(first), Some(_)) = (first, self.admits_scraper(None)) else {
            return Err(SecurityError::OpenPort {
                address: address.to_string(),
                missing:
                    "metrics_token_file, operator_token_file or cluster_token_file, tls_cert_file and tls_key_file"
                        .to_owned(),
            });
        };
        let (for_tls, for_token) = (self.clone(), self.clone());
        let tls = move || match &for_tls.loaded().tls.server {
            Some(server) => server.metrics.clone(),
            None => first.clone(),
        };
        let requires_cert = self.requires_client_cert();
        let admits = move |authorization: Option<&[u8]>, has_cert: bool| {
            if requires_cert && !has_cert {
                return Err("send a client certificate that an authority in tls_ca_file signed");
            }
            match for_token.admits_scraper(authorization) {
                Some(true) => Ok(()),
                Some(false) | None => Err(
                    "send the metrics token, the operator token or the cluster token as `Authorization: Bearer TOKEN`",
                ),
            }
        };
        Ok(Some((Box::new(tls), Box::new(admits))))
    }
}
