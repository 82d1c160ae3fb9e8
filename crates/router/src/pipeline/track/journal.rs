//! Collects the events of a request from its arrival, and ends with the one record of the request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_misses::{Cause, Causes};
use cairn_routing::{Choice, Reason, Reuse};

use super::consumers::Consumers;
use super::description::Description;
use super::diagnosis::Diagnosis;
pub(crate) use super::finished::RequestSummary;
use super::finished::{CLIENT_GONE, FinishedRequest, Progress, Retry};
use super::recordings::Followed;
use super::targets::RequestClass;
use super::timeliness::Timeliness;
use crate::access::tenants::Tenants;
use crate::api::Endpoint;
use crate::body::ScannedBody;
use crate::metrics::savings::Account;
use crate::metrics::traffic::Group;
use crate::output::response_id::ResponseId;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::trials::participant::Participant;
use crate::record::Sender;
use crate::trial::Rejection;

/// The journal of one request. Dropping the journal records that the client disconnected. The default records nothing.
#[derive(Default)]
pub(crate) struct Journal {
    /// `None` after the end.
    entries: Option<Box<Entries>>,
    /// `None` unless somebody records.
    pub followed: Option<Box<Followed>>,
    pub timeliness: Timeliness,
    /// `None` unless the request has an SLO, or the router has classes.
    pub class: Option<RequestClass>,
    /// `None` unless the request's pool has a trial.
    pub trial: Option<Participant>,
}

struct Entries {
    progress: Progress,
    consumers: Arc<Consumers>,
    /// Looked up once, when the request is first counted.
    group: Option<Arc<Group>>,
    description: Option<Box<Description>>,
    /// That of the last attempt.
    diagnosis: Option<Diagnosis>,
}

impl Entries {
    fn take_group(&mut self, pool: Option<&str>, class: Option<&RequestClass>) -> Arc<Group> {
        let known = self.group.take();
        known.unwrap_or_else(|| self.consumers.group(&self.progress, pool, class))
    }

    fn name_worker(&mut self, name: impl FnOnce() -> String) {
        if let Some(description) = &mut self.description {
            description.worker = Some(name());
        }
    }
}

impl Journal {
    pub(super) fn new(
        progress: Progress,
        consumers: &Arc<Consumers>,
        description: Option<Box<Description>>,
        followed: Option<Box<Followed>>,
    ) -> Self {
        Self {
            entries: Some(Box::new(Entries {
                progress,
                consumers: Arc::clone(consumers),
                group: None,
                description,
                diagnosis: None,
            })),
            followed,
            timeliness: Timeliness::default(),
            trial: None,
            class: None,
        }
    }

    fn note(&mut self, change: impl FnOnce(&mut Progress)) {
        if let Some(entries) = &mut self.entries {
            change(&mut entries.progress);
        }
    }

    /// The endpoint is known.
    pub(crate) fn endpoint(&mut self, endpoint: Endpoint) {
        self.note(|progress| progress.endpoint = Some(endpoint));
    }

    /// Finds the tenant by the request's `headers`. Call first, so that each rejection counts under its tenant.
    pub(crate) fn sender(&mut self, tenants: &Tenants, headers: &http::HeaderMap) {
        let Some((tenant, key)) = tenants.identify(headers) else {
            return;
        };
        if let Some(description) = self.entries.as_mut().and_then(|entries| entries.description.as_mut()) {
            description.key = Some(tenant.key_name(&key));
        }
        self.note(|progress| progress.sender = Some(tenant));
    }

    /// The request's model is known. Only names that engines serve are written, since others are content.
    pub(crate) fn target(&mut self, model: Option<&str>, account: &Arc<Account>, engine_type: Option<&'static str>) {
        let Some(entries) = &mut self.entries else { return };
        entries.progress.account = Some(Arc::clone(account));
        entries
            .progress
            .past
            .account
            .get_or_init(|| Arc::clone(&account.labels));
        if let Some(description) = &mut entries.description {
            description.model = model.map(str::to_owned);
            description.engine_type = engine_type;
        }
    }

    /// The prompts were tokenized.
    pub(crate) fn prompt_tokens(&mut self, tokens: u32) {
        self.note(|progress| progress.prompt_tokens = Some(tokens));
    }

    /// The request is ready for routing.
    pub(crate) fn prepared(
        &mut self,
        request: &RoutingRequest,
        body: &ScannedBody,
        sender: impl FnOnce() -> Sender,
        has_several_answers: bool,
    ) {
        if let Some(followed) = &mut self.followed {
            followed.arrive(request, body, sender(), has_several_answers);
        }
        if let Some(trial) = &self.trial {
            trial.prepared(request.prompt_tokens, request.sequences(), request.block_keys());
        }
    }

    /// The request has waited in the router's queue.
    pub(crate) fn waited(&mut self, time: Duration, reason: &'static str) {
        self.note(|progress| progress.waited = Some((time, reason)));
    }

    /// The request is sent to another router.
    pub(crate) fn passed_through(&mut self) {
        self.timeliness.chosen();
        self.trial.iter().for_each(Participant::pass);
        self.note(|progress| progress.is_passed = true);
    }

