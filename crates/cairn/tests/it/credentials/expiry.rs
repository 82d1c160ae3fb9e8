//! A certificate that expires soon shows in the metrics and in `cairn doctor`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_testkit::tls::Authority;
use cairn_testkit::{eventually_blocking, free_port};

use crate::credentials::cluster::{ALL_ROLES, Host, NAMES, section};
use crate::operators::Report;
use crate::support::{RoleProcess, items, metric_at};

const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn certificate_that_ends_soon_is_reported_until_it_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    // An hour more, so that the test can take a while.
    let end = SystemTime::now() + 3 * DAY + DAY / 24;
    authority.certify_until(&node.path, NAMES, end);
    let (port, metrics_port, no_router) = (free_port(), free_port(), free_port());
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmetrics_listen = \"127.0.0.1:{metrics_port}\"\ndata_dir = {:?}\n{}",
        at.join("data"),
        section(&node.security_with_certificate())
    );
    let _process = RoleProcess::start(at, "index", "index", &config);
    let metric = |setting: &str| {
        let name = format!("cairn_certificate_expiration_timestamp_seconds{{setting=\"{setting}\"}}");
        metric_at(&format!("http://127.0.0.1:{metrics_port}"), &name) as u64
    };
    assert_eq!(
        metric("tls_cert_file"),
        end.duration_since(UNIX_EPOCH).unwrap().as_secs()
    );
    assert!(metric("tls_ca_file") > metric("tls_cert_file"));

    let (index, router) = (format!("127.0.0.1:{port}"), format!("http://127.0.0.1:{no_router}"));
    let findings = || {
        let report = node.operate(Report::of, &["--index", &index, "--router", &router]);
        let found = items(&report.json["findings"]).filter(|finding| finding["check"] == "certificate");
        found.cloned().collect::<Vec<_>>()
    };
    let found = findings();
    assert!(found.len() == 1 && found[0]["where"][0] == index, "{found:?}");
    assert!(found[0]["problem"].as_str().unwrap().contains("in 3 days"), "{found:?}");

    let old_end = metric("tls_cert_file");
    authority.certify(&node.path, NAMES);
    eventually_blocking("the new certificate is in use", || metric("tls_cert_file") > old_end);
    assert_eq!(findings(), Vec::<serde_json::Value>::new());
}
