//! The certificate with which a process identifies itself to the collector.

use std::sync::Arc;

use cairn_net::tls;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

/// A chain of certificates with its key, in the forms of both transports.
pub(crate) struct Identity {
    grpc: tonic::transport::Identity,
    http: Arc<SingleCertAndKey>,
}

impl Identity {
    /// Reads two PEM files.
    ///
    /// # Errors
    /// A file can't be used, or the key isn't that of the certificate.
    pub(crate) fn load(chain_file: &str, key_file: &str) -> Result<Self, String> {
        // The errors have no paths, because a variable may hold the key itself by mistake.
        let chain_pem = std::fs::read(chain_file).map_err(|error| format!("the certificate can't be read: {error}"))?;
        let key_pem = std::fs::read(key_file).map_err(|error| format!("the key can't be read: {error}"))?;
        let chain = tls::certificates(&chain_pem).map_err(|fault| format!("the certificate's file {fault}"))?;
        let key = PrivateKeyDer::from_pem_slice(&key_pem).map_err(|_| "the key's file has no valid PEM key")?;
        let certified = CertifiedKey::from_der(chain, key, &cairn_net::tls::provider())
            .map_err(|error| format!("the key can't be used with the certificate: {error}"))?;
        Ok(Self {
            grpc: tonic::transport::Identity::from_pem(chain_pem, key_pem),
            http: Arc::new(certified.into()),
        })
    }

    pub(super) fn for_grpc(&self) -> tonic::transport::Identity {
        self.grpc.clone()
    }

    pub(super) fn for_http(&self) -> Arc<SingleCertAndKey> {
        Arc::clone(&self.http)
    }
}
