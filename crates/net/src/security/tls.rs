//! rustls configurations, made from the content of the certificate files.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SignatureScheme};

use super::files::Files;
use super::{Security, SecurityError, expiry};
use crate::tls::{authorities_or_none, certificates, trusting};

/// The configurations of one set of files.
pub(super) struct Tls {
    /// `None`: ports don't use TLS.
    pub(super) server: Option<ServerTls>,
    /// For gRPC channels. `None`: channels don't use TLS.
    pub(super) client: Option<ClientTls>,
    /// For `https` engines. Without authorities, all engine certificates are rejected.
    pub(super) engines: Arc<ClientConfig>,
    /// The content of `tls_ca_file`.
    pub(super) authorities: Arc<RootCertStore>,
    /// The Unix time in seconds at which the certificates of a setting end.
    pub(super) ends: Vec<(&'static str, u64)>,
}

/// Configurations of server ports.
pub(super) struct ServerTls {
    /// gRPC between Cairn's processes.
    pub(super) grpc: Arc<ServerConfig>,
    /// The metrics port. A client certificate is verified if there is one.
    pub(super) metrics: Arc<ServerConfig>,
    /// HTTP/1.1 for clients that aren't part of Cairn.
    pub(super) http: Arc<ServerConfig>,
    /// Like `http`, also with HTTP/2.
    pub(super) http2: Arc<ServerConfig>,
}

/// Configuration of gRPC channels.
#[derive(Clone)]
pub(super) struct ClientTls {
    pub(super) config: Arc<ClientConfig>,
    pub(super) own_cert: Arc<OwnCertificate>,
}

/// Whether a port wants a client certificate.
#[derive(Clone, Copy)]
enum ClientCert<'a> {
    No,
    Optional(&'a Arc<RootCertStore>),
    Required(&'a Arc<RootCertStore>),
}

impl Tls {
    /// Makes the configurations.
    ///
    /// # Errors
    /// [`SecurityError::Content`] if a file has no certificate or key, [`SecurityError::Tls`] if certificate and key
    /// don't fit together.
    pub(super) fn new(security: &Security, files: &Files, is_start: bool) -> Result<Self, SecurityError> {
        let provider = Arc::new(crate::tls::provider());
        let key = own_key(security, files, &provider)?;
        let ends = [
            (
                "tls_cert_file",
                key.as_ref().and_then(|key| expiry::end_of_chain(&key.cert)),
            ),
            ("tls_ca_file", end_of_authorities(&files.authorities)),
            ("tls_client_ca_file", end_of_authorities(&files.client_authorities)),
        ];
        let roots = |setting, path: &Option<std::path::PathBuf>, pem: &Option<Vec<u8>>| match (path, pem) {
            (Some(path), Some(pem)) => authorities_or_none(path, pem, is_start && certificates(pem).is_ok())
                .map(|roots| Some(Arc::new(roots)))
                .map_err(|problem| content(setting, path, problem)),
            (_, _) => Ok(None),
        };
        let fleet = roots("tls_ca_file", &security.tls_ca_file, &files.authorities)?;
        let of_clients = roots(
            "tls_client_ca_file",
            &security.tls_client_ca_file,
            &files.client_authorities,
        )?;
        let server = match &key {
            None => None,
            Some(key) => {
                let required = fleet.as_ref().filter(|_| security.tls_require_client_cert);
                let grpc = required.map_or(ClientCert::No, ClientCert::Required);
                let metrics = required.map_or(ClientCert::No, ClientCert::Optional);
                let http = of_clients.as_ref().map_or(ClientCert::No, ClientCert::Required);
                Some(ServerTls {
                    grpc: server_config(&provider, key, grpc, &[b"h2"])?,
                    metrics: server_config(&provider, key, metrics, &[b"http/1.1"])?,
                    http: server_config(&provider, key, http, &[b"http/1.1"])?,
                    http2: server_config(&provider, key, http, &[b"h2", b"http/1.1"])?,
                })
            }
        };
        let own_cert = Arc::new(OwnCertificate {
            key,
            requested: AtomicBool::new(false),
        });
        let client = fleet.as_ref().map(|roots| ClientTls {
            config: client_config(roots, &own_cert, &[b"h2"]),
            own_cert: own_cert.clone(),
        });
        let authorities = fleet.unwrap_or_else(|| Arc::new(RootCertStore::empty()));
        let engines = client_config(&authorities, &own_cert, &[]);
        Ok(Self {
            server,
            client,
            engines,
            authorities,
            ends: ends
                .into_iter()
                .filter_map(|(setting, end)| Some((setting, end?)))
                .collect(),
        })
    }
}

/// The certificate that this host presents as a client, if a server requests one.
pub(super) struct OwnCertificate {
    key: Option<Arc<CertifiedKey>>,
    requested: AtomicBool,
}

impl OwnCertificate {
    /// Whether a server has requested a certificate.
    pub(super) fn was_requested(&self) -> bool {
        self.requested.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for OwnCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnCertificate(..)")
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.requested.store(true, Ordering::Relaxed);
        self.key.clone()
    }

    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}

fn failed(error: impl fmt::Display) -> SecurityError {
    SecurityError::Tls(error.to_string())
}

fn own_key(
    security: &Security,
    files: &Files,
    provider: &CryptoProvider,
) -> Result<Option<Arc<CertifiedKey>>, SecurityError> {
    let (Some(cert_path), Some(key_path)) = (&security.tls_cert_file, &security.tls_key_file) else {
        return Ok(None);
    };
    let (Some(cert), Some(key)) = (&files.cert, &files.key) else {
        return Ok(None);
    };
    let chain = certificates(cert).map_err(|problem| content("tls_cert_file", cert_path, problem))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
        let problem = match String::from_utf8_lossy(key).contains("ENCRYPTED") {
            true => "has a key with a pass phrase; write it without one: openssl pkey -in OLD -out NEW",
            false => "has no valid PEM private key",
        };
        content("tls_key_file", key_path, problem)
    })?;
    if let Some(problem) = expiry::problem_now(&chain[0]) {
        tracing::warn!(file = %cert_path.display(), problem, "the certificate in tls_cert_file isn't valid now; others will reject it");
    }
    let key = CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            failed("the key in tls_key_file doesn't belong to the certificate in tls_cert_file")
        }
        other => failed(other),
    })?;
    Ok(Some(Arc::new(key)))
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    key: &Arc<CertifiedKey>,
    client_cert: ClientCert<'_>,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, SecurityError> {
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(failed)?;
    let verifier =
        |roots: &Arc<RootCertStore>| WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let builder = match client_cert {
        ClientCert::No => builder.with_no_client_auth(),
        ClientCert::Optional(roots) => {
            builder.with_client_cert_verifier(verifier(roots).allow_unauthenticated().build().map_err(failed)?)
        }
        ClientCert::Required(roots) => builder.with_client_cert_verifier(verifier(roots).build().map_err(failed)?),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

fn client_config(roots: &Arc<RootCertStore>, own_cert: &Arc<OwnCertificate>, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    let mut config = trusting(roots.clone()).with_client_cert_resolver(own_cert.clone());
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Arc::new(config)
}

fn content(setting: &'static str, path: &Path, problem: &str) -> SecurityError {
    SecurityError::Content {
        setting,
        path: path.to_owned(),
        problem: problem.to_owned(),
    }
}

fn end_of_authorities(pem: &Option<Vec<u8>>) -> Option<u64> {
    expiry::end_of_authorities(&certificates(pem.as_deref()?).ok()?)
}
