//! Ports that require a client certificate.

use cairn_net::security::Security;
use cairn_testkit::tls::Authority;
use cairn_testkit::{assert_contains, eventually_blocking, free_port, metric};

use crate::credentials::cluster::{ALL_ROLES, Host, agent, index_list, index_node, section, token};
use crate::support::{RoleProcess, get, get_over_tls, roles, run_error, run_json};

#[test]
fn missing_client_certificate_is_explained_at_both_ends() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let port = free_port();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    let security = Security {
        tls_require_client_cert: true,
        ..node.security_with_certificate()
    };
    let index = index_node(at, 1, &[port], &security);
    let (_engine, url) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    let host = Host::new(at, "gpu", &authority, &["agent"]);
    let refused = agent(at, &[port], &url, &host.security());
    eventually_blocking("the agent says what is missing", || {
        refused
            .logged()
            .contains("requires a client certificate; set tls_cert_file")
    });
    eventually_blocking("the index node says whom it refused", || {
        let text = index.logged();
        text.contains("rejected a connection") && text.contains("it sent no client certificate")
    });
    refused.stop();
    let accepted = agent(at, &[port], &url, &host.security_with_certificate());
    let metrics = format!("http://{}/metrics", accepted.ready["ops"].as_str().unwrap());
    eventually_blocking("an agent with a certificate registers its engine", || {
        metric(&get(&metrics).1, "cairn_agent_registered") > 0.0
    });

    let address = format!("127.0.0.1:{port}");
    let operator = Host::new(at, "desk", &authority, &["operator"]);
    let (cert, key) = (operator.file("host.pem"), operator.file("host.key"));
    let mut args = vec!["status", "--json", "--index", &address];
    let error = operator.operate(run_error, &args);
    assert!(error.contains("requires a client certificate"), "{error}");
    args.extend(["--tls-cert-file", &cert, "--tls-key-file", &key]);
    assert_eq!(operator.operate(run_json, &args)["node"], 1);
}

#[test]
fn router_ports_require_client_certificates_if_configured() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::default();
    let (port, metrics_port) = (free_port(), free_port());
    let host = Host::new(at, "host", &authority, &["router", "operator"]);
    let security = Security {
        tls_require_client_cert: true,
        tls_client_ca_file: Some(host.path.join("ca.pem")),
        ..host.security_with_certificate()
    };
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmetrics_listen = \"0.0.0.0:{metrics_port}\"\n{}{}",
        index_list(&[free_port()]),
        section(&security)
    );
    let _router = RoleProcess::start(at, "router", "router", &config);
    let (right, wrong) = (token("operator", "old"), token("router", "old"));
    for (port, with_certificate, path, token, expected) in [
        (port, false, "/livez", &right, ""),
        (port, true, "/livez", &wrong, "HTTP/1.1 200"),
        (port, true, "/cairn/status", &wrong, "HTTP/1.1 401"),
        (port, true, "/cairn/status", &right, "HTTP/1.1 200"),
        (metrics_port, false, "/livez", &wrong, "HTTP/1.1 200"),
        (metrics_port, false, "/metrics", &right, "HTTP/1.1 401"),
        (metrics_port, true, "/metrics", &wrong, "HTTP/1.1 401"),
        (metrics_port, true, "/metrics", &right, "HTTP/1.1 200"),
    ] {
        let response = get_over_tls(port, &host.path, with_certificate, path, Some(token));
        let is_expected = response.starts_with(expected) && response.is_empty() == expected.is_empty();
        assert!(is_expected, "{port} {with_certificate} {path}: {response}");
    }

    let url = format!("https://localhost:{port}");
    let mut args = vec!["explain", "--last", "--router", &url];
    assert_contains!(host.operate(run_error, &args), url);
    let (cert, key) = (host.file("host.pem"), host.file("host.key"));
    args.extend(["--tls-cert-file", &cert, "--tls-key-file", &key]);
    // The router has served no request yet.
    let error = host.operate(run_error, &args);
    assert!(error.contains("no such decision"), "{error}");
}
