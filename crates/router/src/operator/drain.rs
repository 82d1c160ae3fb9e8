//! `POST /cairn/drain`: says whether a draining engine may stop, and hands the engine's conversations over while the
//! calls continue.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use cairn_index::WorkerId;
use cairn_routing::{DrainPhase, Micros};
use http::{HeaderMap, StatusCode};

use crate::access::operator_auth::is_proxied;
use crate::error::ApiError;
use crate::fleet::pool::Worker;
use crate::operator::Operator;
use crate::pages::drain::Progress;

/// Longest time for which conversations stay on a draining engine: a day.
const SECONDS_MAX: i64 = 86_400;

/// Whose drain a request is about.
enum Subject {
    /// An engine's URL, or a worker's name.
    Named(String),
    /// The engines at the client's own address, and the engines that have a Pod there.
    At(IpAddr),
}

impl Subject {
    fn includes(&self, worker: &Worker) -> bool {
        match self {
            Self::Named(name) => {
                *name == worker.engine.url || *name == format!("{}#{}", worker.engine.url, worker.spec.rank)
            }
            Self::At(address) => {
                let host = worker.engine.origin.hostname().trim_matches(['[', ']']);
                let mut addresses = host
                    .parse::<IpAddr>()
                    .into_iter()
                    .chain(worker.spec.description.followers.iter().copied());
                addresses.any(|own| own.to_canonical() == *address)
            }
        }
    }
}

/// Whether a client needs no token, because the query is about the engines at the client's own address. Such a query
/// starts no drain.
pub(crate) fn is_about_itself(operator: &Operator, query: &str, headers: &HeaderMap, peer: SocketAddr) -> bool {
    let fleet = operator.cluster.fleet();
    let has_engine = |subject: &Subject| fleet.workers().any(|(_, worker)| subject.includes(worker));
    !is_proxied(headers)
        && parse(query, peer).is_ok_and(|(subject, _)| matches!(subject, Subject::At(_)) && has_engine(&subject))
}

/// The phase of the slowest worker, and the sums of all.
pub(crate) fn progress(operator: &Operator, query: &str, peer: SocketAddr) -> Result<Progress, ApiError> {
    let (subject, time_left) = parse(query, peer)?;
    let fleet = operator.cluster.fleet();
    let workers = fleet.workers().map(|(_, worker)| worker);
    let mut workers: Vec<&Worker> = workers.filter(|worker| subject.includes(worker)).collect();
    // Other engines of that host go on serving.
    if matches!(subject, Subject::At(_)) && workers.iter().any(|worker| worker.draining) {
        workers.retain(|worker| worker.draining);
    }
    if workers.is_empty() {
        let message = "this router knows no such engine; set `engine` to its URL as `cairn status` shows it";
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "unknown_engine",
            message,
        ));
    }
    let workers = with_groups(&workers);
    let (mut phase, mut conversations, mut requests) = (DrainPhase::Done, 0u64, 0u64);
    let mut routing = operator.routing.lock();
    for worker in workers {
        let progress = routing.drain_progress(operator.routing.now(), worker, time_left);
        phase = phase.min(progress.phase);
        conversations += u64::from(progress.conversations);
        requests += u64::from(progress.requests);
    }
    operator.routing.want_frame();
    Ok(Progress {
        phase: phase.into(),
        conversations,
        requests,
    })
}

/// The workers, plus the group of each API server whose ranks are all in `workers`. A group stops when any server of
/// the group stops.
fn with_groups(workers: &[&Worker]) -> BTreeSet<WorkerId> {
    let mut all = BTreeSet::new();
    for worker in workers {
        let of_server = workers.iter().filter(|other| other.engine.url == worker.engine.url);
        let stops_group = of_server.count() >= worker.spec.ranks as usize && !worker.engine.is_down();
        match worker.group().filter(|_| stops_group) {
            Some(group) => all.extend(&group.workers),
            None => all.extend([worker.id]),
        }
    }
    all
}

fn parse(query: &str, peer: SocketAddr) -> Result<(Subject, Micros), ApiError> {
    let (mut subject, mut seconds) = (Subject::At(peer.ip().to_canonical()), None);
    for (key, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "engine" => subject = Subject::Named(value.trim_end_matches('/').to_owned()),
            "seconds" => seconds = value.parse::<i64>().ok(),
            _ => {
                return Err(ApiError::invalid(
                    "unknown_parameter",
                    "unknown query parameter; use engine and seconds",
                ));
            }
        }
    }
    let message = "seconds must be a whole number: the time that conversations have left to move";
    let seconds = seconds.ok_or_else(|| ApiError::invalid("invalid_value", message).at("seconds"))?;
    Ok((
        subject,
        Micros::from_ms(seconds.clamp(0, SECONDS_MAX).unsigned_abs() * 1_000),
    ))
}
