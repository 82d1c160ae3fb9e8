//! Reads the values of a request that don't depend on the fleet.

use http::HeaderName;

use super::own_names::OwnNames;
use super::{Parsed, Preparer, RequestHead, stored_responses};
use crate::api::Endpoint;
use crate::body::{Fields, ScannedBody, form};
use crate::config::TargetsConfig;
use crate::error::ApiError;
use crate::pipeline::queue::claim::{Filler, claim_of, class_of_tier};

/// SageMaker's header with the name of an adapter. On `/invocations`, engines use the value as the model's name.
static ADAPTER_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-adapter-identifier");

impl Preparer {
    /// Identifies the tenant, and reads the head and the body.
    pub(crate) fn parse<'a>(
        &self,
        head: &RequestHead,
        body: &'a ScannedBody,
    ) -> Result<(Parsed, Fields<'a>), ApiError> {
        let (endpoint, mut fields, model) = fields_of(head, body)?;
        let (salt, tenant) = self.tenants.salt(&head.headers, fields.cache_salt.as_deref())?;
        let own_names = match &tenant {
            Some(tenant) => {
                // As in engines, a name doesn't depend on the client's salt.
                let plain = match fields.cache_salt {
                    Some(_) => &self.tenants.salt(&head.headers, None)?.0,
                    None => &salt,
                };
                let names = OwnNames::of((&tenant.name, plain), (head.uri.path(), &head.headers), body)?;
                Some(Box::new(names))
            }
            None => None,
        };
        let queue = &head.queue;
        let sent = match queue.trust_headers {
            true => self.target_headers.read(&head.headers, head.received),
            false => TargetsConfig::default(),
        };
        let tier_class = fields
            .service_tier
            .as_deref()
            .and_then(|tier| class_of_tier(queue, tier));
        let (claim, own_targets) = claim_of(
            queue,
            (&head.headers, tier_class),
            sent,
            tenant.as_deref(),
            filler_of(head, fields.stream),
            body.byte_len(),
        )?;
        let parsed = Parsed {
            claim,
            own_targets,
            tier_class: tier_class.map(str::to_owned),
            tier: fields.service_tier.as_deref().map(str::to_owned),
            priority: (!queue.classes.is_empty()).then(|| queue.engine_priorities.then_some(claim.class)),
            endpoint,
            model,
            alias_for: None,
            pattern: None,
            model_in_body: fields.model.take(),
            adapter_in_body: fields.adapter.take(),
            stored: stored_responses::named(endpoint, head.uri.path(), body),
            streamed: fields.stream,
            uses_cache: !fields.computes_whole_prompt,
            salt,
            tenant,
            own_names,
            account: None,
            trial: None,
        };
        Ok((parsed, fields))
    }
}

/// What the router can send to a request's client while the request waits.
fn filler_of(head: &RequestHead, is_streamed: bool) -> Filler {
    // Other endpoints needn't respond with JSON, and the working set never holds their requests. SageMaker ends a call of
    // `/invocations` after 60 s, whatever has arrived.
    let generates = head.endpoint.is_some_and(|endpoint| endpoint.api().generates);
    if is_streamed {
        Filler::Lines
    } else if generates && !head.is_http10 {
        Filler::Whitespace
    } else {
        // In HTTP/1.0, a broken connection would look like the end of the response.
        Filler::Nothing
    }
}

/// A request's endpoint, the fields that routing needs, and the model name.
pub(super) fn fields_of<'a>(
    head: &RequestHead,
    scanned: &'a ScannedBody,
) -> Result<(Endpoint, Fields<'a>, Option<String>), ApiError> {
    let members = scanned.members();
    let endpoint = match head.endpoint {
        Some(endpoint) => endpoint,
        None => Endpoint::by_members(|key| members.iter().any(|member| member.key == key)).ok_or_else(|| {
            ApiError::invalid(
                "unknown_shape",
                "the body has none of `messages`, `prompt` and `input`; send one of them",
            )
        })?,
    };
    let fields = Fields::read(scanned, &members, endpoint)?;
    let adapter = if head.endpoint.is_none() {
        head.headers.get(&ADAPTER_HEADER)
    } else {
        None
    };
    let model = match adapter.and_then(|name| name.to_str().ok()) {
        Some(adapter) => Some(adapter.to_string()),
        None if members.is_empty() => form::field(&head.headers, scanned.bytes(), "model"),
        None => fields.model.clone(),
    };
    Ok((endpoint, fields, model))
}
