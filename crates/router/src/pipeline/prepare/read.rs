//! Turns a request into the input of the routing core, for the pools of the request's model.

use std::sync::Arc;

use cairn_routing::Micros;
use cairn_tokens::Scope;
use http::{HeaderMap, HeaderName};

use super::hints::{affinity, session};
use super::parse::fields_of;
use super::prompts::{Prompts, Reader};
use super::routing_request::RoutingRequest;
use super::split_rules::{can_split, check_outputs};
use super::urgency::Priority;
use super::{ExplainOptions, Parsed, Preparer, RequestHead, identity, policy_by_name};
use crate::api::Endpoint;
use crate::body::{Fields, ScannedBody};
use crate::config::Config;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::pool::Pool;
use crate::fleet::salts::SaltNeed;
use crate::fleet::target::Target;
use crate::headers::sent_keys;
use crate::metrics::Reason;
use crate::pipeline::admit::party::Party;
use crate::pipeline::choose::policies;
use crate::pipeline::queue::claim::needs_gpu;
use crate::pipeline::track::journal::Journal;
use crate::pipeline::trials::participant::Participant;
use crate::tokenize::{Job, too_long};

/// Selects the policy of a request, if the configuration allows that.
static POLICY_HEADER: HeaderName = HeaderName::from_static("x-cairn-policy");

/// The inputs of a request's block keys, shared by all tokenizer variants.
#[derive(Clone, Copy)]
struct Reading<'a> {
    fleet: &'a Fleet,
    target: Target<'a>,
    body: &'a ScannedBody,
    parsed: &'a Parsed,
    party: &'a Party,
    salt_need: SaltNeed,
    /// The client's keys, if only the engines can tell whose they are.
    unchecked_keys: [&'a [u8]; 2],
    policy: Option<&'static str>,
    /// Whether to keep the token ids.
    token_ids: bool,
}

impl Preparer {
    pub(super) async fn read(
        &self,
        fleet: &Fleet,
        head: &RequestHead,
        body: &ScannedBody,
        options: &ExplainOptions,
        mut journal: Option<&mut Journal>,
    ) -> Result<(Parsed, RoutingRequest), ApiError> {
        let (mut parsed, mut fields) = self.parse(head, body)?;
        if let Some(journal) = &mut journal {
            journal.endpoint(parsed.endpoint);
        }
        parsed.match_pattern(fleet, head);
        parsed.check_permission(fleet, body)?;
        parsed.resolve_alias(fleet);
        let target = parsed.target(fleet)?;
        let mut variants = target.variants();
        let pool = variants.next().unwrap_or(target.pool);
        self.join_pool(&mut parsed, &pool.name, head, journal.as_deref_mut());
        self.follow_priority(&mut parsed, target.pool, head, (body, fields.priority));
        let selected = options.policy.or(selected_policy(&self.config, &head.headers)?);
        parsed.account = journal.as_mut().map(|journal| {
            let account = self
                .metrics
                .savings
                .account(&pool.name, parsed.tenant.as_ref().map_or("", |tenant| &tenant.name));
            let engine_type = pool.engine_types.first().map(|kind| kind.as_str());
            journal.target(parsed.name(), &account, engine_type);
            account
        });
        let reading = Reading {
            fleet,
            target,
            body,
            parsed: &parsed,
            party: &head.party,
            unchecked_keys: match self.tenants.access().engines_check_keys {
                true => sent_keys(&head.headers),
                false => Default::default(),
            },
            salt_need: self.salt_need(fleet, &target, head, body, &parsed)?,
            policy: parsed.policy(selected, head),
            token_ids: options.token_ids,
        };
        let mut request = self.read_prompts(&reading, pool, &mut fields).await?;
        if let Some(degraded) = request.degraded {
            let reason = degraded.as_str();
            self.metrics.tokenize_degraded.get_or_create(&Reason { reason }).inc();
        }
        for variant in variants {
            let (_, mut fields, _) = fields_of(head, body)?;
            request
                .variants
                .push(Box::pin(self.read_prompts(&reading, variant, &mut fields)).await?);
        }
        request.fingerprint = identity::fingerprint(request.root, head.uri.path(), body.bytes());
        request.salt_need = reading.salt_need;
        request.is_light = parsed.endpoint == Endpoint::Other && !needs_gpu(&head.method, head.uri.path());
        request.fetches = identity::fetches(body.bytes());
        request.affinity = affinity(&head.headers, &fields)?;
        if request.affinity.is_empty()
            && reading
                .policy
                .unwrap_or_else(|| policies::pool_policy_name(&self.config, pool))
                == "session"
            && let Some(session) = session(&self.config, &head.headers)
        {
            request.affinity = session.to_vec();
        }
        if !parsed.streamed && !fields.truncates && exceeds_context(&request, &target) {
            // The engine will probably reject the request, and that error would lose its status after a keep-alive.
            let silent_wait = Micros::from_ms(head.queue.max_silent_wait_ms);
            parsed.claim = parsed.claim.held_at_most(silent_wait);
        }
        if let Some(journal) = journal {
            let sender = || parsed.sender(&request.adapter, &head.queue);
            journal.prepared(&request, body, sender, fields.several_sequences);
        }
        check_outputs(&target, parsed.endpoint, body, &fields)?;
        parsed.restrict(&mut request, &target, head.gateway.as_deref())?;
        Ok((parsed, request))
    }

