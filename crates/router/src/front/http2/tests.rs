use std::time::Duration;

use cairn_net::listeners::CLIENT_PORT;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::backlog::{BYTES_PER_FRAME, Backlog, FRAMES_MAX};
use super::*;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The compressed heads of `POST /`, of `PUT /`, and of `GET /` with a header that HTTP/2 forbids.
const POST: &[u8] = b"\x83\x86\x84";
const PUT: &[u8] = b"\x02\x03PUT\x86\x84";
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
    /// The bodies of the `PUT` requests, which the server leaves unread.
    paused: mpsc::UnboundedReceiver<Http2Body>,
}

impl Client {
    fn connect() -> Self {
        let (link, served) = tokio::io::duplex(LINK_BYTES);
        let (lengths, bodies) = mpsc::unbounded_channel();
        let (pause, paused) = mpsc::unbounded_channel();
        let service = move |request: Request<Http2Body>| {
            let lengths = lengths.clone();
            let pause = pause.clone();
            async move {
                if request.method() == "PUT" {
                    assert!(pause.send(request.into_body()).is_ok());
                    return pending().await;
                }
                let body = request.into_body().collect().await.unwrap();
                lengths.send(body.to_bytes().len()).unwrap();
                Response::new(Full::new(Bytes::from(vec![0; 60_000])))
            }
        };
        tokio::spawn(serve(&CLIENT_PORT, served, service, pending()));
        let mut client = Self {
            link,
            unsent: PREFACE.to_vec(),
            streams: 0,
            bodies,
            paused,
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

    /// Reads until the server is silent. Returns the types of the frames, and the streams that they belong to.
    async fn receive_all(&mut self) -> Vec<(u8, u8)> {
        let mut bytes = Vec::new();
        while let Ok(Ok(1..)) = timeout(STANDSTILL, self.link.read_buf(&mut bytes)).await {}
        let mut frames = Vec::new();
        let mut rest = &bytes[..];
        while let Some((header, after)) = rest.split_first_chunk::<9>() {
            frames.push((header[3], header[8]));
            rest = &after[usize::from(u16::from_be_bytes([header[1], header[2]]))..];
        }
        frames
    }

    /// Connects, and acknowledges the server's settings, so that its windows apply.
    async fn settled() -> Self {
        let mut client = Self::connect();
        client.send().await;
        client.receive_all().await;
        client.queue(SETTINGS, ACK, 0, &[]);
        client.send().await;
        client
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

/// Each body fills its window. Its reader gets full pieces, whatever the frames were.
#[tokio::test(start_paused = true)]
async fn paused_bodies_of_tiny_frames_are_compact_and_whole() {
    let mut client = Client::settled().await;
    let sent = Vec::from_iter((0..=250).cycle().take(CLIENT_PORT.stream_window as usize));
    let streams = [(); 3].map(|()| client.open(0, PUT));
    let (tiny, full) = sent.split_at(128 << 10);
    for payload in tiny.chunks(1).chain(full.chunks(16 << 10)) {
        for stream in streams {
            client.queue(DATA, 0, stream, payload);
        }
    }
    client.send().await;
    sleep(STANDSTILL).await;
    assert_eq!(client.receive_all().await, [], "unread bytes open no window");

    let mut body = client.paused.recv().await.unwrap();
    let mut pieces = Vec::new();
    while let Ok(frame) = timeout(STANDSTILL, body.frame()).await {
        pieces.push(frame.unwrap().unwrap().into_data().unwrap());
    }
    assert!(pieces.iter().all(|piece| piece.len() == 16 << 10));
    assert!(pieces.concat() == sent);
    assert!(client.receive_all().await.contains(&(WINDOW_UPDATE, 1)));
}

#[tokio::test(start_paused = true)]
async fn slow_body_reaches_its_reader_frame_by_frame() {
    let mut client = Client::settled().await;
    let stream = client.open(0, PUT);
    client.send().await;
    let mut body = client.paused.recv().await.unwrap();
    for (flags, byte) in [(0, 1), (0, 2), (END_STREAM, 3)] {
        assert!(!body.is_end_stream());
        client.queue(DATA, flags, stream, &[byte]);
        let begun = Instant::now();
        let (frame, _) = tokio::join!(timeout(STANDSTILL, body.frame()), client.send());
        assert_eq!(frame.unwrap().unwrap().unwrap().into_data().unwrap(), [byte][..]);
        assert_eq!(Instant::now(), begun);
    }
    assert!(body.is_end_stream());
}

#[tokio::test(start_paused = true)]
async fn reset_body_never_counts_as_complete() {
    for (code, fails) in [(0_u32, false), (8, true)] {
        let mut client = Client::settled().await;
        let stream = client.open(0, PUT);
        client.send().await;
        let mut body = client.paused.recv().await.unwrap();
        client.queue(RESET, 0, stream, &code.to_be_bytes());
        client.send().await;
        assert_eq!(body.frame().await.map(|frame| frame.is_err()), fails.then_some(true));
        assert!(!body.is_end_stream());
    }
}

#[tokio::test(start_paused = true)]
async fn silent_client_stays_only_while_it_answers_pings() {
    let mut client = Client::settled().await;
    for _ in 0..3 {
        sleep(CLIENT_PORT.ping_interval - 5 * STANDSTILL).await;
        assert_eq!(client.receive_all().await, []);
        let mut ping = [0; 17];
        client.link.read_exact(&mut ping).await.unwrap();
        assert_eq!(ping[3], PING);
        client.queue(PING, ACK, 0, &ping[9..]);
        client.send().await;
    }
    let begun = Instant::now();
    client.link.read_to_end(&mut Vec::new()).await.unwrap();
    let patience = CLIENT_PORT.ping_interval + CLIENT_PORT.ping_timeout;
    assert_eq!(begun.elapsed().as_secs(), patience.as_secs());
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
