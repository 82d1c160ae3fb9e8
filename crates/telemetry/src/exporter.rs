//! Sends spans to a collector, over gRPC or HTTP, with or without TLS. The exporter itself reads
//! `OTEL_EXPORTER_OTLP_HEADERS` and `OTEL_EXPORTER_OTLP_COMPRESSION`, and repeats exports.

pub(crate) mod identity;
pub(crate) mod losses;

use std::time::Duration;

use bytes::Bytes;
use cairn_net::http::{Client, Limits};
use cairn_net::tls;
use http::{Request, Response};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use tokio::runtime::Handle;
use tokio_rustls::rustls::RootCertStore;
use tonic::transport::{ClientTlsConfig, Endpoint};

use self::losses::{CountingExporter, LOSSES};
use crate::InitError;
use crate::collector::{Collector, Protocol};

/// Maximum time to connect, and for the reply to a ping. The export then has time left for another connection.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Silence during an export after which a ping tests the connection. Servers of gRPC tolerate only three pings between
/// two replies.
const PING_INTERVAL: Duration = Duration::from_secs(4);
/// Longest delay between two attempts, unless the collector asks for more.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Largest accepted response of a collector.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Makes an exporter to `collector`. Call this inside a tokio runtime.
///
/// # Errors
/// The URL or the authorities can't be used.
pub(crate) fn exporter(collector: &Collector) -> Result<CountingExporter<SpanExporter>, InitError> {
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
    // Only the timeout ends the retries.
    let retries = RetryPolicy::recommended()
        .with_max_retries(usize::MAX)
        .with_max_delay(RETRY_DELAY_MAX);

    let built = match collector.protocol {
        Protocol::Grpc => {
            let mut endpoint = Endpoint::from_shared(collector.url.clone())
                .map_err(|error| fault(error.into()))?
                .connect_timeout(REPLY_TIMEOUT)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(REPLY_TIMEOUT)
                .timeout(collector.timeout);
            if is_tls {
                let mut tls = ClientTlsConfig::new().trust_anchors(roots.roots);
                if let Some(identity) = &collector.identity {
                    tls = tls.identity(identity.for_grpc());
                }
                endpoint = endpoint.tls_config(tls).map_err(|error| fault(error.into()))?;
            }
            SpanExporter::builder()
                .with_tonic()
                .with_channel(endpoint.connect_lazy())
                .with_timeout(collector.timeout)
                .with_retry_policy(retries)
                .build()
        }
        Protocol::Http => {
            let tls = match &collector.identity {
                Some(identity) => tls::trusting(roots).with_client_cert_resolver(identity.for_http()),
                None => tls::trusting(roots).with_no_client_auth(),
            };
            SpanExporter::builder()
                .with_http()
                .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
                .with_http_client(HttpSender {
                    client: Client::new(tls.into(), Some(REPLY_TIMEOUT)),
                    runtime: Handle::try_current().map_err(|error| fault(error.into()))?,
                    timeout: collector.timeout,
                })
                .with_endpoint(collector.url.clone())
                .with_timeout(collector.timeout)
                .with_retry_policy(retries)
                .build()
        }
    };
    let exporter = built.map_err(|error| fault(error.into()))?;
    Ok(CountingExporter::new(exporter, &LOSSES))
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
    timeout: Duration,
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
        let limits = Limits {
            time: self.timeout,
            bytes: RESPONSE_BYTES_MAX,
        };
        let exchange = async move {
            let mut received = client.send(request, body, limits).await?;
            let mut response = Response::new(received.bytes().await?.into());
            (*response.status_mut(), *response.headers_mut()) = (received.status, received.headers);
            Ok(response)
        };
        self.runtime.spawn(exchange).await?
    }
}
