//! The client of all measurements. Each request is logged when due, so that no wait is lost: at the client's gate, in a
//! router's queue, in an engine, between two attempts, or at the end of the run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_net::http::Client;
use cairn_replay::Conversations;
use futures::future::join_all;
use http::{Request, request};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::traffic::Traffic;
use crate::live::cluster::api_key;
use crate::live::load::{self, FAILURES_PRINTED, Rejection, in_session};

/// Pause before another attempt, unless the response asks for a longer pause.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The statuses with which routers reject a request for overload. 529 is Dynamo's.
const REFUSALS: [u16; 4] = [408, 429, 503, 529];

/// Time that the last request of a load has, if that is sent only once.
const LAST_RESPONSE: Duration = Duration::from_secs(300);

/// What to send, where and when.
pub struct Plan {
    pub traffic: Arc<Traffic>,
    /// Base URLs, used in turn.
    pub routers: Vec<String>,
    /// Number of closed-loop users. 0: every request is sent at the recorded time.
    pub users: u32,
    pub start: Instant,
    pub duration: Duration,
    /// Further time for the requests that were sent at the recorded times.
    pub grace: Duration,
    /// Most conversations that go on at the same time.
    pub gate: Option<u32>,
    /// Whether requests name their conversation in headers.
    pub names_sessions: bool,
    /// Whether a request is repeated until served.
    pub repeats: bool,
    /// The progress bar, with one step per request.
    pub progress: Option<Arc<Progress>>,
}

impl Plan {
    /// Sends each request once, at the recorded time.
    pub fn once(traffic: &Arc<Traffic>, routers: Vec<String>, start: Instant, progress: &Arc<Progress>) -> Self {
        let last = traffic.trace.rows.last().map(|row| traffic.time(row.at));
        Self {
            traffic: Arc::clone(traffic),
            routers,
            users: 0,
            start,
            duration: last.unwrap_or_default() + Duration::from_micros(1),
            grace: LAST_RESPONSE,
            gate: None,
            names_sessions: false,
            repeats: false,
            progress: Some(Arc::clone(progress)),
        }
    }
}

/// What became of one request. Times count from the start.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// The request's tenant, or else the position in the conversation.
    pub group: String,
    pub due: Duration,
    pub first_token: Option<Duration>,
    /// Prompt tokens and cached tokens, once the response is complete.
    pub usage: Option<(u64, u64)>,
    /// When the response was complete, and the TPOT.
    pub end: Option<Duration>,
    pub tpot_ms: Option<f64>,
    pub output_tokens: u64,
}

/// What became of all requests.
#[derive(Clone, Debug, Default)]
pub struct Log {
    pub records: Vec<Record>,
    /// Attempts that were rejected for overload, and attempts that failed otherwise.
    pub refusals: u64,
    pub errors: u64,
    /// Whether a user found no conversation left.
    pub ran_out: bool,
    /// The longest delay of a request after the recorded time.
    pub behind: Duration,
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
    run_until(plan, std::future::pending()).await
}

