//! The console in the browser, and the operator routes that the console and `cairn top` read.
//!
//! The routes cost little however many consoles are open: the page of workers is made at most once per [`FLEET_MAX_AGE`], and
//! the index's members are requested at most once per [`members::MAX_AGE`].

mod assets;
mod changes;
mod fleet_page;
mod members;
mod slos;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::{Value, json};

pub(crate) use assets::{has as has_asset, serve as serve_asset};

use crate::error::ApiError;
use crate::metrics::history::STEP;
use crate::metrics::traffic::Period;
use crate::operator::recent::now_ms;
use crate::operator::{Operator, pool_summaries, queue_page};
use crate::pages::to_json;
use crate::pipeline::choose::explain::worker_name;

/// Largest age of the page of workers.
const FLEET_MAX_AGE: Duration = Duration::from_millis(500);
/// Interval at which changes of the fleet are noticed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of reused prefixes in a response.
const PREFIXES_DEFAULT: usize = 50;
/// Maximum number of reused prefixes in a response.
const PREFIXES_MAX: usize = 1_000;

/// The paths of the routes that this module serves with `GET`.
const PATHS: [&str; 7] = [
    "/cairn/traffic",
    "/cairn/fleet",
    "/cairn/queue",
    "/cairn/history",
    "/cairn/events",
    "/cairn/prefixes",
    "/cairn/members",
];

/// Takes samples and notices events for as long as the router runs.
pub(crate) async fn watch(operator: Arc<Operator>) {
    let mut sampled = Instant::now();
    let mut ticks = tokio::time::interval(WATCH_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let recent = &operator.recent;
        let condition = |worker| operator.routing.lock().status().condition(worker);
        recent.events.observe(now_ms(), &operator.cluster.fleet(), condition);
        // A router that follows the cluster has no SLOs before its first version.
        if operator.preparer.tenants.check_known().is_ok() {
            let slos = slos::in_force(&operator.cluster.live.queue(), &operator.cluster.fleet());
            recent.slo_changes.lock().observe(now_ms(), slos);
        }
        operator.metrics.savings.remember(Instant::now());
        operator.metrics.traffic.advance(Instant::now());
        pool_summaries::sample(&operator);
        if sampled.elapsed() >= STEP {
            sampled = Instant::now();
            let in_flight = operator.admission.in_flight();
            operator.history.sample(now_ms(), &operator.metrics, in_flight);
            queue_page::sample(&operator, now_ms());
            forget_deleted(&operator);
        }
    }
}

fn forget_deleted(operator: &Operator) {
    let (fleet, tenants) = (operator.cluster.fleet(), &operator.preparer.tenants);
    let existing = crate::metrics::deleted::Existing {
        pool: &|name| fleet.pool(name).is_some() || fleet.meaning(name).is_some(),
        // A router whose configuration is in doubt has no tenants meanwhile.
        tenant: &|name| tenants.check_known().is_err() || tenants.named(name).is_some(),
    };
    operator.metrics.forget_deleted(existing, Instant::now());
}

/// Whether [`serve`] knows the path.
pub(crate) fn has(path: &str) -> bool {
    PATHS.contains(&path)
}

/// The JSON of one of the [`PATHS`].
pub(crate) async fn serve(operator: &Arc<Operator>, path: &str, query: &str) -> Result<Bytes, ApiError> {
    let recent = &operator.recent;
    let page = match path {
        "/cairn/fleet" => {
            no_parameters(query)?;
            return operator.page(fleet).await;
        }
        "/cairn/history" => to_json(&operator.history.page(number(query, "after")?.unwrap_or(0))),
        "/cairn/queue" => {
            let after_ms = number(query, "after")?.unwrap_or(0);
            let page = move |operator: &Operator| to_json(&queue_page::make(operator, now_ms(), after_ms));
            operator.page(page).await?
        }
        "/cairn/traffic" => {
            let period = match number(query, "total")? {
                None | Some(0) => Period::Recent,
                Some(_) => Period::SinceStart,
            };
            let page =
                move |operator: &Operator| operator.with_name(operator.metrics.traffic.rows(Instant::now(), period));
            operator.page(page).await?
        }
        "/cairn/events" => {
            no_parameters(query)?;
            let mut page = recent.events.to_json();
            page["history"] = json!([changes::by_operators(operator), changes::of_index(operator)].concat());
            page.to_string()
        }
        "/cairn/prefixes" => {
            let limit = number(query, "limit")?.map_or(PREFIXES_DEFAULT, |n| usize::try_from(n).unwrap_or(usize::MAX));
            if !(1..=PREFIXES_MAX).contains(&limit) {
                let message = format!("limit must be 1 to {PREFIXES_MAX}");
                return Err(ApiError::invalid("invalid_value", message).at("limit"));
            }
            prefixes(operator, limit).to_string()
        }
        _ => {
            no_parameters(query)?;
            members::to_json(operator).await.to_string()
        }
    };
    Ok(page.into())
}

pub(crate) fn fleet(operator: &Operator) -> Bytes {
    let mut page = operator.recent.fleet_page.lock();
    match &*page {
        Some((made, bytes)) if made.elapsed() < FLEET_MAX_AGE => bytes.clone(),
        Some(_) | None => {
            let bytes = Bytes::from(to_json(&fleet_page::make(operator, now_ms())));
            *page = Some((Instant::now(), bytes.clone()));
            bytes
        }
    }
}

/// The most reused prefixes. Keys are derived from prompts, so only as much of a key is shown as distinguishes prefixes.
fn prefixes(operator: &Operator, limit: usize) -> Value {
    let fleet = operator.cluster.fleet();
    let reused = operator.routing.lock().status().most_reused_prefixes(limit);
    let rows: Vec<Value> = reused
        .iter()
        .map(|prefix| {
            json!({
                "key": format!("{:08x}", prefix.key.0 & 0xffff_ffff),
                "tokens": prefix.tokens,
                "reuses": prefix.reuses,
                "saved_tokens": u64::from(prefix.tokens) * u64::from(prefix.reuses),
                "worker": worker_name(&fleet, prefix.worker),
                "pool": fleet.worker(prefix.worker).map(|(pool, _)| &pool.name),
            })
        })
        .collect();
    json!({ "prefixes": rows })
}

fn no_parameters(query: &str) -> Result<(), ApiError> {
    number(query, "").map(|_| ())
}

/// The value of the only parameter that a route has.
pub(crate) fn number(query: &str, name: &'static str) -> Result<Option<u64>, ApiError> {
    let mut found = None;
    for (key, value) in url::form_urlencoded::parse(query.as_bytes()) {
        if name.is_empty() || key != name {
            let message = match name {
                "" => "this path takes no query parameters".to_owned(),
                _ => format!("unknown query parameter; use {name}"),
            };
            return Err(ApiError::invalid("unknown_parameter", message));
        }
        let number = value.parse::<u64>();
        found = Some(
            number
                .map_err(|_| ApiError::invalid("invalid_value", format!("{name} must be a whole number")).at(name))?,
        );
    }
    Ok(found)
}
