//! Finds a past request among all routers, and prints its attempts and what its client saw.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
use cairn_cli::output::{self, counted};
use serde_json::Value;
use url::form_urlencoded::byte_serialize;

use super::{labelled, plain};
use crate::inspect::access::{AccessArgs, RouterAccess, Routers};

/// Decisions with one id that are read from each router: the attempts of a request, and the repetitions by its client.
const DECISIONS_MAX: usize = 16;

/// The newest decision with this `id`, or of all, with the `router` that has made it. Without a decision, only the
/// `request`. Its `earlier` lists the other requests with the id, newest first.
pub(super) async fn find(router: &RouterAccess, id: Option<&str>) -> anyhow::Result<Value> {
    let access = &router.access;
    let mut routers = Routers::find(access, &router.router).await?;
    let id = match id {
        Some(id) => Some(id.to_owned()),
        None => latest_id(&mut routers, access).await?,
    };
    let found = requests(&mut routers, access, id.as_deref(), DECISIONS_MAX).await?;
    let mut found = found.into_iter();
    let mut newest = found.next().context("no decision is left")?;
    let brief = |one: Value| {
        let keys = ["router", "request_id", "at_ms", "chosen", "request"];
        Value::from_iter(keys.map(|key| (key, one[key].clone())))
    };
    newest["earlier"] = found.map(brief).collect();
    Ok(newest)
}

/// The requests with this `id`, or else the last one, newest first. Each router gives at most `limit` decisions. Fails if there is none.
pub(super) async fn requests(
    routers: &mut Routers,
    access: &AccessArgs,
    id: Option<&str>,
    limit: usize,
) -> anyhow::Result<Vec<Value>> {
    let query = match id {
        Some(id) => format!("limit={limit}&id={}", String::from_iter(byte_serialize(id.as_bytes()))),
        None => "limit=1".to_owned(),
    };
    let pages = routers.read(access, &format!("decisions?{query}")).await?;
    routers.warn();
    let mut found = newest_first(&pages);
    if found.is_empty() {
        bail!(
            "{} had no such decision; a router keeps its latest 1,024 decisions, and failed, late and slow requests for up to six hours",
            routers.coverage()
        );
    }
    // Each attempt of a request is a decision, but the request is listed once.
    let mut seen = Vec::new();
    found.retain(|one| {
        let first_attempt = &one["request"]["attempts"][0];
        let key = [&one["router"], first_attempt].map(Value::clone);
        let is_new = first_attempt.is_null() || !seen.contains(&key);
        seen.push(key);
        is_new
    });
    Ok(found)
}

/// In a large pool, a list without an id has only some of the decisions.
async fn latest_id(routers: &mut Routers, access: &AccessArgs) -> anyhow::Result<Option<String>> {
    let pages = routers.read(access, "decisions?limit=1&summary=true").await?;
    Ok(newest_first(&pages).first().map(|latest| plain(&latest["trace_id"])))
}

fn newest_first(pages: &[(String, Value)]) -> Vec<Value> {
    let mut all = Vec::new();
    for (url, page) in pages {
        let lists = ["decisions", "undecided"].map(|key| page[key].as_array());
        for one in lists.into_iter().flatten().flatten().filter(|one| one.is_object()) {
            let mut one = one.clone();
            one["router"] = url.as_str().into();
            all.push(one);
        }
    }
    all.sort_by_key(|one| std::cmp::Reverse(time_ms(one)));
    all
}

fn time_ms(found: &Value) -> Option<u64> {
    found["at_ms"].as_u64().or(found["request"]["arrived_ms"].as_u64())
}

/// Prints what precedes the decision that [`find`] has returned.
pub(super) fn print(found: &Value) {
    let request = &found["request"];
    output::line(format!("request {}{}", plain(&found["request_id"]), place(found)));
    if request.is_object() {
        output::line(format!("client: {}", as_seen(request)));
    }
    for earlier in found["earlier"].as_array().into_iter().flatten() {
        output::line(match &earlier["request"] {
            Value::Null => format!(
                "earlier attempt or request{}: worker {}",
                place(earlier),
                plain(&earlier["chosen"])
            ),
            request if earlier["request_id"] != found["request_id"] => {
                format!(
                    "earlier request {}{}: {}",
                    plain(&earlier["request_id"]),
                    place(earlier),
                    as_seen(request)
                )
            }
            request => format!("earlier request with this id{}: {}", place(earlier), as_seen(request)),
        });
    }
    let attempts = request["attempts"].as_array().map_or(&[][..], Vec::as_slice);
    if found["chosen"].is_null() {
        output::line("this router chose no worker: it rejected the request or passed it through, or the client left");
        return;
    }
    output::line("");
    // A removed worker has a name only here.
    if attempts.len() > 1 || attempts.iter().any(|attempt| attempt["worker"] != found["chosen"]) {
        output::table(&attempt_rows(attempts, request));
        output::line("\nthe last attempt:");
    }
}

/// When and where a request arrived.
fn place(found: &Value) -> String {
    let ms = found["request"]["arrived_ms"].as_u64().or(time_ms(found));
    // Later times are beyond what HTTP dates can say.
    let ms = ms.filter(|ms| *ms < 1 << 47);
    let date = ms.map(|ms| httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms)));
    let date = date.map(|date| format!(", {date}"));
    format!(" at the router {}{}", plain(&found["router"]), date.unwrap_or_default())
}

/// The outcome of a request, with times from its arrival.
fn as_seen(request: &Value) -> String {
    if request["status"].is_null() {
        return "the request hasn't ended yet".to_owned();
    }
    let parts = [
        ("status", "status ", ""),
        ("code", "error ", ""),
        ("ttft_ms", "TTFT ", " ms"),
        ("e2e_ms", "end-to-end ", " ms"),
        ("wait_ms", "", " ms in the queue"),
        ("wait_reason", "for ", ""),
    ];
    let mut known = labelled(request, &parts);
    if let Some(attempts @ 2..) = request["attempts"].as_array().map(Vec::len) {
        known.push(counted(attempts as u64, "attempt"));
    }
    known.join(", ")
}

fn attempt_rows(attempts: &[Value], request: &Value) -> Vec<Vec<String>> {
    let head = ["ATTEMPT", "WORKER", "BEGAN AFTER ms", "TOOK ms", "RESULT"];
    let mut rows = vec![head.map(String::from).to_vec()];
    for (at, attempt) in attempts.iter().enumerate() {
        let end = attempts
            .get(at + 1)
            .map_or(&request["e2e_ms"], |next| &next["after_ms"]);
        let took_ms = end.as_f64().zip(attempt["after_ms"].as_f64());
        let result = match attempt["failure"].as_str().or(request["code"].as_str()) {
            Some(failure) => failure.to_owned(),
            None if request["status"].is_null() => "running".to_owned(),
            None => format!("status {}", request["status"]),
        };
        let workers = labelled(attempt, &[("worker", "", ""), ("decode", "decode ", "")]);
        rows.push(vec![
            (at + 1).to_string(),
            workers.join(", "),
            plain(&attempt["after_ms"]),
            plain(&took_ms.map(|(end, start)| end - start).into()),
            result,
        ]);
    }
    rows
}
