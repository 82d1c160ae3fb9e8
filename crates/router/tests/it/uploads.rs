//! Large forms with a file.

use cairn_testkit::engine::Engine;
use cairn_testkit::eventually;
use cairn_testkit::http::streamed;
use http::{Request, StatusCode};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{config, router};

const MODEL: &str = "--x\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\nm\r\n";
const FILE: &str = "--x\r\ncontent-disposition: form-data; name=\"file\"; filename=\"a.wav\"\r\n\r\n";

/// A client that sends a form in parts.
struct Client {
    parts: mpsc::Sender<Option<String>>,
    response: JoinHandle<cairn_testkit::http::Response>,
    sent: String,
}

impl Client {
    /// Starts the request. `length` is sent as `content-length`.
    async fn start(router: std::net::SocketAddr, length: Option<usize>) -> Self {
        let (parts, body) = streamed();
        let mut request = Request::post("/v1/audio/transcriptions")
            .header("host", "router")
            .header("content-type", "multipart/form-data; boundary=x");
        if let Some(length) = length {
            request = request.header("content-length", length);
        }
        let response = tokio::spawn(cairn_testkit::http::send(router, request.body(body).unwrap()));
        let sent = String::new();
        Self { parts, response, sent }
    }

    async fn send(&mut self, text: &str) {
        self.sent.push_str(text);
        self.parts.send(Some(text.into())).await.unwrap();
    }

    /// Ends the form; returns the response and what was sent.
    async fn finish(self) -> (StatusCode, String, String) {
        drop(self.parts);
        let response = self.response.await.unwrap();
        (response.status, response.body, self.sent)
    }
}

#[tokio::test]
async fn engine_receives_an_upload_while_the_client_sends_it() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let (start, end) = ("a".repeat(200_000), format!("{}\r\n--x--\r\n", "b".repeat(400_000)));
    let length = MODEL.len() + FILE.len() + start.len() + end.len();
    for length in [Some(length), None] {
        let before = engine.state.lock().received;
        let mut client = Client::start(router.addr, length).await;
        client.send(&format!("{MODEL}{FILE}{start}")).await;
        eventually("the first bytes", async || {
            engine.state.lock().received >= before + 200_000
        })
        .await;
        client.send(&end).await;
        let (status, body, sent) = client.finish().await;
        assert_eq!(status, 200, "{body}");
        let seen = engine.seen().pop().unwrap();
        assert!(seen.body == sent, "{} of {} bytes", seen.body.len(), sent.len());
        assert_eq!(seen.headers.contains_key("content-length"), length.is_some());
    }
}

#[tokio::test]
async fn upload_whose_model_comes_last_is_read_whole() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let mut client = Client::start(router.addr, None).await;
    client.send(&format!("{FILE}{}\r\n", "a".repeat(300_000))).await;
    client.send(&format!("{MODEL}--x--\r\n")).await;
    let (status, body, sent) = client.finish().await;
    assert_eq!(status, 200, "{body}");
    assert!(engine.seen().pop().unwrap().body == sent);
}

#[tokio::test]
async fn upload_that_has_begun_is_not_sent_to_another_engine() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&engines.each_ref())).await;
    let mut client = Client::start(router.addr, None).await;
    client.send(&format!("{MODEL}{FILE}{}", "a".repeat(200_000))).await;
    let receives = |engine: &Engine| engine.state.lock().received > 0;
    eventually("the first bytes", async || engines.iter().any(receives)).await;
    let (first, second) = if receives(&engines[0]) { (0, 1) } else { (1, 0) };
    engines[first].kill();
    let (status, body, _) = client.finish().await;
    assert_eq!(status, 502, "{body}");
    assert!(body.contains("send the request again"), "{body}");
    assert!(!receives(&engines[second]));
}

#[tokio::test]
async fn upload_goes_to_another_engine_if_the_first_refuses_the_connection() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&engines.each_ref())).await;
    engines[0].kill();
    for _ in 0..4 {
        let mut client = Client::start(router.addr, None).await;
        client.send(&format!("{MODEL}{FILE}{}", "a".repeat(200_000))).await;
        client.send("\r\n--x--\r\n").await;
        let (status, body, sent) = client.finish().await;
        assert_eq!(status, 200, "{body}");
        assert!(engines[1].seen().pop().unwrap().body == sent);
    }
}