    /// Gives a request the urgency of its `priority`.
    fn follow_priority(
        &self,
        parsed: &mut Parsed,
        pool: &Pool,
        head: &RequestHead,
        in_body: (&ScannedBody, Option<i64>),
    ) {
        let queue = &head.queue;
        let Some(priority) = Priority::of(queue, pool, (Some(parsed.endpoint), &head.headers), in_body) else {
            return;
        };
        parsed.claim.urgency = priority.urgency();
        let has_queue = || queue.enabled && policies::pool_policy_name(&self.config, pool) == "kv";
        if head.party.has_other_owners && priority.is_raised() && has_queue() {
            // In the engine, the request would overtake those that the queue has dispatched for other tenants.
            parsed.priority = Some(None);
        }
    }

    /// Computes the keys of a request's prompts for the engines of `pool`.
    async fn read_prompts(
        &self,
        reading: &Reading<'_>,
        pool: &Arc<Pool>,
        fields: &mut Fields<'_>,
    ) -> Result<RoutingRequest, ApiError> {
        let Reading {
            target, parsed, policy, ..
        } = *reading;
        let needs_text = policies::read_text(&self.config, pool, policy);
        let has_backlog = self.shares.has_backlog(reading.party);
        let mut turn = Vec::new();
        if has_backlog || (reading.party.yields() && self.tokenizers.needs_thread(pool, reading.body.byte_len())) {
            let threads = self.tokenizers.concurrency(pool);
            turn = Box::pin(self.shares.tokenizer_turn(reading.party, pool.variant, threads)).await?;
        }
        let has_prompt = fields.chat.is_some() || fields.prompt.is_some();
        let reading_bytes = if has_prompt { reading.body.reading_bytes() } else { 0 };
        let memory = self
            .reading_memory
            .take(&self.shares, reading.party, reading_bytes)
            .await?;
        let memory = (!memory.is_empty()).then(|| Arc::new(memory));
        let max = target.max_model_len();
        if let Some(ids) = fields.chat_ids
            && pool.all_can(|dialect| dialect.accepts.chat_ids)
        {
            (fields.chat, fields.prompt) = (None, Some(ids));
        }
        let truncates = fields.truncates || pool.truncates;
        let tenant = parsed.tenant.as_ref().map(|tenant| tenant.name.as_str());
        let reader = Reader {
            tokenizers: &self.tokenizers,
            metrics: &self.metrics,
            pool,
            endpoint: parsed.endpoint,
            body: reading.body,
            tenant,
            memory,
            job: Job {
                scope: scope_of(tenant, &parsed.salt, reading.unchecked_keys),
                tokens_max: if truncates { None } else { max },
                can_wait: has_backlog,
            },
        };
        let Prompts {
            tokens,
            text,
            count,
            outline,
        } = reader.tokenize(fields, needs_text).await?;
        drop(turn);
        let is_doubtful = tokens.is_doubted;
        if let Some(max) = max
            && !truncates
            && !is_doubtful
            && let Some(longest) = tokens.prompts.iter().map(Vec::len).max()
            && longest >= max as usize
        {
            return Err(too_long(max, &longest.to_string()));
        }
        let token_ids = reading.token_ids.then(|| tokens.prompts.clone());
        let adapter = parsed.adapter(&target);
        let salt = &*reading.salt_need.in_keys(pool, &parsed.salt);
        if !pool.chunk_rules.is_empty() && !pool.has_run_salts && adapter.is_none() && !is_doubtful {
            self.cluster.store_check().offer(&pool.name, salt, &tokens.prompts);
        }
        let mut request = RoutingRequest::new(reading.fleet, pool, adapter.unwrap_or_default(), salt, tokens);
        request.size_media(&self.routing);
        if let Some(first) = fields.computes_from {
            request.reuse_at_most(first);
        }
        if let Some(max) = max
            && truncates
        {
            request.shorten_to(max.saturating_sub(1));
        }
        if let Some(key) = fields.extra_key.as_ref().filter(|key| !key.is_empty())
            && pool.all_can(|dialect| dialect.accepts.extra_key)
        {
            request.separate_by(key);
        }
        if let Some(member) = pool.dialects().find_map(|dialect| dialect.names.adapter_member) {
            let adapter = reading.body.value(member);
            if !adapter.is_null() {
                request.separate_by(&adapter.to_string());
            }
        }
        if pool.has_several_models {
            request.separate_by(target.name.unwrap_or_default());
        }
        if let Some(text) = text {
            request.text = text.into_bytes();
        }
        request.token_ids = token_ids;
        request.outline = outline;
        request.max_tokens = fields.max_tokens;
        request.ignores_eos = fields.ignores_eos;
        request.streamed =
            fields.stream && (!fields.hides_first_token || pool.all_can(|dialect| !dialect.accepts.hidden_reasoning));
        request.prompts = u32::try_from(count).unwrap_or(u32::MAX).max(1);
        request.choices = fields.choices.max(1);
        request.policy = policy;
        request.is_rival = parsed.trial.as_ref().is_some_and(Participant::has_rival_policy);
        let whole = target.pools().find(|whole| whole.name == pool.name).unwrap_or(pool);
        request.may_split =
            self.config.disaggregation && can_split(whole, parsed.endpoint, reading.body, fields, count);
        Ok(request)
    }
}

