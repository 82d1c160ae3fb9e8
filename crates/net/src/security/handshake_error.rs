//! Says what a failed TLS handshake means, and what to change.

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// The reason why this host, as a client, has no connection.
pub(super) fn of_client(error: &io::Error) -> String {
    match tls_error(error) {
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the server requires a client certificate; set tls_cert_file and tls_key_file".to_owned()
        }
        Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            "the server doesn't speak gRPC; check the port".to_owned()
        }
        Some(Error::AlertReceived(alert)) => format!(
            "the server rejects this host's certificate ({alert:?}); tls_cert_file must be valid, signed by an authority that \
             the server has in its tls_ca_file, and permitted for client authentication"
        ),
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "the server's certificate isn't signed by an authority in tls_ca_file".to_owned()
        }
        Some(Error::InvalidCertificate(problem)) => format!("the server's certificate is invalid: {problem}"),
        Some(Error::InvalidMessage(_)) => "the server doesn't use TLS, but tls_ca_file is set".to_owned(),
        Some(other) => other.to_string(),
        None => error.to_string(),
    }
}

/// The reason why a client of this host was disconnected; `None` if the client closed the connection itself, as port
/// checks do.
pub(super) fn of_server(error: &io::Error) -> Option<String> {
    Some(match tls_error(error)? {
        Error::NoCertificatesPresented => {
            "it sent no client certificate; set tls_cert_file and tls_key_file there".to_owned()
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "its certificate isn't signed by an authority in tls_ca_file".to_owned()
        }
        Error::InvalidCertificate(problem) => format!("its certificate is invalid: {problem}"),
        // What rustls reports for a certificate without the name that the client uses.
        Error::AlertReceived(AlertDescription::BadCertificate) => {
            "it rejects this host's certificate: tls_cert_file must have the name or address under which it reaches this host"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "it rejects this host's certificate, which has expired; replace tls_cert_file".to_owned()
        }
        Error::AlertReceived(alert) => {
            format!("it rejects this host's certificate ({alert:?}); compare tls_cert_file here with tls_ca_file there")
        }
        Error::InvalidMessage(_) => "it doesn't use TLS; set tls_ca_file there".to_owned(),
        other => other.to_string(),
    })
}
