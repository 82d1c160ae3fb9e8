//! Expiry times of certificates, in files and on servers.

use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::uri::Authority;

use super::Credentials;

impl Credentials {
    /// The Unix time in seconds at which the certificate of a server ends, also if that has passed. `address` is `host:port` or a
    /// URL. `None` if the server doesn't respond, or has no certificate that an authority in `tls_ca_file` signed. Sets no time
    /// limit.
    pub async fn served_certificate_end(&self, address: &str) -> Option<u64> {
        // Without authorities, every certificate would be rejected.
        self.loaded().tls.client.as_ref()?;
        let bare = address.split_once("://").map_or(address, |(_, rest)| rest);
        let authority: Authority = bare.trim_end_matches('/').parse().ok()?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let stream = TcpStream::connect((host.as_str(), authority.port_u16().unwrap_or(443)))
            .await
            .ok()?;
        let name = ServerName::try_from(host).ok()?;
        match TlsConnector::from(self.engine_tls()).connect(name, stream).await {
            Ok(stream) => end_of_chain(stream.get_ref().1.peer_certificates()?),
            Err(error) => match error.get_ref()?.downcast_ref()? {
                Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
                    Some(not_after.as_secs())
                }
                _ => None,
            },
        }
    }
}

/// The Unix time in seconds at which a certificate expires; `None` if rustls can't read the certificate.
pub(super) fn end_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    // rustls reports this time only when rejecting an expired certificate, and at this time every certificate has
    // expired.
    let last = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    match refusal(certificate, last)? {
        CertificateError::ExpiredContext { not_after, .. } => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Why a certificate isn't valid at the moment, if the dates are the reason.
pub(super) fn problem_now(certificate: &CertificateDer<'_>) -> Option<String> {
    let days = |from: UnixTime, to: UnixTime| to.as_secs().saturating_sub(from.as_secs()) / 86_400;
    match refusal(certificate, UnixTime::now())? {
        CertificateError::ExpiredContext { time, not_after } => {
            Some(format!("it expired {} days ago", days(not_after, time)))
        }
        CertificateError::NotValidYetContext { time, not_before } => Some(format!(
            "it will be valid in {} days; check this host's clock",
            days(time, not_before)
        )),
        _ => None,
    }
}

/// Why rustls rejects a certificate at `time`. The dates are checked before anything else, so authorities aren't
/// needed.
fn refusal(certificate: &CertificateDer<'_>, time: UnixTime) -> Option<CertificateError> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let algorithms = crate::tls::provider().signature_verification_algorithms.all;
    match verify_server_cert_signed_by_trust_anchor(&parsed, &RootCertStore::empty(), &[], time, algorithms) {
        Err(Error::InvalidCertificate(error)) => Some(error),
        Ok(()) | Err(_) => None,
    }
}

/// When a certificate chain expires: with the earliest certificate.
pub(super) fn end_of_chain(chain: &[CertificateDer<'_>]) -> Option<u64> {
    chain.iter().filter_map(end_of).min()
}

/// When a file of authorities expires: with the latest certificate. During a rotation, the file has both the old and
/// the new authority.
pub(super) fn end_of_authorities(authorities: &[CertificateDer<'_>]) -> Option<u64> {
    authorities.iter().filter_map(end_of).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ending(year: i32) -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        // Authorities have other extensions than certificates of servers.
        if year % 2 == 0 {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        let key = rcgen::KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn end_is_that_in_the_certificate() {
        for (year, end) in [
            (1999, 915_148_800),
            (2030, 1_893_456_000),
            (2051, 2_556_144_000),
            (4096, 67_090_118_400),
        ] {
            assert_eq!(end_of(&ending(year)), Some(end), "{year}");
        }
        assert_eq!(end_of(&CertificateDer::from_slice(b"nonsense")), None);
        let both = [ending(2030), ending(2051)];
        assert_eq!(end_of_chain(&both), Some(1_893_456_000));
        assert_eq!(end_of_authorities(&both), Some(2_556_144_000));
        assert_eq!(end_of_chain(&[]), None);
    }
    #[test]
    fn expired_and_future_certificates_are_named() {
        let problem = |from: i32, to: i32| {
            let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            params.not_before = rcgen::date_time_ymd(from, 1, 1);
            params.not_after = rcgen::date_time_ymd(to, 1, 1);
            let key = rcgen::KeyPair::generate().unwrap();
            problem_now(params.self_signed(&key).unwrap().der())
        };
        assert!(problem(2000, 2001).unwrap().starts_with("it expired "));
        assert!(problem(2400, 2401).unwrap().contains("clock"));
        assert_eq!(problem(2000, 2400), None);
    }
}