/// Like [`run`], but `stop` can end it earlier.
pub async fn run_until(plan: Plan, stop: impl Future<Output = ()>) -> Log {
    let run = Arc::new(Run {
        http: Client::plain(),
        gate: Semaphore::new(plan.gate.map_or(Semaphore::MAX_PERMITS, |width| width as usize)),
        conversations: Mutex::new(plan.traffic.conversations.clone()),
        attempts: AtomicU64::new(0),
        log: Mutex::default(),
        plan,
    });
    let plan = &run.plan;
    let all = async {
        if plan.users > 0 {
            join_all((0..plan.users).map(|number| run.user(number))).await;
        } else {
            run.send_as_recorded().await;
        }
    };
    // Requests that are cut off stay in the log.
    tokio::select! {
        _ = timeout_at(plan.start + plan.duration + plan.grace, all) => {}
        () = stop => {}
    }
    let end = plan.start.elapsed();
    Log {
        end,
        ..run.log.lock().clone()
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
                self.serve(row, first, record, traffic.body(row)).await;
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

    /// Sends each request at the recorded time.
    async fn send_as_recorded(self: &Arc<Self>) {
        let (plan, mut pending) = (&self.plan, JoinSet::new());
        let times = plan.traffic.trace.rows.iter().map(|row| plan.traffic.time(row.at));
        for (row, at) in times.take_while(|at| *at < plan.duration).enumerate() {
            let body = plan.traffic.body(row);
            sleep_until(plan.start + at).await;
            let record = self.note(row, "all requests");
            let mut log = self.log.lock();
            log.behind = log.behind.max((plan.start + at).elapsed());
            pending.spawn(Arc::clone(self).single(row, record, body));
        }
        pending.join_all().await;
    }

    async fn single(self: Arc<Self>, row: usize, record: usize, body: Bytes) {
        let _place = self.gate.acquire().await;
        let rows = &self.plan.traffic.trace.rows;
        let session = match rows[row].session {
            0 => row,
            session => rows.len() + session as usize,
        };
        self.serve(row, session, record, body).await;
    }

    /// Notes that a request is due; returns the record's index.
    fn note(&self, row: usize, place: &str) -> usize {
        let traffic = &self.plan.traffic;
        let group = traffic.tenant(row).map_or(place, |tenant| &traffic.tenants()[tenant]);
        self.plan.progress.iter().for_each(|progress| progress.add(1));
        let records = &mut self.log.lock().records;
        records.push(Record {
            group: group.to_owned(),
            due: self.plan.start.elapsed(),
            ..Record::default()
        });
        records.len() - 1
    }

    async fn serve(&self, row: usize, session: usize, record: usize, body: Bytes) {
        let on_first_token = || self.log.lock().records[record].first_token = Some(self.plan.start.elapsed());
        loop {
            let request = self.head(row, session);
            match load::send(
                &self.http,
                request,
                body.clone(),
                self.plan.duration * 2 + self.plan.grace,
                on_first_token,
            )
            .await
            {
                Ok(response) => {
                    let record = &mut self.log.lock().records[record];
                    record.usage = Some((response.prompt_tokens, response.cached_tokens));
                    record.output_tokens = response.output_tokens;
                    record.end = record.first_token.map(|first| first + response.decode);
                    record.tpot_ms = response.tpot_ms;
                    return;
                }
                Err(error) => {
                    let pause = self.fail(record, &error);
                    if !self.plan.repeats {
                        return;
                    }
                    sleep(pause).await;
                }
            }
        }
    }

    fn head(&self, row: usize, session: usize) -> request::Builder {
        let routers = &self.plan.routers;
        let router = &routers[self.attempts.fetch_add(1, Ordering::Relaxed) as usize % routers.len()];
        let mut request = Request::post(format!("{router}{}", self.plan.traffic.path));
        if let Some(tenant) = self.plan.traffic.tenant(row) {
            request = request.header("authorization", format!("Bearer {}", api_key(tenant)));
        }
        in_session(request, self.plan.names_sessions.then_some(session as u64))
    }

    /// Counts a failed attempt; returns the pause before the next attempt.
    fn fail(&self, record: usize, error: &anyhow::Error) -> Duration {
        let mut log = self.log.lock();
        log.records[record].first_token = None;
        let rejection = error.downcast_ref::<Rejection>();
        if self.plan.repeats && rejection.is_some_and(|rejection| REFUSALS.contains(&rejection.status.as_u16())) {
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use cairn_replay::trace::synthetic;
    use http_body_util::{BodyExt, Full};
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpListener;

    use super::*;

    const STREAM: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}],\"usage\":{\"prompt_tokens\":7}}\n\n";

    /// A router that answers with these statuses and then with 200. Returns the URL, and the conversation of each
    /// request.
    async fn router(statuses: &'static [u16]) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, seen) = (
            format!("http://{}", listener.local_addr().unwrap()),
            Arc::new(Mutex::new(Vec::new())),
        );
        let noted = Arc::clone(&seen);
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            let mut seen = noted.lock();
            let status = statuses.get(seen.len()).copied().unwrap_or(200);
            seen.push(request.headers()["x-session-id"].to_str().unwrap().to_owned());
            async move {
                request.collect().await.unwrap();
                let response = http::Response::builder().status(status).header("retry-after", "2");
                Ok::<_, Infallible>(response.body(Full::<Bytes>::from(STREAM)).unwrap())
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        (url, seen)
    }

    /// The first `conversations` of 20 turns each, with hardly any pauses. The users have joined when the run starts.
    fn plan(url: String, conversations: u32, users: u32, duration: Duration) -> Plan {
        let mut trace = synthetic("overload", 0).unwrap();
        trace.rows.retain(|row| row.session <= conversations);
        Plan {
            traffic: Arc::new(Traffic::of_chats(trace, 1e4, Some(10), true).unwrap()),
            routers: vec![url],
            users,
            start: Instant::now() - duration / 10,
            duration,
            grace: Duration::ZERO,
            gate: None,
            names_sessions: true,
            repeats: true,
            progress: None,
        }
    }

    #[tokio::test]
    async fn failed_request_is_repeated_and_its_wait_counts_from_the_first_attempt() {
        let (url, seen) = router(&[429, 500]).await;
        let log = run(plan(url, 1, 1, Duration::from_secs(120))).await;
        assert_eq!(
            (log.refusals, log.errors, log.records.len(), seen.lock().len()),
            (1, 1, 20, 22)
        );
        let first = &log.records[0];
        assert!(
            first.first_token.unwrap() >= first.due + Duration::from_secs(4),
            "{first:?}"
        );
        let mut turns = log.records.windows(2);
        assert!(turns.all(|pair| pair[1].due >= pair[0].first_token.unwrap() && pair[1].group == "later turns"));
        assert!(log.ran_out && log.records.iter().all(|record| record.usage == Some((7, 0))));
    }

    #[tokio::test]
    async fn load_that_is_sent_once_counts_its_failures() {
        let (url, seen) = router(&[429, 500]).await;
        let log = run(Plan {
            repeats: false,
            ..plan(url, 1, 0, Duration::from_secs(120))
        })
        .await;
        let served = log.records.iter().filter(|record| record.usage.is_some()).count();
        assert_eq!((log.errors, served, seen.lock().len()), (2, 18, 20));
    }

    #[tokio::test]
    async fn gate_holds_whole_conversations_and_their_wait_counts() {
        let (url, seen) = router(&[]).await;
        let mut plan = plan(url, 2, 2, Duration::from_secs(120));
        plan.gate = Some(1);
        let log = run(plan).await;
        let turns: Vec<usize> = seen.lock().chunk_by(|a, b| a == b).map(<[String]>::len).collect();
        assert_eq!(turns, [20, 20]);
        // The second conversation was due at once, and answered after the last turn of the first.
        let (held, last) = (&log.records[1], &log.records[20]);
        assert!(
            held.group == "first turns" && held.first_token > last.first_token,
            "{log:?}"
        );
    }

    #[tokio::test]
    async fn requests_that_a_router_never_answers_are_in_the_log() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let log = run(plan(url, 5, 3, Duration::from_millis(500))).await;
        assert_eq!((log.records.len(), log.ran_out), (3, false));
        assert!(log.records.iter().all(|record| record.first_token.is_none()));
    }
}
