//! The cluster's certificate authority (CA), and random tokens.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use rand::TryRng;
use rand::rngs::SysRng;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SerialNumber,
};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;

const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3_650;
const HOST_DAYS: u32 = 365;

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The content of `ca.pem`.
    pub certificate: String,
}

impl Authority {
    /// A CA with a new key.
    pub fn generate() -> anyhow::Result<Self> {
        let key = cairn_net::tls::new_key()?;
        let params = authority_params(&key)?;
        Ok(Self {
            certificate: params.self_signed(&key)?.pem(),
            issuer: Issuer::new(params, key),
        })
    }

    /// The CA that [`Authority::generate`] made, from the certificate and key in PEM.
    pub fn load(certificate: String, key: &str) -> anyhow::Result<Self> {
        let key = KeyPair::from_pem(key).context("ca.key has no private key; restore it from your backup")?;
        let issuer = Issuer::new(authority_params(&key)?, key);
        Ok(Self { issuer, certificate })
    }

    /// The content of `ca.key`.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// A certificate in PEM, for a server and for a client. The first name is the subject.
    pub fn certify(&self, names: &[String], key: &KeyPair) -> anyhow::Result<String> {
        let mut params = params(names, names.first().map_or("", String::as_str), HOST_DAYS)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // Python's `ssl` requires this extension since 3.13.
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(key, &self.issuer)?;
        self.verify(certificate.der()).context(
            "ca.pem and ca.key aren't the pair that `cairn config generate` wrote; restore them from your backup. With a CA of \
             your own, issue certificates with its tools",
        )?;
        Ok(certificate.pem())
    }

    /// Checks a certificate as the other hosts will.
    fn verify(&self, certificate: &CertificateDer<'_>) -> anyhow::Result<()> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(self.certificate.as_bytes()) {
            roots.add(root?)?;
        }
        let algorithms = cairn_net::tls::provider().signature_verification_algorithms.all;
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], UnixTime::now(), algorithms)?;
        Ok(())
    }
}

/// The content of a token file: 256 random bits.
pub fn new_token() -> anyhow::Result<String> {
    Ok(hex::encode(random::<32>()?) + "\n")
}

/// The subject follows from the key, so a later run needn't parse `ca.pem`, and two clusters never have the same
/// subject. Existing directories depend on this rule.
fn authority_params(key: &KeyPair) -> anyhow::Result<CertificateParams> {
    let public = key.public_key_raw();
    let subject = format!("Cairn CA {}", hex::encode(&public[public.len().saturating_sub(8)..]));
    let mut params = params(&[], &subject, AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(names: &[String], subject: &str, days: u32) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    // The default follows from the key. Browsers reject a renewed certificate with the serial number of the old
    // certificate.
    params.serial_number = Some(SerialNumber::from_slice(&random::<16>()?));
    // The clock of a host may be behind.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (SystemTime::now() + DAY * days).into();
    Ok(params)
}

fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SysRng.try_fill_bytes(&mut bytes);
    filled.context("cannot read random bytes from the operating system")?;
    Ok(bytes)
}
