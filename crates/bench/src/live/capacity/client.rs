//! The client of a measurement of capacity. It notes each request when it is due, so that no wait is lost: at the client's gate,
//! in a router's queue, in an engine, between two attempts, or at the end of the run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_cli::output;
use cairn_net::http::Client;
use cairn_replay::Conversations;
use futures::future::join_all;
use http::{Request, request};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::traffic::Traffic;
use crate::live::cluster::api_key;
use crate::live::load::{self, FAILURES_PRINTED, Rejection};

/// Pause before another attempt, unless the response asks for a longer one.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The statuses with which routers refuse a request for overload. 529 is Dynamo's.
const REFUSALS: [u16; 4] = [408, 429, 503, 529];
/// The headers by which vLLM's router, SMG and sglang-router, and Dynamo can recognise a conversation.
const SESSION_HEADERS: [&str; 3] = ["x-session-id", "x-smg-routing-key", "x-dynamo-session-id"];

/// What to send, where and when.
pub struct Plan {
    pub traffic: Arc<Traffic>,
    /// Base URLs; requests go to them in turn.
    pub routers: Vec<String>,
    /// 0: every request is sent at its recorded time.
    pub users: u32,
    pub start: Instant,
    pub duration: Duration,
    /// Most conversations that go on at the same time.
    pub gate: Option<u32>,
    /// Whether requests name their conversation in headers.
    pub names_sessions: bool,
}

/// What became of one request. Times count from the start.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Its tenant, or else its place in the conversation.
    pub group: String,
    pub due: Duration,
    pub first_token: Option<Duration>,
    /// Prompt tokens and cached ones, once the response is complete.
    pub usage: Option<(u64, u64)>,
}

/// What became of all requests.
#[derive(Debug, Default)]
pub struct Log {
    pub records: Vec<Record>,
    /// Attempts that were refused for overload, and those that failed otherwise.
    pub refusals: u64,
    pub errors: u64,
    /// Whether a user found no conversation left.
    pub ran_out: bool,
    /// When the run ended.
    pub end: Duration,
}

struct Run {
    plan: Plan,
    http: Client,
    gate: Semaphore,
    conversations: Mutex<Conversations>,
    attempts: AtomicU64,
    log: Mutex<Log>,
}

/// Sends requests until all are served or the time is over.
pub async fn run(plan: Plan) -> Log {
    let run = Run {
        http: Client::plain(),
        gate: Semaphore::new(plan.gate.map_or(Semaphore::MAX_PERMITS, |width| width as usize)),
        conversations: Mutex::new(plan.traffic.conversations.clone()),
        attempts: AtomicU64::new(0),
        log: Mutex::default(),
        plan,
    };
    let plan = &run.plan;
    let all = async {
        if plan.users > 0 {
            join_all((0..plan.users).map(|number| run.user(number))).await;
        } else {
            let rows = plan.traffic.trace.rows.iter().map(|row| plan.traffic.time(row.at));
            let rows = rows.take_while(|at| *at < plan.duration).enumerate();
            join_all(rows.map(|(row, at)| run.single(row, at))).await;
        }
    };
    // Requests that are cut off stay in the log.
    let _ = timeout_at(plan.start + plan.duration, all).await;
    let end = plan.start.elapsed();
    Log {
        end,
        ..run.log.into_inner()
    }
}

impl Run {
    /// As in a replay, users join during the first tenth of the time, and begin the trace's next conversation when one ends.
    async fn user(&self, number: u32) {
        let Plan {
            traffic,
            start,
            duration,
            users,
            ..
        } = &self.plan;
        sleep_until(*start + *duration / 10 / *users * number).await;
        while let Some(first) = self.begin() {
            let (mut row, mut record) = (first, self.note(first, "first turns"));
            let _place = self.gate.acquire().await;
            loop {
                self.serve(row, first, record).await;
                let Some((next, pause)) = traffic.conversations.next_turn(&traffic.trace, row) else {
                    break;
                };
                sleep(traffic.time(pause)).await;
                (row, record) = (next, self.note(next, "later turns"));
            }
        }
        self.log.lock().ran_out = true;
    }

    fn begin(&self) -> Option<usize> {
        self.conversations.lock().begin()
    }

    /// Sends a request at its recorded time.
    async fn single(&self, row: usize, at: Duration) {
        sleep_until(self.plan.start + at).await;
        let record = self.note(row, "all requests");
        let _place = self.gate.acquire().await;
        let rows = &self.plan.traffic.trace.rows;
        let session = match rows[row].session {
            0 => row,
            session => rows.len() + session as usize,
        };
        self.serve(row, session, record).await;
    }

    /// Notes that a request is due; returns the index of its record.
    fn note(&self, row: usize, place: &str) -> usize {
        let traffic = &self.plan.traffic;
        let group = traffic.tenant(row).map_or(place, |tenant| &traffic.tenants()[tenant]);
        let records = &mut self.log.lock().records;
        records.push(Record {
            group: group.to_owned(),
            due: self.plan.start.elapsed(),
            ..Record::default()
        });
        records.len() - 1
    }

    /// Repeats a request until it is served.
    async fn serve(&self, row: usize, session: usize, record: usize) {
        let body = self.plan.traffic.body(row);
        let on_first_token = || self.log.lock().records[record].first_token = Some(self.plan.start.elapsed());
        loop {
            let request = self.head(row, session);
            match load::send(
                &self.http,
                request,
                body.clone(),
                self.plan.duration * 2,
                on_first_token,
            )
            .await
            {
                Ok(response) => {
                    self.log.lock().records[record].usage = Some((response.prompt_tokens, response.cached_tokens));
                    return;
                }
                Err(error) => sleep(self.fail(record, &error)).await,
            }
        }
    }

    fn head(&self, row: usize, session: usize) -> request::Builder {
        let routers = &self.plan.routers;
        let router = &routers[self.attempts.fetch_add(1, Ordering::Relaxed) as usize % routers.len()];
        let mut request = Request::post(format!("{router}/v1/chat/completions"));
        if let Some(tenant) = self.plan.traffic.tenant(row) {
            request = request.header("authorization", format!("Bearer {}", api_key(tenant)));
        }
        for name in SESSION_HEADERS.iter().filter(|_| self.plan.names_sessions) {
            request = request.header(*name, format!("conversation-{session}"));
        }
        request
    }

    /// Counts a failed attempt; returns the pause before the next one.
    fn fail(&self, record: usize, error: &anyhow::Error) -> Duration {
        let mut log = self.log.lock();
        log.records[record].first_token = None;
        let rejection = error.downcast_ref::<Rejection>();
        if rejection.is_some_and(|rejection| REFUSALS.contains(&rejection.status.as_u16())) {
            log.refusals += 1;
        } else {
            log.errors += 1;
            if log.errors <= FAILURES_PRINTED {
                output::note(format!("a request to {} failed: {error:#}", self.plan.routers[0]));
            }
        }
        let asked = rejection.and_then(|rejection| rejection.retry_after);
        asked.unwrap_or_default().max(RETRY_AFTER)
    }
}
