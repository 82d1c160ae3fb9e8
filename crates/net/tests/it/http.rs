//! The HTTP client ends responses that are too large, too slow or incomplete.

use std::time::Duration;

use cairn_net::http::{Client, Limits};
use cairn_testkit::HANG;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn limits_apply_to_the_body() {
    for (body, closes, expected) in [
        ("4\r\nabcd\r\n0\r\n\r\n", true, "Ok(4)"),
        ("4\r\nabcd\r\n1\r\ne\r\n", false, "TooLarge"),
        ("1\r\na\r\n", true, "Broken"),
        ("1\r\na\r\n", false, "Timeout"),
    ] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = http::Request::get(format!("http://{}", listener.local_addr().unwrap()));
        let serve = async {
            let (mut stream, mut head) = (listener.accept().await.unwrap().0, Vec::new());
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let response = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
            (!closes).then_some(stream)
        };
        let (client, limits) = (Client::plain(), Limits { time: HANG, bytes: 4 });
        let (_open, response) = tokio::join!(serve, client.send(request, "".into(), limits));
        if expected == "Timeout" {
            tokio::time::pause();
            tokio::time::advance(HANG + Duration::from_secs(1)).await;
        }
        let read = format!("{:?}", response.unwrap().bytes().await.map(|body| body.len()));
        assert!(read.contains(expected), "{read}");
    }
}
