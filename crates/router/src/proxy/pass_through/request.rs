//! Builds the request to the other router. The body is the client's, byte for byte, with two exceptions.
//!
//! - A tenant's request gets the tenant's salt and own names, or tenants would share the engines' caches. Any request for
//!   engines with a store gets the salt of their revision.
//! - In a trial or a recording, a stream also requests the usage, which the client doesn't get. Engines join tokens
//!   into one event, so counting events would make the other router's TPOT look worse than Cairn's.

use cairn_facts::SaltGuard;
use http::{HeaderMap, header};
use percent_encoding::percent_decode_str;

use crate::api::StreamFormat;
use crate::api::routes::names_an_engines_api;
use crate::body::{EditPlan, ScannedBody, edit};
use crate::config::TenantConfig;
use crate::error::ApiError;
use crate::fleet::edits::Edit;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::last_tenants::{Author, BEHIND_OTHER_ROUTERS};
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::pool::Pool;
use crate::fleet::salts::SaltNeed;
use crate::headers::{API_KEY, FURTHER_KEYS};
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::prepare::own_names::OwnNames;
use crate::pipeline::prepare::{Parsed, Preparer, RequestHead, scan, stored_responses};
use crate::pipeline::track::Exchange;

/// An engine computes nothing for a body without one of these members.
const MODEL_OR_PROMPT: [&str; 14] = [
    "model",
    "messages",
    "prompt",
    "input",
    "inputs",
    "text",
    "input_ids",
    "input_embeds",
    "token_ids",
    "image_data",
    "video_data",
    "audio_data",
    "query",
    "contents",
];

/// A request that Cairn could read.
#[derive(Clone, Copy)]
pub(super) struct Known<'a> {
    pub body: &'a ScannedBody,
    pub parsed: &'a Parsed,
    pub pool: &'a Pool,
}

/// The salt of a known request.
#[derive(Default)]
pub(super) struct PassedSalt {
    pub need: SaltNeed,
    /// What replaces the request's salt if the engines have a store, or a router has loaded its adapter.
    pub of_workers: Option<String>,
    pub guard: Option<&'static SaltGuard>,
}

