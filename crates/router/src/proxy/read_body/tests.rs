//! Tests the time and the memory of bodies, on a paused clock.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::{join, join_all};
use hyper::body::{Frame, SizeHint};
use tokio::time::{Sleep, timeout};

use super::*;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A body with a length. Its first part arrives at once, and then `rate` bytes every second.
struct PacedBody {
    left: usize,
    next: usize,
    rate: usize,
    pause: Pin<Box<Sleep>>,
}

impl Body for PacedBody {
    type Data = Bytes;
    type Error = ReadError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ReadError>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        ready!(self.pause.as_mut().poll(cx));
        self.pause = Box::pin(sleep(Duration::from_secs(1)));
        let bytes = self.next.min(self.left);
        self.left -= bytes;
        self.next = self.rate;
        Poll::Ready(Some(Ok(Frame::data(vec![0; bytes].into()))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

fn reader(memory: usize) -> BodyReader {
    let limits = BodyLimits {
        bytes_max: 4 * MIB,
        timeout: TIMEOUT,
    };
    BodyReader::new(limits, memory, 1)
}

/// Reads a body that starts after `start_s` seconds. Also returns the seconds that it took.
async fn read(
    reader: &BodyReader,
    start_s: u64,
    (length, first, rate): (usize, usize, usize),
) -> (Result<HeldBody, ReadError>, u64) {
    sleep(Duration::from_secs(start_s)).await;
    let since = Instant::now();
    let mut body = PacedBody {
        left: length,
        next: first,
        rate,
        pause: Box::pin(sleep(Duration::ZERO)),
    };
    let read = timeout(1_000 * TIMEOUT, reader.collect(&mut body, |_| false)).await;
    (read.unwrap(), since.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn steady_body_is_read_and_a_dripping_one_is_cut() {
    let reader = reader(4 * MIB);
    let (steady, seconds) = read(&reader, 0, (MIB, 0, 2_048)).await;
    assert_eq!((steady.unwrap().bytes.len(), seconds), (MIB, 512));
    for (first, rate) in [(0, 0), (8_000, 1), (3 * MIB, 0), (3 * MIB, 1_000)] {
        let (read, seconds) = read(&reader, 0, (4 * MIB, first, rate)).await;
        assert!(matches!(read, Err(ReadError::Timeout(_))), "{first} {rate}");
        assert_eq!(seconds, 30);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_bodies_that_exceed_the_memory_together_are_all_read() {
    // The first take 10 s each, and the others 80 s, which is longer than the timeout.
    for (count, rate) in [(60, MIB / 10), (12, MIB / 80)] {
        let reader = reader(4 * MIB);
        let held = Cell::new(0);
        let clients = (0..count).map(async |number| {
            let _body = read(&reader, 5 * number, (MIB, 0, rate)).await.0.unwrap();
            held.set(held.get() + MIB - FREE_BYTES);
            assert!(held.get() <= 4 * MIB);
            sleep(Duration::from_secs(20)).await;
            held.set(held.get() - (MIB - FREE_BYTES));
        });
        join_all(clients).await;
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_body_reclaims_only_what_it_needs() {
    for (waiting, expected_s) in [((2 * MIB, 2 * MIB, 0), 30), ((2 * MIB, 0, MIB / 64), 300 + 128)] {
        let reader = reader(8 * MIB);
        let crawling = [3 * MIB, 5 * MIB / 2, 2 * MIB].map(|first| read(&reader, 0, (first + MIB / 2, first, 1_400)));
        let (crawled, (waited, seconds)) = join(join_all(crawling), read(&reader, 10, waiting)).await;
        assert!(waited.is_ok() && seconds.abs_diff(expected_s) <= 1, "{seconds}");
        assert!(matches!(crawled[0].0, Err(ReadError::Reclaimed { .. })));
        assert!(crawled[1].0.is_ok() && crawled[2].0.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_body_stays_if_complete_ones_fill_the_memory() {
    let reader = reader(6 * MIB);
    let at_engine = async {
        let _body = read(&reader, 0, (4 * MIB, 4 * MIB, 0)).await.0.unwrap();
        sleep(10 * TIMEOUT).await;
    };
    let others = [(MIB, 0, 2_048), (3 * MIB, 3 * MIB, 0)].map(|body| read(&reader, 1, body));
    let ((), others) = join(at_engine, join_all(others)).await;
    assert!(others.iter().all(|(read, seconds)| read.is_ok() && *seconds > 290));
}
