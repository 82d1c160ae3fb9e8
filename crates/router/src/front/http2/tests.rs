use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::listeners::CLIENT_PORT;
use futures::future::pending;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::backlog::{BYTES_PER_FRAME, FRAMES_MAX};
use super::*;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The compressed head of `POST /`, and of `GET /` with a header that HTTP/2 forbids.
const POST: &[u8] = b"\x83\x86\x84";
const MALFORMED: &[u8] = b"\x82\x86\x84\x00\x02te\x01x";
/// Bytes that are under way in each direction.
const LINK_BYTES: usize = 1_024;
/// On the paused clock, this time passes only if all tasks wait.
const STANDSTILL: Duration = Duration::from_millis(1);

struct Client {
    link: DuplexStream,
    unsent: Vec<u8>,
    streams: u32,
    /// The lengths of the bodies that the server has read.
    bodies: mpsc::UnboundedReceiver<usize>,
}

impl Client {
    fn connect() -> Self {
        let (link, served) = tokio::io::duplex(LINK_BYTES);
        let (lengths, bodies) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            let lengths = lengths.clone();
            async move {
                let body = request.into_body().collect().await.unwrap();
                lengths.send(body.to_bytes().len()).unwrap();
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(vec![0; 60_000]))))
            }
        });
        tokio::spawn(serve(&CLIENT_PORT, served, service, pending()));
        let mut client = Self {
            link,
            unsent: PREFACE.to_vec(),
            streams: 0,
            bodies,
        };
        client.queue(SETTINGS, 0, 0, &[]);
        client
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.unsent
            .extend(&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..]);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(payload);
    }

    fn open(&mut self, flags: u8, head: &[u8]) -> u32 {
        self.streams += 1;
        let stream = 2 * self.streams - 1;
        self.queue(HEADERS, END_HEADERS | flags, stream, head);
        stream
    }

    /// Sends until the server stops reading. Returns the number of bytes.
    async fn send(&mut self) -> usize {
        let mut sent = 0;
        while let Ok(Ok(bytes @ 1..)) = timeout(STANDSTILL, self.link.write(&self.unsent[sent..])).await {
            sent += bytes;
        }
        self.unsent.drain(..sent);
        sent
    }

    /// Reads one frame, and returns its type.
    async fn receive(&mut self) -> u8 {
        let mut header = [0; 9];
        let read = timeout(STANDSTILL, self.link.read_exact(&mut header)).await;
        read.expect("the server writes").unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
        self.link.read_exact(&mut payload).await.unwrap();
        header[3]
    }
}

#[tokio::test(start_paused = true)]
async fn unwritten_resets_are_bounded_and_end_no_connection() {
    const REQUESTS: usize = 3 * FRAMES_MAX;
    let mut client = Client::connect();
    for _ in 0..REQUESTS {
        client.open(END_STREAM, MALFORMED);
    }
    let (mut sent, mut resets) = (0, 0);
    while resets < REQUESTS {
        sent += client.send().await;
        let unanswered = sent / (9 + MALFORMED.len()) - resets;
        assert!(unanswered < FRAMES_MAX + LINK_BYTES, "{unanswered} after {resets}");
        for _ in 0..64.min(REQUESTS - resets) {
            resets += usize::from(client.receive().await == RESET);
        }
    }
    client.open(END_STREAM, POST);
    client.send().await;
    assert_eq!(client.receive().await, HEADERS);
}

#[tokio::test(start_paused = true)]
async fn requests_and_uploads_arrive_while_writes_are_blocked() {
    let mut client = Client::connect();
    client.open(END_STREAM, POST);
    client.send().await;
    assert_eq!(client.bodies.recv().await, Some(0));
    for _ in 0..200 {
        let stream = client.open(0, POST);
        for flags in [0, 0, END_STREAM] {
            client.queue(DATA, flags, stream, &[7; 10_000]);
        }
        client.send().await;
        assert_eq!(timeout(STANDSTILL, client.bodies.recv()).await, Ok(Some(30_000)));
    }
}

#[tokio::test(start_paused = true)]
async fn frames_without_replies_never_stop_the_reading() {
    let mut client = Client::connect();
    for _ in 0..3 * FRAMES_MAX {
        // Servers ignore an unknown type.
        client.queue(0xff, 0, 0, &[]);
    }
    client.send().await;
    assert!(client.unsent.is_empty());
}

#[test]
fn frames_are_counted_however_the_reads_divide_them() {
    let frame = |length: u16| [&[0][..], &length.to_be_bytes(), &[0xff; 6], &vec![0; length.into()]].concat();
    let bytes = [PREFACE.to_vec(), frame(0), frame(300), frame(0), frame(1)].concat();
    for size in 1..bytes.len() {
        let mut backlog = Backlog::after(PREFACE.len());
        bytes.chunks(size).for_each(|part| backlog.count_read(part));
        assert_eq!(backlog.readable_bytes(), (FRAMES_MAX - 4) * 9);
        backlog.count_written(2 * BYTES_PER_FRAME - 1);
        assert_eq!(backlog.readable_bytes(), (FRAMES_MAX - 3) * 9);
    }
}
