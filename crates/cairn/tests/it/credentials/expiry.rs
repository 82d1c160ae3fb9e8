//! A certificate that ends soon is in the metrics, and `cairn doctor` reports it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_net::security::Security;

use crate::credentials::cluster::{ALL_ROLES, Authority, Host, section};
use crate::support::{CAIRN, RoleProcess, eventually, free_port, get};

const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn certificate_that_ends_soon_is_reported_until_it_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::new();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    // An hour more, so that the test can take a while.
    let end = SystemTime::now() + 3 * DAY + DAY / 24;
    authority.certify_until(&node.path, end);
    let (port, metrics_port, no_router) = (free_port(), free_port(), free_port());
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmetrics_listen = \"127.0.0.1:{metrics_port}\"\ndata_dir = {:?}\n{}",
        at.join("data"),
        section(&node.security_with_certificate())
    );
    let _process = RoleProcess::start(at, "index", "index", &config);
    let metric = |setting: &str| {
        let page = get(&format!("http://127.0.0.1:{metrics_port}/metrics")).1;
        let name = format!("cairn_certificate_expiration_timestamp_seconds{{setting=\"{setting}\"}} ");
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok());
        value.unwrap_or_else(|| panic!("{name} is missing in {page}"))
    };
    assert_eq!(
        metric("tls_cert_file"),
        end.duration_since(UNIX_EPOCH).unwrap().as_secs()
    );
    assert!(metric("tls_ca_file") > metric("tls_cert_file"));

    let findings = |security: &Security| {
        let file = |file: &Option<std::path::PathBuf>| file.as_ref().unwrap().to_str().unwrap().to_owned();
        let output = std::process::Command::new(CAIRN)
            .args(["doctor", "--json", "--index", &format!("127.0.0.1:{port}")])
            .args(["--router", &format!("http://127.0.0.1:{no_router}")])
            .args(["--operator-token-file", &file(&security.operator_token_file)])
            .args(["--tls-ca-file", &file(&security.tls_ca_file)])
            .output()
            .unwrap();
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let findings = report["findings"].as_array().unwrap().clone();
        findings
            .into_iter()
            .filter(|finding| finding["check"] == "certificate")
            .collect::<Vec<_>>()
    };
    let found = findings(&node.security());
    assert!(
        found.len() == 1 && found[0]["where"][0] == format!("127.0.0.1:{port}"),
        "{found:?}"
    );
    assert!(found[0]["problem"].as_str().unwrap().contains("in 3 days"), "{found:?}");

    let old_end = metric("tls_cert_file");
    authority.certify(&node.path);
    eventually("the new certificate is in use", || {
        (metric("tls_cert_file") > old_end).then_some(())
    });
    assert_eq!(findings(&node.security()), Vec::<serde_json::Value>::new());
}
