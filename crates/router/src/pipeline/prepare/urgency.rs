//! Reads the engines' own `priority`, which orders a tenant's requests if the router has no classes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cairn_facts::{Dialect, Priorities};
use http::HeaderMap;
use parking_lot::Mutex;

use crate::api::Endpoint;
use crate::body::ScannedBody;
use crate::config::QueueConfig;
use crate::fleet::pool::Pool;

/// Time for which an owner is expected to send its highest urgency again.
const REMEMBERED_FOR: Duration = Duration::from_secs(3_600);
/// Maximum number of owners that are remembered, counted once for each pool.
const OWNERS_MAX: usize = 4_096;

/// A request's `priority`, and how the engines read it.
#[derive(Clone, Copy)]
pub(super) struct Priority {
    sent: Option<i64>,
    rules: Priorities,
}

impl Priority {
    /// `None` if classes replace the field, or the pool's engines ignore it or disagree. `integer` is the field, if it is one.
    pub(super) fn of(
        queue: &QueueConfig,
        pool: &Pool,
        (endpoint, headers): (Option<Endpoint>, &HeaderMap),
        (body, integer): (&ScannedBody, Option<i64>),
    ) -> Option<Self> {
        if !queue.classes.is_empty() {
            return None;
        }
        let rules = pool.priorities?;
        let in_header = |dialect: &Dialect| {
            let value = headers.get(dialect.accepts.priority_header?)?;
            value.to_str().ok()?.trim().parse::<i64>().ok()
        };
        let in_body = if endpoint.is_some_and(|endpoint| !endpoint.api().takes_extra_members) {
            None
        } else if rules.is_fraction {
            Priorities::of_fraction(&body.value("priority"))
        } else {
            integer
        };
        let sent = pool.dialects().find_map(in_header).or(in_body);
        Some(Self { sent, rules })
    }

    /// See [`cairn_routing::Claim::urgency`].
    pub(super) fn urgency(self) -> i64 {
        self.rules.urgency(self.sent)
    }

    /// Whether an engine would start the request before those without the field.
    pub(super) fn is_raised(self) -> bool {
        self.urgency() > self.rules.urgency(None)
    }
}

/// The highest urgency that each owner has lately sent to each pool.
#[derive(Default)]
pub(crate) struct Urgencies(Mutex<HashMap<(u64, u64), (i64, Instant)>>);

impl Urgencies {
    /// Notes a request. Returns whether it is less urgent than the priority 0, than the default, or than a recent request.
    pub(super) fn has_higher(&self, owner: u64, pool: &Pool, priority: Priority, now: Instant) -> bool {
        let urgency = priority.urgency();
        let default = priority.rules.urgency(None);
        // SGLang's default is the least urgent. Without any `priority`, nothing is more urgent.
        let usual = if priority.sent.is_some() {
            default.max(0)
        } else {
            default
        };
        let key = (owner, pool.variant);
        let mut all = self.0.lock();
        let recent = all.get(&key).filter(|(_, at)| now - *at < REMEMBERED_FOR);
        let highest = recent.map_or(usual, |(highest, _)| *highest);
        if urgency >= highest && priority.is_raised() {
            if all.len() >= OWNERS_MAX {
                all.clear();
            }
            all.insert(key, (urgency, now));
        }
        urgency < highest
    }
}
