//! An HTTP client without retries, and a server for mocks.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::{bounded, eventually};

/// The body of a request or of a mock's response.
pub type Body = BoxBody<Bytes, std::io::Error>;

/// A response that has ended.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// If the connection broke, `CUT` and the error follow what has arrived.
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    pub fn error_code(&self) -> String {
        self.json()["error"]["code"].as_str().unwrap_or_default().to_string()
    }

    #[track_caller]
    pub fn assert_error(&self, status: u16, code: &str) {
        assert!(self.status == status && self.error_code() == code, "{self:?}");
    }
}

pub fn get(path: &str) -> Request<Body> {
    Request::get(path).body(whole("")).unwrap().with("host", "127.0.0.1")
}

pub fn post(path: &str, body: impl Into<Bytes>) -> Request<Body> {
    let request = Request::post(path).header("content-type", "application/json");
    request.body(whole(body)).unwrap().with("host", "127.0.0.1")
}

/// Sets a header of a request.
pub trait With {
    fn with(self, name: &'static str, value: &str) -> Self;
}

impl With for Request<Body> {
    fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers_mut().insert(name, value.parse().unwrap());
        self
    }
}

/// Opens a connection for several requests.
pub async fn connect(at: SocketAddr) -> client::conn::http1::SendRequest<Body> {
    let stream = TokioIo::new(TcpStream::connect(at).await.unwrap());
    let (sender, connection) = client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Sends a request and waits for the head of the response. Dropping the body closes the connection.
pub async fn open(at: SocketAddr, request: Request<Body>) -> http::Response<Incoming> {
    let mut sender = connect(at).await;
    bounded("a response", sender.send_request(request)).await.unwrap()
}

/// Reads a response to the end.
pub async fn read(response: http::Response<Incoming>) -> Response {
    let (http::response::Parts { status, headers, .. }, mut frames) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(frame) = bounded("the rest of a response", frames.frame()).await {
        match frame {
            Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Err(error) => bytes.extend(format!("CUT {error}").bytes()),
        }
    }
    let body = String::from_utf8_lossy(&bytes).into_owned();
    Response { status, headers, body }
}

pub async fn send(at: SocketAddr, request: Request<Body>) -> Response {
    read(open(at, request).await).await
}

/// Sends a request, and asserts status 200.
pub async fn ok(at: SocketAddr, request: Request<Body>) -> Response {
    let uri = request.uri().clone();
    let response = send(at, request).await;
    assert_eq!(response.status, 200, "{uri}: {response:?}");
    response
}

/// Reads a route until the JSON meets `condition`, and returns the JSON.
pub async fn json_when(at: SocketAddr, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(path, async || match ok(at, get(path)).await.json() {
        value if condition(&value) => Ok(value),
        value => Err(value.to_string()),
    })
    .await
}

/// [`crate::metric`] of a server's `/metrics`.
pub async fn scrape(at: SocketAddr, name: &str) -> f64 {
    crate::metric(&ok(at, get("/metrics")).await.body, name)
}

/// Serves HTTP/1. The end of the task closes the port and all connections.
pub fn serve<F: Future<Output = http::Response<Body>> + Send + 'static>(
    listener: TcpListener,
    respond: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let respond = respond.clone();
            let service = hyper::service::service_fn(move |request| {
                let response = respond(request);
                async { Ok::<_, Infallible>(response.await) }
            });
            connections.spawn(server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }))
}

/// A mock's response that is labelled as JSON.
pub fn reply(status: u16, body: impl ToString) -> http::Response<Body> {
    let response = http::Response::builder().header("content-type", "application/json");
    response.status(status).body(whole(body.to_string())).unwrap()
}

/// A body that consists of the texts sent through the channel. `None` breaks the connection.
pub fn streamed() -> (mpsc::Sender<Option<String>>, Body) {
    let (sender, texts) = mpsc::channel::<Option<String>>(1);
    let frames = ReceiverStream::new(texts).map(|text| match text {
        Some(text) => Ok(Frame::data(Bytes::from(text))),
        None => Err(std::io::Error::other("cut")),
    });
    (sender, StreamBody::new(frames).boxed())
}

fn whole(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}
