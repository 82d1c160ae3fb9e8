//! A cluster token and certificates, for ports beyond loopback.

use std::path::{Path, PathBuf};

/// Files with the cluster token and certificates.
pub struct Secrets {
    pub token: PathBuf,
    pub ca: PathBuf,
    /// The `[security]` section with all files.
    pub section: String,
}

impl Secrets {
    /// Writes the files to `folder`. The certificate is valid for the hosts with these names and addresses.
    pub fn create(folder: &Path, hosts: &[&str]) -> Self {
        let mut authority = rcgen::CertificateParams::new(Vec::new()).unwrap();
        // OpenSSL takes a certificate for self-signed if its subject equals its issuer's.
        authority
            .distinguished_name
            .push(rcgen::DnType::CommonName, "test authority");
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority_key = rcgen::KeyPair::generate().unwrap();
        let authority_cert = authority.self_signed(&authority_key).unwrap();
        let issuer = rcgen::Issuer::new(authority, authority_key);
        let host_key = rcgen::KeyPair::generate().unwrap();
        let names: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
        let host = rcgen::CertificateParams::new(names)
            .unwrap()
            .signed_by(&host_key, &issuer)
            .unwrap();
        let write = |name: &str, text: &str| {
            let path = folder.join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let token = write("token", "a-token-that-only-this-cluster-knows");
        let ca = write("ca.pem", &authority_cert.pem());
        let cert = write("host.pem", &host.pem());
        let key = write("host.key", &host_key.serialize_pem());
        let section = format!(
            "\n[security]\ncluster_token_file = {token:?}\ntls_cert_file = {cert:?}\ntls_key_file = {key:?}\ntls_ca_file = {ca:?}\n"
        );
        Self { token, ca, section }
    }

    /// Options with which `curl` sends the token and accepts the certificate.
    pub fn curl_options(&self) -> Vec<String> {
        let token = std::fs::read_to_string(&self.token).unwrap();
        let ca = self.ca.to_str().unwrap().to_owned();
        vec![
            "--header".into(),
            format!("authorization: Bearer {token}"),
            "--cacert".into(),
            ca,
        ]
    }
}
