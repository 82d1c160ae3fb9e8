//! Certificates, and TLS connections that accept the certificates.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::write_file;

/// A certificate authority with a new key.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Default for Authority {
    fn default() -> Self {
        let mut params = CertificateParams::default();
        // OpenSSL takes a certificate for self-signed if the subject equals the issuer's.
        params.distinguished_name.push(DnType::CommonName, "test authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, cairn_net::tls::new_key().unwrap()).unwrap())
    }
}

impl Authority {
    /// Writes `ca.pem`, and a new certificate for these hosts as `host.pem` and `host.key`. Returns the settings for
    /// `[security]`.
    pub fn certify(&self, folder: &Path, hosts: &[&str]) -> String {
        self.certify_until(folder, hosts, SystemTime::now() + Duration::from_secs(3_650 * 86_400))
    }

    /// Like [`Authority::certify`], with a certificate that expires at `end`.
    pub fn certify_until(&self, folder: &Path, hosts: &[&str], end: SystemTime) -> String {
        let names: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        let (mut params, key) = (
            CertificateParams::new(names).unwrap(),
            cairn_net::tls::new_key().unwrap(),
        );
        params.not_after = end.into();
        let ca = write_file(folder, "ca.pem", self.0.pem());
        let cert = write_file(folder, "host.pem", params.signed_by(&key, &self.0).unwrap().pem());
        let key = write_file(folder, "host.key", key.serialize_pem());
        format!("tls_cert_file = {cert:?}\ntls_key_file = {key:?}\ntls_ca_file = {ca:?}\n")
    }
}

/// Starts TLS to `localhost` with the files that [`Authority::certify`] wrote, with or without a client certificate.
pub fn connect(stream: TcpStream, folder: &Path, with_certificate: bool) -> StreamOwned<ClientConnection, TcpStream> {
    let pem = |name: &str| CertificateDer::from_pem_file(folder.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(pem("ca.pem")).unwrap();
    let config = ClientConfig::builder_with_provider(cairn_net::tls::provider().into());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = if with_certificate {
        let key = PrivateKeyDer::from_pem_file(folder.join("host.key")).unwrap();
        config.with_client_auth_cert(vec![pem("host.pem")], key).unwrap()
    } else {
        config.with_no_client_auth()
    };
    let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
    StreamOwned::new(connection.unwrap(), stream)
}
