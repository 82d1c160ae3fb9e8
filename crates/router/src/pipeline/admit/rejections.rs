//! The requests that were rejected for a limit, for the log and the findings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;

use super::limit::Limit;
use super::party::{Party, REJECTED_CLASS, UNREAD_CLASS};
use crate::error::ApiError;

/// Shortest time between two log lines about a limit, and the time for which a rejection is a finding.
const INTERVAL: Duration = Duration::from_secs(60);
/// Pause for a rejected client in seconds. A shorter pause would let a large job flood the router with retries.
const RETRY_AFTER_S: u32 = 5;
/// The code of the errors that also close the client's connection, so that the client gives its share back.
pub(crate) const SHARE_EXCEEDED: &str = "share_exceeded";

/// The latest rejection for each limit.
#[derive(Default)]
pub(crate) struct Rejections(Mutex<BTreeMap<Limit, Rejected>>);

struct Rejected {
    party: Party,
    at: Instant,
    logged: Instant,
}

impl Rejections {
    /// Notes a rejection, and returns the client's error.
    pub(crate) fn reject(&self, party: &Party, limit: Limit) -> ApiError {
        let now = Instant::now();
        let mut all = self.0.lock();
        let logged = all.get(&limit).map(|last| last.logged);
        let logged = logged.filter(|logged| now - *logged < INTERVAL);
        let rejected = Rejected {
            party: party.clone(),
            at: now,
            logged: logged.unwrap_or(now),
        };
        all.insert(limit, rejected);
        drop(all);
        if logged.is_none() {
            tracing::warn!(
                limit = limit.name(),
                of = describe(party),
                remedy = limit.remedy(),
                "rejecting requests with status 429, because their client keeps too many open"
            );
        }
        error(limit)
    }

    /// The limits with a rejection in the last minute, and whose request the latest one was.
    pub(crate) fn recent(&self) -> Vec<(Limit, String)> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, last)| last.at.elapsed() < INTERVAL);
        recent.map(|(limit, last)| (*limit, describe(&last.party))).collect()
    }
}

fn describe(party: &Party) -> String {
    let mut text = match party.class {
        REJECTED_CLASS | UNREAD_CLASS => "an unknown class".to_owned(),
        class => format!("class {class}"),
    };
    if let Some(tenant) = &party.tenant {
        text = format!("tenant {} in {text}", tenant.name);
    }
    if party.has_higher_urgency {
        text.push_str(" with a less urgent `priority`");
    }
    text
}

fn error(limit: Limit) -> ApiError {
    let code = match limit {
        Limit::ClientTimeout => "deadline",
        Limit::Streams | Limit::QueuePlaces | Limit::QueueBytes => "queue_full",
        Limit::Connections | Limit::Files | Limit::BodyMemory | Limit::KeptMemory | Limit::Tokenizer => SHARE_EXCEEDED,
    };
    let problem = if limit == Limit::ClientTimeout {
        "the request has waited for so long that its response would end after the client's timeout".to_owned()
    } else {
        format!(
            "this class or tenant has used up its share of the router's {}",
            limit.name()
        )
    };
    let message = format!("{problem}; retry the request later, and keep fewer requests open");
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", code, message).retry_after(RETRY_AFTER_S)
}
