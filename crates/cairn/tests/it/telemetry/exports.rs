//! OpenTelemetry's environment variables, and exports over TLS.

use std::sync::Arc;

use cairn_testkit::{eventually_blocking, free_port};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::secrets::Secrets;
use crate::support::{RoleProcess, post};
use crate::telemetry::chat;
use cairn_testkit::otlp::Receiver;

#[test]
fn sampler_of_other_programs_matters_only_with_a_collector() {
    let folder = tempfile::tempdir().unwrap();
    let config = "listen = \"127.0.0.1:0\"\n";
    let _engine = RoleProcess::start_with(
        folder.path(),
        "engine",
        "engine",
        config,
        &[("OTEL_TRACES_SAMPLER", "xray")],
    );
}

#[test]
fn environment_configures_exports_over_tls() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost"]);
    let read = |name: &str| std::fs::read(at.join(name)).unwrap();
    let (cert, key) = (read("host.pem"), read("host.key"));
    let chain = CertificateDer::pem_slice_iter(&cert)
        .collect::<Result<Vec<_>, _>>()
        .unwrap();
    let provider = Arc::new(cairn_net::tls::provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(&key).unwrap())
        .unwrap();
    let receivers = [
        (
            "grpc",
            Receiver::start_grpc(Some(tonic::transport::Identity::from_pem(&cert, &key))),
        ),
        ("http/protobuf", Receiver::start_https(tls)),
    ];
    for (protocol, receiver) in receivers {
        let port = free_port();
        let env = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.endpoint.as_str()),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", secrets.ca.to_str().unwrap()),
            ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20of-the-collector"),
            ("OTEL_SERVICE_NAME", "inference"),
            ("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test"),
        ];
        let config = format!("listen = \"127.0.0.1:{port}\"\nmodel = \"cairn-demo\"\n");
        let name = protocol.replace('/', "-");
        let _engine = RoleProcess::start_with(at, &name, "engine", &config, &env);
        let url = format!("http://127.0.0.1:{port}/v1/chat/completions");
        assert_eq!(post(&url, &chat("hello", false)).0, 200);
        let spans = eventually_blocking(protocol, || {
            Some(receiver.spans(None)).filter(|spans| !spans.is_empty())
        });
        let span = &spans[0];
        assert_eq!(span.service, "inference");
        assert_eq!(span.authorization.to_lowercase(), "bearer of-the-collector");
        let attributes: Vec<&str> = span.resource.iter().map(|attribute| attribute.key.as_str()).collect();
        assert!(attributes.contains(&"deployment.environment.name"), "{attributes:?}");
    }
}
