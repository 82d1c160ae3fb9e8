//! An OTLP receiver that stores all spans, for tests.

use std::io::{BufRead, BufReader, Write};
use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Identity, ServerTlsConfig};
use tonic::{Request, Response, Status};

/// A span with the sending service.
#[derive(Clone, Debug)]
pub struct Received {
    pub service: String,
    /// All attributes of the sending process.
    pub resource: Vec<KeyValue>,
    /// The `authorization` header of the export.
    pub authorization: String,
    pub span: Span,
}

impl Received {
    pub fn trace_id(&self) -> String {
        hex(&self.span.trace_id)
    }

    pub fn id(&self) -> String {
        hex(&self.span.span_id)
    }

    pub fn parent(&self) -> String {
        hex(&self.span.parent_span_id)
    }

    pub fn attribute(&self, key: &str) -> Option<String> {
        let attribute = self.span.attributes.iter().find(|a| a.key == key)?;
        Some(match attribute.value.as_ref()?.value.as_ref()? {
            Any::StringValue(text) => text.clone(),
            Any::IntValue(n) => n.to_string(),
            Any::DoubleValue(x) => x.to_string(),
            Any::BoolValue(b) => b.to_string(),
            other => format!("{other:?}"),
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

#[derive(Clone, Default)]
struct SpanStore(Arc<Mutex<Vec<Received>>>);

impl SpanStore {
    fn add(&self, request: ExportTraceServiceRequest, authorization: &str) {
        let mut spans = self.0.lock().unwrap();
        for group in request.resource_spans {
            let resource = group.resource.map(|resource| resource.attributes).unwrap_or_default();
            let name = resource.iter().find(|attribute| attribute.key == "service.name");
            let service = match name.and_then(|name| name.value.clone()?.value) {
                Some(Any::StringValue(name)) => name,
                _ => String::new(),
            };
            for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                spans.push(Received {
                    service: service.clone(),
                    resource: resource.clone(),
                    authorization: authorization.to_owned(),
                    span,
                });
            }
        }
    }
}

#[tonic::async_trait]
impl TraceService for SpanStore {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let authorization = request
            .metadata()
            .get("authorization")
            .map(|value| value.to_str().unwrap().to_owned());
        self.add(request.into_inner(), &authorization.unwrap_or_default());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Reads an HTTP/1.1 request with a known length. Returns the head in lower case; `None` at the end of the connection.
fn read_request(stream: &mut impl BufRead) -> Option<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
    let mut body = vec![0; length.trim().parse().unwrap()];
    stream.read_exact(&mut body).ok()?;
    Some((head, body))
}

/// A running receiver, which stops when the test process exits.
pub struct Receiver {
    pub endpoint: String,
    spans: Arc<Mutex<Vec<Received>>>,
}

impl Receiver {
    pub fn start() -> Self {
        Self::start_grpc(None)
    }

    /// Accepts OTLP over gRPC, with TLS if there is a certificate for `localhost` and its key.
    pub fn start_grpc(identity: Option<Identity>) -> Self {
        let scheme = if identity.is_some() {
            "https://localhost"
        } else {
            "http://127.0.0.1"
        };
        let store = SpanStore::default();
        let spans = store.0.clone();
        let mut server = tonic::transport::Server::builder();
        if let Some(identity) = identity {
            server = server.tls_config(ServerTlsConfig::new().identity(identity)).unwrap();
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = server.add_service(TraceServiceServer::new(store));
        let serve = async move {
            let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
            server.serve_with_incoming(incoming).await.unwrap();
        };
        std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(serve));
        Self {
            endpoint: format!("{scheme}:{port}"),
            spans,
        }
    }

    /// Accepts OTLP over HTTP with TLS, at `/v1/traces`.
    pub fn start_https(tls: rustls::ServerConfig) -> Self {
        let store = SpanStore::default();
        let spans = store.0.clone();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let tls = Arc::new(tls);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let connection = rustls::ServerConnection::new(tls.clone()).unwrap();
                let mut stream = BufReader::new(rustls::StreamOwned::new(connection, stream.unwrap()));
                while let Some((head, body)) = read_request(&mut stream) {
                    assert!(head.starts_with("post /v1/traces "), "{head}");
                    let authorization = head.lines().find_map(|line| line.strip_prefix("authorization: "));
                    let request = ExportTraceServiceRequest::decode(&body[..]).unwrap();
                    store.add(request, authorization.unwrap_or_default());
                    let response =
                        b"HTTP/1.1 200 OK\r\ncontent-type: application/x-protobuf\r\ncontent-length: 0\r\n\r\n";
                    stream.get_mut().write_all(response).unwrap();
                    stream.get_mut().flush().unwrap();
                }
            }
        });
        Self {
            endpoint: format!("https://localhost:{port}"),
            spans,
        }
    }

    /// The spans received so far, of one trace or of all.
    pub fn spans(&self, trace: Option<&str>) -> Vec<Received> {
        let spans = self.spans.lock().unwrap();
        spans
            .iter()
            .filter(|s| trace.is_none_or(|t| s.trace_id() == t))
            .cloned()
            .collect()
    }
}
