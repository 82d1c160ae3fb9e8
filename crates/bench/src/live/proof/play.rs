//! One run: the load through one new router.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use cairn_cli::progress::Progress;
use cairn_page::percent;
use tokio::time::{Instant, sleep};

use super::cache_check;
use super::figures::RequestTimes;
use super::fleet::Fleet;
use super::forecast::Load;
use super::limit::Limit;
use super::other_clients::{self, Work};
use super::router::Router;
use crate::live::client::{self, Log, Plan};
use crate::live::cluster::Front;
use crate::live::cpu_use::{self, CpuUse};
use crate::live::targets::Target;

/// Interval at which the engines' counters are read during a run.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a run gets beyond [`Load::end`], because requests leave a little after their time.
const LATE_SENDING: Duration = Duration::from_secs(1);

/// A run that is still to be played.
pub struct Run<'a> {
    /// The run's name in the progress.
    pub title: &'a str,
    pub target: &'a Target<'a>,
    pub fleet: &'a Fleet,
    pub load: &'a Load,
    pub limit: &'a Limit,
    /// Gets the requests as soon as the last has ended, also of a run that is stopped.
    pub keep: &'a dyn Fn(&[RequestTimes]) -> anyhow::Result<()>,
}

/// A complete run.
pub struct Played {
    pub requests: Vec<RequestTimes>,
    /// What may have distorted the run.
    pub doubts: Vec<String>,
}

impl Run<'_> {
    pub async fn play(&self) -> anyhow::Result<Played> {
        let Self {
            target, fleet, limit, ..
        } = self;
        let router = limit.or(Router::start(target, fleet)).await??;
        let before = limit.or(other_clients::wait_until_idle(&fleet.engines)).await??;

        let (plan, mut stopped) = (self.plan(router.urls()), None);
        let start = plan.start;
        let stop = async {
            stopped = Some(tokio::select! {
                cause = limit.reached() => cause.into(),
                error = self.watch(before, start) => error,
            });
        };
        let (log, cpu) = cpu_use::during(client::run_until(plan, stop)).await?;
        let requests = self.requests(&log);
        (self.keep)(&requests)?;
        if let Some(error) = stopped {
            return Err(error);
        }

        if log.errors > 0 {
            let answers = limit.or(self.check_all_answer(&router)).await?;
            answers.context("requests have failed, and the router or an engine no longer answers")?;
        }

        // The run is complete, so it counts whatever happens to the router or an engine now.
        let mut doubts = self.doubts(&log, &cpu);
        let name = target.short_name();
        match Work::read(&fleet.engines).await {
            Ok(now) => now.check(before, self.sent_within(Duration::MAX))?,
            Err(error) => doubts.push(format!("An engine was unreadable after a run of {name}: {error:#}.")),
        }
        let check = limit.or(async {
            // Requests that were cut off may still run, and a router rightly avoids a busy engine.
            other_clients::wait_until_idle(&fleet.engines).await?;
            doubts.extend(router.doubt(target).await?);
            cache_check::still_passes(target, &router.urls(), fleet).await
        });
        let check = check.await;
        match check.map_err(anyhow::Error::from).flatten() {
            Ok(true) => {}
            Ok(false) => doubts.push(format!(
                "{name} no longer found repeated prompts after its run, so it may have lost its view of the caches during the run."
            )),
            Err(error) => doubts.push(format!("{name} wasn't checked again after its run: {error:#}.")),
        }
        Ok(Played { requests, doubts })
    }

    /// The requests that a crash has cost say nothing about routing.
    async fn check_all_answer(&self, router: &Router) -> anyhow::Result<()> {
        let prompts = &self.fleet.prompts;
        for url in self.fleet.urls().into_iter().chain(router.urls()) {
            prompts.send(&url, prompts.unique(16, 1)).await?;
        }
        Ok(())
    }

    fn plan(&self, routers: Vec<String>) -> Plan {
        let (trace, load) = (&self.load.trace, self.load);
        let traffic = Arc::new(self.fleet.prompts.traffic(trace));
        let progress = Arc::new(Progress::new(self.title, trace.rows.len() as u64).logged());
        let reads_sessions = match &self.target.front {
            Front::Cairn(setting) => setting.policy == "session",
            Front::Other { .. } => true,
        };
        Plan {
            duration: load.duration,
            grace: load.end() - load.duration + LATE_SENDING,
            names_sessions: reads_sessions && !trace.sessions.is_empty(),
            ..Plan::once(&traffic, routers, Instant::now(), &progress)
        }
    }

    /// Returns once other clients show.
    async fn watch(&self, before: Work, start: Instant) -> anyhow::Error {
        loop {
            sleep(WATCH_INTERVAL).await;
            // A busy engine may miss a reading. The counters keep what it would have shown.
            if let Ok(now) = Work::read(&self.fleet.engines).await
                && let Err(error) = now.check(before, self.sent_within(start.elapsed()))
            {
                return error.into();
            }
        }
    }

    /// The work of the requests that are due within a time from the start.
    fn sent_within(&self, time: Duration) -> Work {
        let rows = &self.load.trace.rows;
        let due = &rows[..rows.partition_point(|row| Duration::from_micros(row.at.0) <= time)];
        Work {
            requests: due.len() as u64,
            tokens: due.iter().map(|row| u64::from(row.input + row.output)).sum(),
        }
    }

    fn requests(&self, log: &Log) -> Vec<RequestTimes> {
        let requests = log.records.iter().zip(&self.load.trace.rows).map(|(record, row)| {
            let ms = |at: Duration| at.saturating_sub(record.due).as_secs_f64() * 1e3;
            let ttft_ms = record.first_token.map(ms);
            // A response that an engine has aborted has usage too.
            let served = record.usage.is_some() && record.output_tokens >= row.output.into();
            let (prompt_tokens, cached_tokens) = record.usage.unwrap_or_default();
            RequestTimes {
                sent_s: record.due.as_secs_f64(),
                warmup: self.load.is_warmup(row),
                served,
                met_slos: served && ttft_ms.is_some_and(|ms| self.load.slos.are_met(ms, record.tpot_ms)),
                ttft_ms,
                wait_ms: ttft_ms.unwrap_or(ms(log.end)),
                tpot_ms: record.tpot_ms,
                e2e_ms: record.end.map(ms),
                prompt_tokens,
                cached_tokens,
                output_tokens: record.output_tokens,
            }
        });
        requests.collect()
    }

    fn doubts(&self, log: &Log, cpu: &CpuUse) -> Vec<String> {
        let (name, mut doubts) = (self.target.short_name(), Vec::new());
        if log.errors > 0 {
            doubts.push(format!(
                "{} requests through {name} failed, and count as misses.",
                log.errors
            ));
        }
        if cpu.is_too_high() {
            let busy = percent(cpu.busiest_tenth());
            doubts.push(format!(
                "This host's CPUs were at times {busy} busy in a run of {name}, so its times include waits for a CPU."
            ));
        }
        if log.behind > LATE_SENDING {
            let late = log.behind;
            doubts.push(format!(
                "Requests through {name} left up to {late:.1?} after their time."
            ));
        }
        let pairs = log.records.iter().zip(&self.load.trace.rows);
        let short = pairs.filter(|(record, row)| record.usage.is_some() && record.output_tokens < row.output.into());
        if let short @ 1.. = short.count() {
            doubts.push(format!(
                "{short} responses through {name} were shorter than requested, and count as misses."
            ));
        }
        doubts
    }
}
