//! Certificates that end soon.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_checks::thresholds::CERTIFICATE_DAYS_MIN;
use cairn_checks::{Check, Severity};

use super::finding::Findings;
use super::fleet::Fleet;

const DAY_S: i64 = 86_400;

/// The certificate of a server.
pub struct Certificate {
    /// Address or URL of the server.
    pub place: String,
    /// Seconds until the certificate expires; negative once expired.
    left_s: i64,
}

impl Certificate {
    /// A certificate that ends at a Unix time in seconds.
    pub fn ending(place: &str, end_s: u64) -> Self {
        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let signed = |seconds: u64| i64::try_from(seconds).unwrap_or(i64::MAX);
        Self {
            place: place.to_owned(),
            left_s: signed(end_s) - signed(now_s),
        }
    }
}

/// Checks the certificates of all servers that were reached.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    for certificate in fleet
        .certificates
        .iter()
        .filter(|certificate| certificate.left_s < CERTIFICATE_DAYS_MIN * DAY_S)
    {
        let problem = match certificate.left_s {
            ..0 => "its certificate has ended, so others reject connections to it".to_owned(),
            0..DAY_S => "its certificate ends within a day; then others reject connections to it".to_owned(),
            left_s => format!(
                "its certificate ends in {} days; then others reject connections to it",
                left_s / DAY_S
            ),
        };
        findings.add(
            Severity::Error,
            Check::Certificate,
            &*certificate.place,
            problem,
            "write a new certificate and its key to the files that `tls_cert_file` and `tls_key_file` name there; no restart is \
             needed",
        );
    }
}
