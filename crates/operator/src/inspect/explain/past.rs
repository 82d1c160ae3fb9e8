//! Finds a past request among all routers, and prints its attempts and what its client saw.

use std::cmp::Reverse;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
use cairn_cli::output::{self, counted};
use cairn_router::pages::decisions::{Course, Decision, Decisions, PastRequest, Summary};
use serde::Serialize;
use url::form_urlencoded::byte_serialize;

use super::phrase::{ms, phrase};
use crate::inspect::access::{AccessArgs, RouterAccess, Routers};

/// Decisions with one id that are read from each router: the attempts of a request, and the repetitions by its client.
const DECISIONS_MAX: usize = 16;

/// The newest request with an id, and the others.
#[derive(Serialize)]
pub(super) struct Found {
    #[serde(flatten)]
    pub newest: Request,
    /// Newest first.
    earlier: Vec<Earlier>,
}

/// A request that a router still has.
#[derive(Serialize)]
pub(super) struct Request {
    /// The decision of its last attempt; `None` if the router chose no worker.
    #[serde(flatten)]
    pub decision: Option<Decision>,
    #[serde(flatten)]
    pub past: PastRequest,
    /// The router's base URL.
    pub router: String,
}

/// A [`Request`] without the details of its decision.
#[derive(Serialize)]
struct Earlier {
    router: String,
    request_id: String,
    at_ms: Option<u64>,
    chosen: Option<String>,
    request: Course,
}

impl Request {
    fn decided_at_ms(&self) -> Option<u64> {
        self.decision.as_ref().map(|decision| decision.circumstances.at_ms)
    }

    fn brief(self) -> Earlier {
        Earlier {
            at_ms: self.decided_at_ms(),
            chosen: self.decision.map(|decision| decision.explanation.chosen),
            router: self.router,
            request_id: self.past.ids.request_id,
            request: self.past.request,
        }
    }
}

/// The requests with this `id`, or with the id of the last decision of all.
pub(super) async fn find(router: &RouterAccess, id: Option<&str>) -> anyhow::Result<Found> {
    let access = &router.access;
    let mut routers = Routers::find(access, &router.router).await?;
    let id = match id {
        Some(id) => Some(id.to_owned()),
        None => latest_id(&mut routers, access).await?,
    };
    let found = requests(&mut routers, access, id.as_deref(), DECISIONS_MAX).await?;
    let mut found = found.into_iter();
    Ok(Found {
        newest: found.next().context("no decision is left")?,
        earlier: found.map(Request::brief).collect(),
    })
}

/// The requests with this `id`, or else the last one, newest first. Each router gives at most `limit` decisions. Fails if there is none.
pub(super) async fn requests(
    routers: &mut Routers,
    access: &AccessArgs,
    id: Option<&str>,
    limit: usize,
) -> anyhow::Result<Vec<Request>> {
    let query = match id {
        Some(id) => format!("limit={limit}&id={}", String::from_iter(byte_serialize(id.as_bytes()))),
        None => "limit=1".to_owned(),
    };
    let pages = routers.read(access, &format!("decisions?{query}")).await?;
    routers.warn();
    let mut found = newest_first(pages);
    if found.is_empty() {
        bail!(
            "{} had no such decision; a router keeps its latest 1,024 decisions, and failed, late and slow requests for up to six hours",
            routers.coverage()
        );
    }
    // Each attempt of a request is a decision, but the request is listed once.
    let mut seen = Vec::new();
    found.retain(|one| {
        let Some(first_attempt) = one.past.request.attempts.first() else {
            return true;
        };
        let key = (one.router.clone(), first_attempt.clone());
        let is_new = !seen.contains(&key);
        seen.push(key);
        is_new
    });
    Ok(found)
}

/// In a large pool, a list without an id has only some of the decisions.
async fn latest_id(routers: &mut Routers, access: &AccessArgs) -> anyhow::Result<Option<String>> {
    let pages: Vec<(String, Decisions<Summary>)> = routers.read(access, "decisions?limit=1&summary=true").await?;
    let summaries = pages.into_iter().flat_map(|(_, page)| page.decisions);
    let latest = summaries.min_by_key(|summary| Reverse(summary.circumstances.at_ms));
    Ok(latest.map(|summary| summary.ids.trace_id))
}

