//! `cairn explain --session`: the turns of one session, as a table.

use cairn_cli::output;
use cairn_router::pages::explanation::Explanation;
use chrono::DateTime;
use serde::Serialize;

use super::past;
use crate::inspect::access::{RouterAccess, Routers};

/// Turns that are read from each router.
const TURNS_MAX: usize = 200;

/// One request of a session.
#[derive(Debug, Serialize)]
pub(super) struct Turn {
    request_id: String,
    router: String,
    /// `None` if the router chose no worker.
    chosen: Option<String>,
    tokens: Option<u64>,
    predicted_cached_tokens: Option<u64>,
    request: Outcome,
}

/// What the client saw. The times count from the arrival.
#[derive(Debug, Serialize)]
struct Outcome {
    arrived_ms: u64,
    status: Option<u16>,
    code: Option<String>,
    wait_ms: Option<f64>,
    ttft_ms: Option<f64>,
    e2e_ms: Option<f64>,
}

/// The turns that any router still has, oldest first.
pub(super) async fn turns(router: &RouterAccess, id: &str) -> anyhow::Result<Vec<Turn>> {
    let mut routers = Routers::find(&router.access, &router.router).await?;
    let found = past::requests(&mut routers, &router.access, Some(id), TURNS_MAX).await?;
    let mut turns = Vec::from_iter(found.into_iter().map(Turn::of));
    turns.sort_by_key(|turn| turn.request.arrived_ms);
    Ok(turns)
}

fn cached_tokens(explanation: &Explanation) -> Option<u64> {
    let terms = &explanation.chosen_candidate()?.terms;
    let tiers = [
        terms.gpu_tokens,
        terms.cpu_tokens,
        terms.peer_tokens,
        terms.shared_tokens,
    ];
    Some(tiers.into_iter().map(u64::from).sum())
}

pub(super) fn print(turns: &[Turn]) {
    let head = [
        "ARRIVED (UTC)",
        "REQUEST",
        "STATUS",
        "PROMPT",
        "CACHED",
        "QUEUE ms",
        "TTFT ms",
        "E2E ms",
        "WORKER",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(turns.iter().map(Turn::cells));
    output::table(&rows);
    output::line("\nCACHED is the router's prediction. `cairn explain --request ID` explains a turn.");
    output::line(
        "Earlier turns may be missing. A router keeps its latest 1,024 decisions, and failed, late and slow requests for up to",
    );
    output::line(format!(
        "six hours. It returns at most {TURNS_MAX} turns, and fewer in a pool of hundreds of workers."
    ));
}

impl Turn {
    fn of(found: past::Request) -> Self {
        let explanation = found.decision.as_ref().map(|decision| &decision.explanation);
        let request = found.past.request;
        Self {
            request_id: found.past.ids.request_id,
            router: found.router,
            chosen: explanation.map(|explanation| explanation.chosen.clone()),
            tokens: explanation.map(|explanation| explanation.tokens.into()),
            predicted_cached_tokens: explanation.and_then(cached_tokens),
            request: Outcome {
                arrived_ms: request.arrived_ms,
                status: request.status,
                code: request.code,
                wait_ms: request.wait_ms,
                ttft_ms: request.ttft_ms,
                e2e_ms: request.e2e_ms,
            },
        }
    }

    fn cells(&self) -> Vec<String> {
        let outcome = &self.request;
        let count = |count: Option<u64>| count.map(|count| count.to_string()).unwrap_or_default();
        let time = |ms: Option<f64>| ms.map(|ms| format!("{ms:.0}")).unwrap_or_default();
        let arrived = DateTime::from_timestamp_millis(outcome.arrived_ms.cast_signed()).unwrap_or_default();
        let status = match (outcome.status, &outcome.code) {
            (None, _) => "running".to_owned(),
            (Some(status), None) => status.to_string(),
            (Some(status), Some(code)) => format!("{status} {code}"),
        };
        vec![
            arrived.format("%F %T").to_string(),
            self.request_id.clone(),
            status,
            count(self.tokens),
            count(self.predicted_cached_tokens),
            time(outcome.wait_ms),
            time(outcome.ttft_ms),
            time(outcome.e2e_ms),
            self.chosen.clone().unwrap_or_default(),
        ]
    }
}
