//! Polls the routers that the user has named, and those that these name.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cairn_router::trial::{Page, Poll, Router};
use futures::future::join_all;
use http::Method;

use super::parts::{Parts, Round};
use crate::inspect::access::AccessArgs;

/// A router that hangs delays the polls of the others by this time, which leaves their leases intact.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// More routers than any cluster has.
const ROUTERS_MAX: usize = 1_024;

/// The addresses of all routers.
pub struct Routers<'a> {
    access: &'a AccessArgs,
    addresses: Vec<Address>,
}

struct Address {
    url: String,
    /// Whether the user has named it.
    is_named: bool,
    /// The part of its last page.
    part: Option<u64>,
}

/// What came of one poll.
pub struct Polled {
    pub url: String,
    pub is_named: bool,
    pub page: anyhow::Result<Page>,
}

impl<'a> Routers<'a> {
    pub fn new(access: &'a AccessArgs, mut urls: Vec<String>) -> Self {
        urls.sort();
        urls.dedup();
        let named = |url| Address {
            url,
            is_named: true,
            part: None,
        };
        Self {
            access,
            addresses: urls.into_iter().map(named).collect(),
        }
    }

    /// Sends a poll to each router. `started` is the zero of its time.
    pub async fn poll(&mut self, poll: &Poll, started: Instant, parts: &Parts) -> Vec<Polled> {
        let polls = self.addresses.iter().map(|address| async {
            let poll = Poll {
                now_ms: started.elapsed().as_millis() as u64,
                received: address.part.and_then(|part| Some((part, parts.received(part)?))),
                ..poll.clone()
            };
            let page = tokio::time::timeout(POLL_TIMEOUT, send(self.access, &address.url, &poll)).await;
            Polled {
                url: address.url.clone(),
                is_named: address.is_named,
                page: page.unwrap_or_else(|_| Err(anyhow!("{} didn't respond in time", address.url))),
            }
        });
        let results = join_all(polls).await;
        self.follow(&results);
        results
    }

    /// Adds the routers that the pages name, and drops those that are gone.
    fn follow(&mut self, results: &[Polled]) {
        let pages = || {
            results
                .iter()
                .filter_map(|polled| Some((&polled.url, polled.page.as_ref().ok()?)))
        };
        let listed = || pages().flat_map(|(url, page)| page.routers.iter().flatten().map(move |other| (url, other)));
        let mut results = results.iter();
        self.addresses.retain_mut(|address| {
            let page = results.next().and_then(|polled| polled.page.as_ref().ok());
            address.part = page.map(|page| page.part).or(address.part);
            // Another process may get the address of a router that is gone, and shouldn't get the operators' token.
            address.is_named || page.is_some() || listed().any(|(_, other)| other.url == address.url)
        });
        for (source, other) in listed() {
            let is_known = self.addresses.iter().any(|address| address.url == other.url)
                || pages().any(|(url, page)| page.router == other.name && url != source);
            if !is_known && self.addresses.len() < ROUTERS_MAX && self.access.follow(source, &other.url) {
                self.addresses.push(Address {
                    url: other.url.clone(),
                    is_named: false,
                    part: None,
                });
            }
        }
    }

    /// Fails if the cluster has a router that wouldn't take part.
    pub fn check_complete(&self, round: &Round, parts: &Parts) -> anyhow::Result<()> {
        let is_new = |other: &Router| {
            let was_polled = round.failures.iter().any(|(polled, _)| *polled == other.url);
            !was_polled
                && self
                    .addresses
                    .iter()
                    .any(|address| address.url == other.url && address.part.is_none())
        };
        let Some(other) = round.absent(parts).find(|other| !is_new(other)) else {
            return Ok(());
        };
        let failure = round.failures.iter().find(|(url, _)| *url == other.url);
        let cause = match failure {
            Some((_, error)) => format!("{error:#}"),
            None if other.url.is_empty() => "it hasn't named its address yet".into(),
            None => format!("it listens at {}", other.url),
        };
        bail!(
            "all routers must switch together, but router {} can't be reached: {cause}. Stop it, or name its URL with --router",
            other.name
        )
    }
}

async fn send(access: &AccessArgs, url: &str, poll: &Poll) -> anyhow::Result<Page> {
    let path = format!("{url}/cairn/trial");
    access
        .request(Method::POST, &path, serde_json::to_vec(poll)?.into())
        .await
}
