//! Asks routers how far the drains of engines have come.

use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use cairn_checks::Check;
use cairn_cli::output;
use cairn_router::pages::drain::{Phase, Progress};
use cairn_router::pages::status::Status;
use futures::future::try_join_all;
use http::Method;

use super::DrainArgs;
use super::target::Target;
use crate::inspect::access::UnknownFormat;

/// Time between two polls of the router. The hand-over continues only while polls arrive.
pub(super) const POLL: Duration = Duration::from_secs(1);
/// All routers hear within this time that somebody waits.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// Longest time for which a router may be unavailable, as during a restart.
const ROUTER_AWAY_MAX: Duration = Duration::from_secs(30);

/// Waits for all engines at once.
pub(super) struct Waiter<'a> {
    args: &'a DrainArgs,
    routers: Vec<String>,
    /// The engines or the worker.
    names: Vec<String>,
    started: Instant,
    timeout: Duration,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(args: &'a DrainArgs, target: &Target) -> anyhow::Result<Self> {
        Ok(Self {
            args,
            routers: args.access.access.routers(&args.router)?,
            names: target.names().collect(),
            started: Instant::now(),
            timeout: Duration::from_micros(args.timeout.0),
        })
    }

    /// Tells all routers of the wait. A router that heard of the drain first would send turns away from the warm cache.
    pub(super) async fn announce(&mut self) -> anyhow::Result<()> {
        let live = self.args.access.access.live_routers(&self.args.router).await?;
        self.routers.sort_by_key(|router| !live.up.contains(router));
        self.started = Instant::now();
        let replies = self.ask(&self.names, 0).await?;
        if replies.iter().any(|reply| reply.phase == Phase::Serving) {
            tokio::time::sleep(HEARD_WITHIN).await;
            self.started = Instant::now();
            // The router dates the drain from the last preceding poll.
            self.ask(&self.names, 0).await?;
        }
        Ok(())
    }

    /// A reply for each name. After each failure, the next router is asked.
    async fn ask(&self, names: &[String], failures: usize) -> anyhow::Result<Vec<Progress>> {
        let seconds = (self.timeout / 2).saturating_sub(self.started.elapsed()).as_secs();
        let router = &self.routers[failures % self.routers.len()];
        let ask = async |name: &String| {
            let name: String = url::form_urlencoded::byte_serialize(name.as_bytes()).collect();
            let url = format!("{router}/cairn/drain?engine={name}&seconds={seconds}");
            self.args.access.access.request(Method::POST, &url, Bytes::new()).await
        };
        try_join_all(names.iter().map(ask)).await
    }

    /// Another router knows nothing of the drain. The drain itself has succeeded, so a failed request is no error.
    pub(super) async fn warn_of_other_router(&self) {
        match self.args.access.access.page::<Status>(&self.routers[0], "status").await {
            Ok(status) => {
                if let Some(found) = status
                    .findings
                    .iter()
                    .find(|found| found.check == Check::DrainBypassed.name())
                {
                    output::note(format!("warning: {}; {}", found.problem, found.change));
                }
            }
            Err(error) if error.is::<UnknownFormat>() => output::note(format!("warning: {error}")),
            Err(_) => {}
        }
    }

    /// Returns when no engine has conversations or requests.
    pub(super) async fn wait(&self) -> anyhow::Result<()> {
        let (mut failures, mut answered, mut shown, mut has_drained) = (0, Instant::now(), String::new(), false);
        // An engine that is done may be removed while others still drain.
        let mut busy = self.names.clone();
        loop {
            match self.ask(&busy, failures).await {
                Ok(replies) => {
                    answered = Instant::now();
                    let is_serving = replies.iter().any(|reply| reply.phase == Phase::Serving);
                    if has_drained && is_serving {
                        bail!("the drain was undone, so the engine must not stop");
                    }
                    has_drained |= !is_serving;

                    let unfinished = busy
                        .into_iter()
                        .zip(&replies)
                        .filter(|(_, reply)| reply.phase != Phase::Done);
                    busy = unfinished.map(|(name, _)| name).collect();
                    if busy.is_empty() {
                        return Ok(());
                    }
                    let text = progress(&replies);
                    if text != shown {
                        output::note(format!("{:4} s  {text}", self.started.elapsed().as_secs()));
                        shown = text;
                    }
                }
                Err(error) if answered.elapsed() > ROUTER_AWAY_MAX => {
                    return Err(error.context("the engine stays drained, but whether it may stop is unknown"));
                }
                Err(_) => failures += 1,
            }
            if self.started.elapsed() >= self.timeout {
                bail!("the time is up ({shown}); the engine stays drained, so wait again or stop it anyway");
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// The earliest phase of the engines, with their sum.
fn progress(replies: &[Progress]) -> String {
    let has = |phase: Phase| replies.iter().any(|reply| reply.phase == phase);
    let sum = |count: fn(&Progress) -> u64| replies.iter().map(count).sum::<u64>();
    if has(Phase::Serving) {
        "the router doesn't know of the drain yet".to_owned()
    } else if has(Phase::Moving) {
        format!("conversations to move: {}", sum(|reply| reply.conversations))
    } else {
        format!("requests to finish: {}", sum(|reply| reply.requests))
    }
}