impl Parsed {
    /// The policy for this request alone: `selected` if set, else the policy of the request's side in a trial.
    fn policy(&self, selected: Option<&'static str>, head: &RequestHead) -> Option<&'static str> {
        let Some(trial) = &self.trial else { return selected };
        // A gateway sends requests directly to engines, so pass-through is impossible.
        let stays = head.gateway.is_some() && trial.passes_through() == Some(true);
        if stays || selected.is_some_and(|selected| Some(selected) != trial.policy()) {
            trial.cross_over();
        }
        selected.or(trial.policy())
    }
}

/// Whose cached messages and token ids a request may use. A hit shortens the TTFT, so like an engine's cache, the router's keeps
/// tenants and salts apart.
fn scope_of(tenant: Option<&str>, salt: &str, unchecked_keys: [&[u8]; 2]) -> Scope {
    let scope = Scope::of(tenant);
    if salt.is_empty() && unchecked_keys.iter().all(|key| key.is_empty()) {
        return scope;
    }
    scope.within(&(salt, unchecked_keys))
}

/// Whether a prompt and its longest output leave no token of the context. Only the engine knows whether it shortens the output instead.
fn exceeds_context(request: &RoutingRequest, target: &Target<'_>) -> bool {
    let further = request.more_prompts.iter().map(|(_, tokens)| *tokens);
    let prompt = further.fold(request.first_prompt_tokens, u32::max);
    let whole = prompt.saturating_add(request.max_tokens.unwrap_or(1));
    !request.pool.truncates && target.max_model_len().is_some_and(|max| whole >= max)
}

/// The policy in the request's header, if the configuration allows that header.
fn selected_policy(config: &Config, headers: &HeaderMap) -> Result<Option<&'static str>, ApiError> {
    match headers.get(&POLICY_HEADER) {
        Some(value) if config.allow_policy_header => policy_by_name(value.to_str().unwrap_or_default()).map(Some),
        Some(_) | None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_and_salts_have_scopes_of_their_own() {
        let senders = [
            (None, ""),
            (None, "a"),
            (Some("a"), ""),
            (Some("a"), "a"),
            (Some("aa"), ""),
            (Some(""), ""),
        ];
        let scopes = senders.map(|(tenant, salt)| scope_of(tenant, salt, Default::default()).digest());
        assert_eq!(std::collections::HashSet::from(scopes).len(), senders.len());

        // Only the default scope uses the encoder's tables of words.
        assert_eq!(scope_of(None, "", Default::default()), Scope::default());
        assert_ne!(scope_of(None, "", [b"", b"key"]), Scope::default());
    }
}
