//! Hands the record of a finished request to everything that counts or shows requests.

use std::sync::Arc;
use std::time::Duration;

use super::cache_tier;
use super::description::{Description, Slow};
use super::finished::{CLIENT_GONE, FinishedRequest, Progress};
use super::targets::{RequestClass, is_batch_class};
use crate::api::Endpoint;
use crate::live::Live;
use crate::metrics::Metrics;
use crate::metrics::distribution::Latency;
use crate::metrics::history::History;
use crate::metrics::savings::{Account, CacheUse, Savings};
use crate::metrics::traffic::{Group, Names};
use crate::pipeline::choose::notable_requests::NotableRequests;
use crate::pipeline::choose::past_request::End;

/// Weight of one request in the running mean of the prediction error.
const PREDICTION_ERROR_WEIGHT: f64 = 0.05;

/// The consumers of the records.
pub(crate) struct Consumers {
    live: Arc<Live>,
    metrics: Metrics,
    pub history: Arc<History>,
    slow: Slow,
    notable: Arc<NotableRequests>,
}

impl Consumers {
    pub(crate) fn new(live: Arc<Live>, metrics: Metrics, notable: Arc<NotableRequests>) -> Self {
        Self {
            live,
            metrics,
            history: Arc::default(),
            slow: Slow::default(),
            notable,
        }
    }

    /// The group that a request counts for. `pool` stands in for the pool of a request without an account.
    pub(super) fn group(&self, progress: &Progress, pool: Option<&str>, class: Option<&RequestClass>) -> Arc<Group> {
        let sections = self.live.sections();
        let queue = &sections.queue;
        let label = class.map(|class| class.label(queue)).unwrap_or_default();
        let names = Names {
            pool: progress.pool().or(pool).unwrap_or_default(),
            class: &label,
            tenant: progress.tenant().unwrap_or_default(),
        };
        let is_batch = class.is_some_and(|class| is_batch_class(queue, class.number, class.name.as_deref()));
        self.metrics.traffic.group(names, is_batch)
    }

    /// Counts the TTFT at once, because a stream may go on for minutes. The record has the same value.
    pub(super) fn first_token(&self, group: &Group, ttft: Duration) {
        group.counts().observe(Latency::Ttft, ttft);
        if !group.is_batch() {
            self.history.add_ttft(ttft);
        }
    }

    /// `description` is `None` unless a span or a log line is wanted.
    pub(super) fn finish(&self, request: &FinishedRequest<'_>, group: &Group, description: Option<&Description>) {
        count_traffic(request, group);
        if let Some(tpot) = request.tpot().filter(|_| !group.is_batch()) {
            self.history.add_tpot(tpot);
        }
        self.count_prediction(request);
        if let Some(account) = &request.progress.account {
            count_savings(request, account, &self.metrics.savings);
        }
        self.metrics.failed.inc_by(request.ended.failed.into());
        self.keep_if_notable(request);
        if let Some(description) = description {
            description.write(request, &self.slow);
        }
    }

    fn keep_if_notable(&self, request: &FinishedRequest<'_>) {
        let progress = request.progress;
        let end = End {
            status: request.ended.status,
            code: request.ended.error,
            has_failed: request.has_failed(),
            is_late: request.is_late(),
            waited: progress.waited,
            ttft: progress.ttft,
            duration: request.duration,
        };
        let now = progress.received + request.duration;
        self.notable.end(Arc::clone(&progress.past), end, now);
    }

    /// Compares the predicted with the actual number of cached prompt tokens.
    fn count_prediction(&self, request: &FinishedRequest<'_>) {
        let ended = &request.ended;
        if ended.completion.is_none() || ended.is_hit_relayed {
            return;
        }
        let Some((error, cached)) = request.prediction_error().zip(ended.cached_tokens) else {
            return;
        };
        let metrics = &self.metrics;
        let prompt_tokens = request.progress.prompt_tokens.unwrap_or(0);
        metrics
            .predicted_tokens
            .inc_by(request.progress.predicted.tokens().into());
        metrics.cached_tokens.inc_by(cached);
        metrics.audited_prompt_tokens.inc_by(prompt_tokens.into());
        let error = error as f64 / f64::from(prompt_tokens.max(1));
        let mean = metrics.prediction_error_ratio.get();
        // Not an atomic update: losing an update barely changes a running mean.
        metrics
            .prediction_error_ratio
            .set(mean + (error - mean) * PREDICTION_ERROR_WEIGHT);
    }
}

fn count_traffic(request: &FinishedRequest<'_>, group: &Group) {
    let mut counts = group.counts();
    counts.requests += 1;
    counts.failed += u64::from(request.has_failed());
    counts.invalid += u64::from(!request.has_failed() && (400..CLIENT_GONE).contains(&request.ended.status));
    counts.input_tokens = counts.input_tokens.saturating_add(request.input_tokens());
    counts.output_tokens = counts.output_tokens.saturating_add(request.output_tokens());
    if request.ended.completion.is_some() {
        counts.observe(Latency::Duration, request.duration);
    }
    if let Some(tpot) = request.tpot() {
        counts.observe(Latency::Tpot, tpot);
    }
    if let Some(targeted) = request.targeted {
        counts.ttft_slo = targeted.targets[0];
    }
    if let Some(outcome) = request.attainment {
        counts.judge(outcome);
        counts.too_long += u64::from(request.has_too_long_prefill());
    }
}

fn count_savings(request: &FinishedRequest<'_>, account: &Account, savings: &Savings) {
    let ended = &request.ended;
    account.add_output(request.output_tokens());
    if ended.completion.is_none() {
        return;
    }
    let predicted = request.progress.predicted;
    let counted = request.progress.prompt_tokens.unwrap_or(0);
    // At other paths, a usage may be that of a stored response, which was counted when it was generated.
    let prompt_tokens = if request.progress.endpoint == Some(Endpoint::Other) {
        counted
    } else {
        u32::try_from(request.input_tokens()).unwrap_or(u32::MAX)
    };
    // The prediction is by the router's count, which may be an estimate.
    let predicted_tokens = u64::from(predicted.tokens()) * u64::from(prompt_tokens) / u64::from(counted.max(1));

    let saved = match ended.pooled_tokens {
        Some(tokens) => account.add_pooled(tokens, ended.cached_tokens),
        None => account.add(CacheUse {
            prompt_tokens,
            reported: ended.reported_hit(),
            predicted: u32::try_from(predicted_tokens).unwrap_or(u32::MAX),
            speeds: ended.speeds,
            causes: request.computed,
        }),
    };
    let tiers @ [_, _, fetched, ..] = cache_tier::split(predicted, saved.into(), request.tolerated_error());
    account.add_tiers(tiers);
    if let Some(peer) = &request.progress.peer
        && predicted.peer > 0
    {
        savings.peers.add(account.pool(), peer, fetched);
    }
}