/// The request, and whether the usage event must be removed from the response. The trace context is a child of `span`.
pub(super) fn build(
    preparer: &Preparer,
    head: &RequestHead,
    held: &HeldBody,
    known: Option<(Known<'_>, PassedSalt)>,
    exchange: &Exchange,
    router: &OtherRouter,
    span: &tracing::Span,
) -> Result<(EngineRequest, bool), ApiError> {
    let mut request = EngineRequest {
        origin: router.origin.clone(),
        method: head.method.clone(),
        path: head.uri.clone(),
        remove: Vec::new(),
        set: HeaderMap::new(),
        body: held.bytes.clone(),
    };
    if exchange.is_recorded {
        let context = cairn_telemetry::propagation::outgoing(span, exchange.trace);
        cairn_telemetry::propagation::inject(&mut request.set, context);
    }
    let Some((
        Known { body, parsed, pool },
        PassedSalt {
            need,
            of_workers,
            guard,
        },
    )) = known
    else {
        own_unknown_names(preparer, head, &mut request)?;
        return Ok((request, false));
    };
    let engines = || pool.workers.iter().map(|worker| &worker.engine);
    let is_tenant = parsed.tenant.is_some();
    if let Some(names) = &parsed.own_names {
        names.edit_headers(&mut request.remove, &mut request.set);
    }
    if is_tenant && !preparer.config.other_router_checks_keys(is_tenant) {
        request.remove.extend([header::AUTHORIZATION, API_KEY]);
        request.remove.extend(FURTHER_KEYS.clone());
        let key = engines().find_map(|engine| engine.key.header());
        request.set.extend(key.map(|key| (header::AUTHORIZATION, key)));
    }
    let needs_usage = (exchange.journal.followed.is_some() || exchange.journal.trial.is_some())
        && parsed.streamed
        && parsed.endpoint.api().stream == StreamFormat::Chunks
        && engines().all(|engine| engine.edits.allows(Edit::Usage.at(parsed.endpoint)));
    let members = body.members();
    if members.is_empty() || !(needs_usage || is_tenant || of_workers.is_some() || guard.is_some()) {
        return Ok((request, false));
    }
    let takes_ids = pool.dialects().any(|dialect| dialect.accepts.request_ids);
    let takes_response_id = || engines().all(|engine| engine.edits.allows(Edit::ResponseId.at(parsed.endpoint)));
    let stores_responses = parsed.endpoint.api().stores_responses;
    let owner = parsed
        .tenant
        .as_ref()
        .filter(|_| stores_responses && takes_response_id());
    let response_id = owner.map(|tenant| stored_responses::new_passed_id(&tenant.name));
    let mut plan = EditPlan {
        keeps_reserved: !is_tenant,
        removes_priority: is_tenant && parsed.priority.is_some(),
        request_usage: needs_usage,
        has_default_usage: engines().any(|engine| engine.has_default_usage()),
        ..parsed.separating_edits((of_workers, guard), takes_ids, response_id)
    };
    plan.cache_salt.take_if(|_| !need.is_sent_to_any(parsed.endpoint, pool));
    let edited = edit(body.bytes(), &members, &plan)?;
    request.body = edited.body;
    Ok((request, edited.strip_usage))
}

/// Makes a tenant's names its own in a request whose model or path only the other router knows. That router may lead to
/// the same engines.
fn own_unknown_names(preparer: &Preparer, head: &RequestHead, request: &mut EngineRequest) -> Result<(), ApiError> {
    let (salt, Some(tenant)) = preparer.tenants.salt(&head.headers, None)? else {
        return Ok(());
    };
    let body = match scan(head, &request.body) {
        Ok(body) => body,
        // Engines can read such a body, so it must not pass with the client's names.
        Err(error) if error.code == "too_many_values" => return Err(error),
        // The other router reports an invalid body.
        Err(_) => ScannedBody::opaque(request.body.clone()),
    };
    if !may_reach_an_engine(head.uri.path(), &body) {
        return Ok(());
    }
    let names = OwnNames::of((&tenant.name, &salt), (head.uri.path(), &head.headers), &body)?;
    admit_author(preparer, head, (&tenant, &salt), &names)?;
    names.edit_headers(&mut request.remove, &mut request.set);
    request.body = edit(body.bytes(), &body.members(), &names.edits(true))?.body;
    Ok(())
}

/// Behind the other router, any present or earlier tenant may have made a response without an owner. Fails if a request names such a
/// response, and records who may store one.
pub(super) fn admit_author(
    preparer: &Preparer,
    head: &RequestHead,
    (tenant, salt): (&TenantConfig, &str),
    names: &OwnNames,
) -> Result<(), ApiError> {
    let records = &preparer.cluster.memory.last_tenants;
    let author = Author::new(&tenant.name, salt);
    if names.has_unowned_response
        && (preparer.tenants.has_rival(tenant, |_| true) || records.has_other_author(BEHIND_OTHER_ROUTERS, author))
    {
        return Err(stored_responses::not_found());
    }

    if percent_decode_str(head.uri.path())
        .decode_utf8_lossy()
        .contains("/responses")
    {
        records.note_author(BEHIND_OTHER_ROUTERS, author, crate::runtime::now_ms());
    }
    Ok(())
}

/// `pass_through_paths` may have the other router's administration, and also its own names for inference. A body without
/// members may be in a format that only the other router reads.
pub(super) fn may_reach_an_engine(path: &str, body: &ScannedBody) -> bool {
    let members = body.members();
    let is_unreadable = members.is_empty() && !body.bytes().is_empty();
    let has_prompt = members.iter().any(|member| MODEL_OR_PROMPT.contains(&&*member.key));
    is_unreadable || has_prompt || names_an_engines_api(path)
}
