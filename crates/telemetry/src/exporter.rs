//! Sends spans to a collector, over gRPC or HTTP, with or without TLS. The exporter itself reads
//! `OTEL_EXPORTER_OTLP_HEADERS`.

use std::time::Duration;

use bytes::Bytes;
use cairn_net::http::{Client, Limits};
use cairn_net::tls;
use http::{Request, Response};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use tokio::runtime::Handle;
use tokio_rustls::rustls::RootCertStore;
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::InitError;
use crate::collector::{Collector, Protocol};

/// Maximum time for one export.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Largest accepted response of a collector.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Makes an exporter to `collector`. Call this inside a tokio runtime.
///
/// # Errors
/// The URL or the authorities can't be used.
pub(crate) fn exporter(collector: &Collector) -> Result<SpanExporter, InitError> {
    let fault = |source: Box<dyn std::error::Error + Send + Sync>| InitError::Exporter {
        endpoint: collector.url.clone(),
        source,
    };
    let is_tls = collector.url.starts_with("https:");
    let roots = if is_tls {
        authorities(collector.ca_file.as_deref()).map_err(|problem| InitError::Authorities { problem })?
    } else {
        RootCertStore::empty()
    };
    let built = match collector.protocol {
        Protocol::Grpc => {
            let mut endpoint = Endpoint::from_shared(collector.url.clone())
                .map_err(|error| fault(error.into()))?
                .connect_timeout(TIMEOUT)
                .timeout(TIMEOUT);
            if is_tls {
                let tls = ClientTlsConfig::new().trust_anchors(roots.roots);
                endpoint = endpoint.tls_config(tls).map_err(|error| fault(error.into()))?;
            }
            SpanExporter::builder()
                .with_tonic()
                .with_channel(endpoint.connect_lazy())
                .with_timeout(TIMEOUT)
                .build()
        }
        Protocol::Http => SpanExporter::builder()
            .with_http()
            .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
            .with_http_client(HttpSender {
                client: Client::new(tls::trusting(roots).with_no_client_auth().into(), None),
                runtime: Handle::try_current().map_err(|error| fault(error.into()))?,
            })
            .with_endpoint(collector.url.clone())
            .with_timeout(TIMEOUT)
            .build(),
    };
    built.map_err(|error| fault(error.into()))
}

/// The authorities in a PEM file, or the system's authorities.
fn authorities(file: Option<&str>) -> Result<RootCertStore, String> {
    if let Some(file) = file {
        let pem = std::fs::read(file).map_err(|error| format!("{file}: {error}"))?;
        return tls::authorities(&pem).map_err(|fault| format!("{file} {fault}"));
    }
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs) {
        (0, _) => Err("this system has no certificates of authorities".to_owned()),
        _ => Ok(roots),
    }
}

/// An HTTP client for the exporter's thread, which has no runtime.
#[derive(Debug)]
struct HttpSender {
    client: Client,
    runtime: Handle,
}

#[async_trait::async_trait]
impl HttpClient for HttpSender {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let (head, body) = request.into_parts();
        let request = Request::builder().method(head.method).uri(head.uri);
        let request = head
            .headers
            .iter()
            .fold(request, |request, (name, value)| request.header(name, value));
        let exchange = async move {
            let (time, bytes) = (TIMEOUT, RESPONSE_BYTES_MAX);
            let mut received = client.send(request, body, Limits { time, bytes }).await?;
            let mut response = Response::new(received.bytes().await?.into());
            (*response.status_mut(), *response.headers_mut()) = (received.status, received.headers);
            Ok(response)
        };
        self.runtime.spawn(exchange).await?
    }
}
