//! Verifies a server's certificate for the host of the URL, or else for one further name.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// The usual verifier, with a second name.
#[derive(Debug)]
pub(super) struct EitherName {
    usual: Arc<WebPkiServerVerifier>,
    further: ServerName<'static>,
}

impl EitherName {
    /// `None` if no certificate can be valid for the name, so that the usual verifier decides alone.
    pub(super) fn new(roots: &RootCertStore, further: &str) -> Option<Self> {
        let provider = cairn_net::tls::provider().into();
        let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots.clone()), provider);
        Some(Self {
            usual: usual.build().ok()?,
            further: ServerName::try_from(further.to_owned()).ok()?,
        })
    }
}

impl ServerCertVerifier for EitherName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let usual = &self.usual;
        let verify =
            |name: &ServerName<'_>| usual.verify_server_cert(certificate, intermediates, name, ocsp_response, now);
        verify(name).or_else(|error| verify(&self.further).map_err(|_| error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