    /// Cairn routes the request instead of the other router. `has_failed`: the other router didn't respond.
    pub(crate) fn taken_back(&mut self, has_failed: bool) {
        self.trial.iter().for_each(|trial| trial.take_back(has_failed));
        self.retry("pass_through");
        self.note(|progress| progress.is_passed = false);
    }

    /// A worker was chosen. `name` returns the worker's name.
    pub(crate) fn chosen(&mut self, choice: &Choice, name: impl FnOnce() -> String) {
        self.timeliness.chosen();
        let Some(entries) = &mut self.entries else { return };
        entries.name_worker(name);
        let progress = &mut entries.progress;
        progress.predicted = choice.predicted;
        progress.inferred_tokens = choice.inferred_tokens;
        progress.queue_us = choice.terms.queue_us;
        progress.overflowed |= matches!(choice.reason, Reason::Overflow | Reason::LastResort);
    }

    /// The attempt's request names this worker as the source of cached blocks.
    pub(crate) fn fetches_from(&mut self, peer: Option<Arc<str>>) {
        self.note(|progress| progress.peer = peer);
    }

    /// The prompt of an attempt was compared with earlier ones.
    pub(crate) fn diagnose(&mut self, diagnosis: Option<Diagnosis>) {
        if let Some(entries) = &mut self.entries {
            entries.diagnosis = diagnosis;
        }
    }

    /// A gateway has overridden the choice of worker. `name` returns the name of the worker that was used.
    pub(crate) fn served_by(&mut self, name: impl FnOnce() -> String) {
        let Some(entries) = &mut self.entries else { return };
        entries.name_worker(name);
        entries.progress.predicted = Reuse::default();
        entries.progress.inferred_tokens = 0;
        entries.progress.peer = None;
        entries.diagnosis = None;
    }

    /// The request is sent to another engine because of `reason`.
    pub(crate) fn retry(&mut self, reason: &'static str) {
        self.note(|progress| {
            let after = progress.received.elapsed();
            progress.retries.push(Retry { reason, after });
        });
    }

    /// An engine responds to the request as it was sent. A later reading for a retry may have found another pool.
    pub(crate) fn answered(&mut self, account: Option<Arc<Account>>, prompt_tokens: u32) {
        self.note(|progress| progress.account = account);
        self.prompt_tokens(prompt_tokens);
    }

    /// The response has named its id. A stream that another engine continues keeps the first one.
    pub(crate) fn response_id(&mut self, id: ResponseId) {
        self.note(|progress| {
            progress.past.response_id.get_or_init(|| id);
        });
    }

    /// The first token of a streamed response came, `after` the request did.
    pub(crate) fn first_token(&mut self, after: Duration) {
        self.trial.iter().for_each(|trial| trial.first_token(after));
        if let Some(followed) = &mut self.followed {
            followed.first_token(after);
        }
        let Some(entries) = &mut self.entries else { return };
        entries.progress.ttft = Some(after);
        let group = entries.take_group(self.timeliness.pool(), self.class.as_ref());
        entries.consumers.first_token(&group, after);
        entries.group = Some(group);
    }

    /// Makes the record of the request, and hands it to its consumers. Only the first call counts.
    pub(crate) fn end(&mut self, ended: RequestSummary) {
        if let Some(followed) = self.followed.take() {
            followed.end(
                ended.outcome(),
                ended.fate(),
                ended.prefilled,
                ended.cached_tokens,
                ended.pooled_tokens,
            );
        }
        if let Some(trial) = self.trial.take() {
            if let Some(completion) = ended.completion {
                trial.served(completion.longest);
            }
            if matches!(ended.status, 400 | 404 | 413 | 422) {
                trial.rejected(Rejection::Request);
            }
            trial.end(ended.in_trial(), ended.cached_tokens);
        }
        let Some(mut entries) = self.entries.take() else { return };
        let group = entries.take_group(self.timeliness.pool(), self.class.as_ref());
        let progress = &mut entries.progress;
        progress.prompt_tokens = ended.pooled_tokens.or(progress.prompt_tokens);
        let now = Instant::now();
        let (targeted, attainment) = self.timeliness.end(&ended, progress.ttft, now).unzip();
        let request = FinishedRequest {
            computed: causes(progress, &ended, entries.diagnosis.take()),
            duration: now.saturating_duration_since(progress.received),
            progress: &entries.progress,
            ended,
            class: self.class.as_ref(),
            targeted: targeted.as_deref(),
            attainment: attainment.flatten(),
        };
        entries
            .consumers
            .finish(&request, &group, entries.description.as_deref());
    }
}

/// The causes of the prompt tokens that an engine has computed for a complete response.
fn causes(progress: &Progress, ended: &RequestSummary, diagnosis: Option<Diagnosis>) -> Option<Causes> {
    ended.completion?;
    let tokens = progress.prompt_tokens.unwrap_or(0);
    let cached = ended.reported_hit().unwrap_or(progress.predicted.tokens().into());
    let cached = u32::try_from(cached).unwrap_or(u32::MAX).min(tokens);
    Some(match diagnosis.filter(|_| ended.pooled_tokens.is_none()) {
        Some(diagnosis) => diagnosis.finish(cached, ended.reported_hit().is_some()),
        None => Causes::only(Cause::Unknown, tokens - cached),
    })
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.end(RequestSummary {
            status: CLIENT_GONE,
            error: Some("client_gone"),
            ..RequestSummary::default()
        });
    }
}
