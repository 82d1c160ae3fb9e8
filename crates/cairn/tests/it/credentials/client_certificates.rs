//! Ports that require a client certificate.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use cairn_net::security::Security;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::credentials::cluster::{
    ALL_ROLES, Authority, Host, agent, engine, index_list, index_node, log, section, token,
};
use crate::support::{RoleProcess, eventually, free_port, get, metric, run_error, run_json};

#[test]
fn missing_client_certificate_is_explained_at_both_ends() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::new();
    let port = free_port();
    let node = Host::new(at, "node", &authority, ALL_ROLES);
    let security = Security {
        tls_require_client_cert: true,
        ..node.security_with_certificate()
    };
    let index = index_node(at, 1, &[port], &security);
    let (_engine, url) = engine(at);
    let host = Host::new(at, "gpu", &authority, &["agent"]);
    let refused = agent(at, &[port], &url, &host.security());
    eventually("the agent says what is missing", || {
        log(&refused)
            .contains("requires a client certificate; set tls_cert_file")
            .then_some(())
    });
    eventually("the index node says whom it refused", || {
        let text = log(&index);
        (text.contains("rejected a connection") && text.contains("it sent no client certificate")).then_some(())
    });
    refused.stop();
    let accepted = agent(at, &[port], &url, &host.security_with_certificate());
    let metrics = format!("http://{}/metrics", accepted.ready["ops"].as_str().unwrap());
    eventually("an agent with a certificate registers its engine", || {
        (metric(&get(&metrics).1, "cairn_agent_registered") > 0.0).then_some(())
    });

    let (address, operator) = (
        format!("127.0.0.1:{port}"),
        Host::new(at, "desk", &authority, &["operator"]),
    );
    let file = |name: &str| operator.path.join(name).display().to_string();
    let (token, ca, cert, key) = (file("operator"), file("ca.pem"), file("cert.pem"), file("key.pem"));
    let mut args = vec!["status", "--json", "--index", &address, "--operator-token-file", &token];
    args.extend(["--tls-ca-file", &ca]);
    let error = run_error(&args);
    assert!(error.contains("requires a client certificate"), "{error}");
    args.extend(["--tls-cert-file", &cert, "--tls-key-file", &key]);
    assert_eq!(run_json(&args)["node"], 1);
}

/// The response of a port with TLS; empty if it refuses the connection.
fn get_over_tls(port: u16, host: &Host, with_certificate: bool, path: &str, token: &str) -> String {
    let mut roots = rustls::RootCertStore::empty();
    let pem = |name: &str| CertificateDer::from_pem_file(host.path.join(name)).unwrap();
    roots.add(pem("ca.pem")).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = if with_certificate {
        let key = PrivateKeyDer::from_pem_file(host.path.join("key.pem")).unwrap();
        config.with_client_auth_cert(vec![pem("cert.pem")], key).unwrap()
    } else {
        config.with_no_client_auth()
    };
    let connection = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", port)).unwrap());
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\r\n");
    let mut response = String::new();
    // Both fail if the server refuses the connection.
    let _ = stream.write_all(request.as_bytes());
    let _ = stream.read_to_string(&mut response);
    response
}

#[test]
fn router_ports_require_client_certificates_if_configured() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let authority = Authority::new();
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
        (port, false, "/live", &right, ""),
        (port, true, "/live", &wrong, "HTTP/1.1 200"),
        (port, true, "/cairn/status", &wrong, "HTTP/1.1 401"),
        (port, true, "/cairn/status", &right, "HTTP/1.1 200"),
        (metrics_port, false, "/live", &wrong, "HTTP/1.1 200"),
        (metrics_port, false, "/metrics", &right, "HTTP/1.1 401"),
        (metrics_port, true, "/metrics", &wrong, "HTTP/1.1 401"),
        (metrics_port, true, "/metrics", &right, "HTTP/1.1 200"),
    ] {
        let response = get_over_tls(port, &host, with_certificate, path, token);
        let is_expected = response.starts_with(expected) && response.is_empty() == expected.is_empty();
        assert!(is_expected, "{port} {with_certificate} {path}: {response}");
    }

    let file = |name: &str| host.path.join(name).display().to_string();
    let (url, operator, ca) = (format!("https://localhost:{port}"), file("operator"), file("ca.pem"));
    let mut args = vec![
        "explain",
        "--last",
        "--router",
        &url,
        "--operator-token-file",
        &operator,
    ];
    args.extend(["--tls-ca-file", &ca]);
    assert!(run_error(&args).contains(&url));
    let (cert, key) = (file("cert.pem"), file("key.pem"));
    args.extend(["--tls-cert-file", &cert, "--tls-key-file", &key]);
    // The router has served no request yet.
    let error = run_error(&args);
    assert!(error.contains("no such decision"), "{error}");
}