fn newest_first(pages: Vec<(String, Decisions)>) -> Vec<Request> {
    let mut all = Vec::new();
    for (router, page) in pages {
        let decided = page.decisions.into_iter().map(|one| (Some(one.decision), one.past));
        let undecided = page.undecided.into_iter().map(|past| (None, past));
        all.extend(decided.chain(undecided).map(|(decision, past)| Request {
            decision,
            past,
            router: router.clone(),
        }));
    }
    all.sort_by_key(|one| Reverse(one.decided_at_ms().unwrap_or(one.past.request.arrived_ms)));
    all
}

/// Prints what precedes the newest decision.
pub(super) fn print(found: &Found) {
    let PastRequest { ids, request } = &found.newest.past;
    output::line(format!(
        "request {}{}",
        ids.request_id,
        place(&found.newest.router, request)
    ));
    output::line(format!("client: {}", as_seen(request)));
    for earlier in &found.earlier {
        let name = if earlier.request_id == ids.request_id {
            "with this id"
        } else {
            &earlier.request_id
        };
        let place = place(&earlier.router, &earlier.request);
        output::line(format!("earlier request {name}{place}: {}", as_seen(&earlier.request)));
    }

    let Some(decision) = &found.newest.decision else {
        output::line("this router chose no worker: it rejected the request or passed it through, or the client left");
        return;
    };
    output::line("");
    // A removed worker has a name only here.
    let chosen = Some(&decision.explanation.chosen);
    if request.attempts.len() > 1 || request.attempts.iter().any(|attempt| attempt.worker.as_ref() != chosen) {
        output::table(&attempt_rows(request));
        output::line("\nthe last attempt:");
    }
}

/// When and where a request arrived.
fn place(router: &str, request: &Course) -> String {
    // Later times are beyond what HTTP dates can say.
    if request.arrived_ms >= 1 << 47 {
        return format!(" at the router {router}");
    }
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(request.arrived_ms));
    format!(" at the router {router}, {date}")
}

/// The outcome of a request, with times from its arrival.
fn as_seen(request: &Course) -> String {
    let Some(status) = request.status else {
        return "the request hasn't ended yet".to_owned();
    };
    let attempts = request.attempts.len() as u64;
    phrase([
        Some(format!("status {status}")),
        request.code.as_ref().map(|code| format!("error {code}")),
        ms("TTFT", request.ttft_ms),
        ms("end-to-end", request.e2e_ms),
        request.wait_ms.map(|ms| format!("{ms:.2} ms in the queue")),
        request.wait_reason.as_ref().map(|reason| format!("for {reason}")),
        (attempts > 1).then(|| counted(attempts, "attempt")),
    ])
}

fn attempt_rows(request: &Course) -> Vec<Vec<String>> {
    let head = ["ATTEMPT", "WORKER", "BEGAN AFTER ms", "TOOK ms", "RESULT"];
    let mut rows = vec![head.map(String::from).to_vec()];
    for (at, attempt) in request.attempts.iter().enumerate() {
        let end_ms = request
            .attempts
            .get(at + 1)
            .map(|next| next.after_ms)
            .or(request.e2e_ms);
        let result = match (attempt.failure.as_ref().or(request.code.as_ref()), request.status) {
            (Some(failure), _) => failure.clone(),
            (None, None) => "running".to_owned(),
            (None, Some(status)) => format!("status {status}"),
        };
        let decode = attempt.decode.as_ref().map(|worker| format!("decode {worker}"));
        rows.push(vec![
            (at + 1).to_string(),
            phrase([attempt.worker.clone(), decode]),
            format!("{:.2}", attempt.after_ms),
            end_ms
                .map(|end| format!("{:.2}", end - attempt.after_ms))
                .unwrap_or_default(),
            result,
        ]);
    }
    rows
}
