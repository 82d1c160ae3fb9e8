//! A cluster token and certificates, for ports beyond loopback.

use std::path::{Path, PathBuf};

use cairn_testkit::{tls, write_file};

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
        let token = PathBuf::from(write_file(folder, "token", "a-token-that-only-this-1-cluster-knows"));
        let certificate = tls::Authority::default().certify(folder, hosts);
        let section = format!("\n[security]\ncluster_token_file = {token:?}\n{certificate}");
        let ca = folder.join("ca.pem");
        Self { token, ca, section }
    }

    /// Options with which `cairn` sends the token and accepts the certificate.
    pub fn options(&self) -> [&str; 4] {
        let [token, ca] = [&self.token, &self.ca].map(|path| path.to_str().unwrap());
        ["--cluster-token-file", token, "--tls-ca-file", ca]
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
