//! Chat requests at a constant rate to all routers. If a router is unreachable, the client retries another router.

use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::support::{chat, prose};

/// Number of shared prompt prefixes.
pub const PREFIXES: u64 = 40;
/// Words per shared prefix, about 1.6 tokens each.
const PREFIX_WORDS: usize = 320;
/// Number of client threads: enough for 50 requests per second that take one second each.
const SENDERS: u64 = 64;

#[derive(Default)]
struct Counts {
    sent: AtomicU64,
    succeeded: AtomicU64,
    retried: AtomicU64,
    failures: Mutex<Vec<String>>,
}

/// A running load.
pub struct Load {
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
    senders: Vec<JoinHandle<()>>,
}

/// Results of a load.
#[derive(Debug)]
pub struct Summary {
    pub sent: u64,
    pub retried: u64,
    pub failures: Vec<String>,
}

impl Load {
    /// Sends `rate` requests per second to `routers` until stopped.
    pub fn start(routers: Vec<String>, rate: u64) -> Self {
        let counts = Arc::new(Counts::default());
        let stop = Arc::new(AtomicBool::new(false));
        let start = Instant::now();
        let gap = Duration::from_secs(1) / u32::try_from(rate).unwrap();
        let senders = (0..SENDERS)
            .map(|s| {
                let (counts, stop, routers) = (counts.clone(), stop.clone(), routers.clone());
                std::thread::spawn(move || {
                    for turn in 0.. {
                        let n = turn * SENDERS + s;
                        let due = start + gap * u32::try_from(n).unwrap();
                        while Instant::now() < due && !stop.load(Ordering::Relaxed) {
                            std::thread::sleep(
                                due.saturating_duration_since(Instant::now())
                                    .min(Duration::from_millis(50)),
                            );
                        }
                        if stop.load(Ordering::Relaxed) {
                            return;
                        }
                        send(&routers, n, &counts);
                    }
                })
            })
            .collect();
        Self { counts, stop, senders }
    }

    pub fn succeeded(&self) -> u64 {
        self.counts.succeeded.load(Ordering::Relaxed)
    }

    /// Stops sending, and waits for the running requests.
    pub fn stop(self) -> Summary {
        self.stop.store(true, Ordering::Relaxed);
        for sender in self.senders {
            sender.join().unwrap();
        }
        Summary {
            sent: self.counts.sent.load(Ordering::Relaxed),
            retried: self.counts.retried.load(Ordering::Relaxed),
            failures: std::mem::take(&mut self.counts.failures.lock().unwrap()),
        }
    }
}

fn send(routers: &[String], n: u64, counts: &Counts) {
    counts.sent.fetch_add(1, Ordering::Relaxed);
    let streamed = n.is_multiple_of(4);
    let prefix = prose(n.wrapping_mul(2_654_435_761) % PREFIXES + 1_000, PREFIX_WORDS);
    let body = chat(&prefix, &format!("request {n}"), streamed);
    let mut failure = String::new();
    for attempt in 0..routers.len() * 2 {
        let router = &routers[(n as usize + attempt) % routers.len()];
        match try_once(router, &body, streamed) {
            Ok(()) => {
                counts.succeeded.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Err(Failed::Router(error)) => {
                counts.retried.fetch_add(1, Ordering::Relaxed);
                failure = error;
                std::thread::sleep(Duration::from_millis(50));
            }
            Err(Failed::Response(error)) => {
                failure = error;
                break;
            }
        }
    }
    counts.failures.lock().unwrap().push(format!("request {n}: {failure}"));
}

enum Failed {
    /// The router is unreachable or the connection broke; the client tries another router.
    Router(String),
    /// A router responded with an error or an incomplete response.
    Response(String),
}

fn try_once(router: &str, body: &serde_json::Value, streamed: bool) -> Result<(), Failed> {
    let agent = crate::support::agent();
    let response = agent.post(format!("{router}/v1/chat/completions")).send_json(body);
    let response = response.map_err(|e| Failed::Router(format!("{router}: {e}")))?;
    let status = response.status();
    let mut text = String::new();
    let read = response.into_body().into_reader().read_to_string(&mut text);
    read.map_err(|e| Failed::Router(format!("{router}: the connection broke: {e}")))?;
    // A load balancer wouldn't have chosen a router that isn't ready yet.
    if status == 503 && text.contains("\"code\":\"starting\"") {
        return Err(Failed::Router(format!("{router} is still starting")));
    }
    if status != 200 {
        return Err(Failed::Response(format!("{router} returned {status}: {text}")));
    }
    if streamed && !text.trim_end().ends_with("data: [DONE]") {
        return Err(Failed::Response(format!(
            "{router}: the stream ended without [DONE]: {}",
            &text[text.len().saturating_sub(300)..]
        )));
    }
    Ok(())
}
