//! Which servers a TLS client trusts, and a server that nobody verifies.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};

/// The algorithms of all TLS connections and certificates.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms, but builds much sooner than aws-lc"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The certificates in a PEM file. The error continues a sentence that begins with the file's name.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) | Err(_) => Err("has no valid PEM certificate"),
    }
}

/// The authorities in a PEM file, with the same errors as [`certificates`].
pub fn authorities(pem: &[u8]) -> Result<RootCertStore, &'static str> {
    let mut roots = RootCertStore::empty();
    // Bundles may have certificates that rustls can't use. The others count.
    match roots.add_parsable_certificates(certificates(pem)?) {
        (0, _) => Err("has no certificate that can be used as an authority"),
        _ => Ok(roots),
    }
}

/// Like [`authorities`]. With `may_lack`, a file without any gives a warning and trusts nobody, so that a role can
/// still start.
pub fn authorities_or_none(path: &Path, pem: &[u8], may_lack: bool) -> Result<RootCertStore, &'static str> {
    match authorities(pem) {
        Err(fault) if may_lack => {
            tracing::warn!("{} {fault}; TLS connections fail until it has one", path.display());
            Ok(RootCertStore::empty())
        }
        roots => roots,
    }
}

/// The settings of a client that trusts only these authorities.
pub fn trusting(roots: impl Into<Arc<RootCertStore>>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for the default versions of TLS")
        .with_root_certificates(roots)
}

/// A new key for a certificate, on the curve P-256. With TLS 1.2, Envoy rejects `rcgen`'s default, P-384.
pub fn new_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// The settings of a gRPC server with a new self-signed certificate for `name`. The settings allow TLS 1.2 and 1.3.
pub fn self_signed(name: &str) -> Result<Arc<ServerConfig>, rustls::Error> {
    let failed = |error: rcgen::Error| rustls::Error::General(error.to_string());
    let key = new_key().map_err(failed)?;
    let made = rcgen::CertificateParams::new([name.to_owned()]).and_then(|params| params.self_signed(&key));
    let (certificate, key) = (made.map_err(failed)?, PrivatePkcs8KeyDer::from(key.serialize_der()));
    let mut config = ServerConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.into()], key.into())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}
