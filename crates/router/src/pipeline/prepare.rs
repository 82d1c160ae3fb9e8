//! Prepares a request for routing: parses the body, finds the pool, tokenizes the prompts and computes the block keys.

pub(crate) mod adapters;
pub(crate) mod engine_key;
pub(crate) mod gateway;
pub(crate) mod hints;
mod identity;
pub(crate) mod own_names;
pub(crate) mod parse;
pub(crate) mod permission;
mod prompts;
pub(crate) mod ranking;
pub(crate) mod read;
pub(crate) mod routing_request;
pub(crate) mod salt_need;
pub(crate) mod sender;
pub(crate) mod shares;
pub(crate) mod spare_engines;
mod split_rules;
pub(crate) mod stored_responses;
pub(crate) mod urgency;
pub(crate) mod wanted;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cairn_facts::SaltGuard;
use cairn_index::WorkerOverlap;
use cairn_routing::PolicyConfig;
use http::{HeaderMap, Method, StatusCode, Uri, header};

use crate::access::engine_keys::EngineKeys;
use crate::access::tenants::Tenants;
use crate::api::Endpoint;
use crate::body::{EditPlan, ScannedBody, may_be_object};
use crate::config::{Config, QueueConfig, TargetsConfig, TenantConfig};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::on_demand::OnDemand;
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::pool::Pool;
use crate::fleet::routing_core::RoutingCore;
use crate::metrics::Metrics;
use crate::metrics::savings::Account;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::admit::party::Party;
use crate::pipeline::admit::reading_memory::ReadingMemory;
use crate::pipeline::admit::shares::Shares;
use crate::pipeline::choose::policies;
use crate::pipeline::prepare::gateway::Gateway;
use crate::pipeline::prepare::own_names::OwnNames;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::stored_responses::StoredResponse;
use crate::pipeline::prepare::urgency::Urgencies;
use crate::pipeline::queue::claim::class_name;
use crate::pipeline::queue::target_headers::TargetHeaders;
use crate::pipeline::track::journal::Journal;
use crate::pipeline::trials::Trials;
use crate::pipeline::trials::participant::Participant;
use crate::tokenize::pools::Tokenizers;
use crate::trial;

/// First bytes of a gzip stream (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A request without its body.
pub(crate) struct RequestHead {
    /// The arrival time.
    pub received: Instant,
    /// The endpoint; `None` if determined by the body's fields.
    pub endpoint: Option<Endpoint>,
    /// The HTTP method.
    pub method: Method,
    /// The path and query.
    pub uri: Uri,
    /// The client's headers.
    pub headers: HeaderMap,
    /// Whether the client speaks HTTP/1.0, which has no chunks.
    pub is_http10: bool,
    /// The gateway that carries the request; `None` if the router does.
    pub gateway: Option<Arc<Gateway>>,
    /// The settings for its priority class and waits, as they were at its arrival.
    pub queue: Arc<QueueConfig>,
    pub clearance: Clearance,
    /// Whether another router gets the names that Cairn doesn't know. No alias with `*` takes them then.
    pub passes_unknown_names: bool,
    /// Whose share of the router's limits the request uses. The waiting room sets it.
    pub party: Party,
}

/// Why Cairn may route a request for a pool whose keys another router checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Clearance {
    #[default]
    None,
    /// The pool needed no approval when the request arrived, so a later switch to pass-through fails no request. The number is a
    /// hash of the pool's name.
    Unneeded(u64),
    /// The other router has sent the request back.
    Looped,
    /// The caller reaches the engines through the other router, so Cairn adds the engines' key too. The number is that
    /// router's id.
    Approved(u64),
}

impl Clearance {
    pub(crate) fn unneeded_for(pool: &Pool) -> Self {
        Self::Unneeded(xxhash_rust::xxh3::xxh3_64(pool.name.as_bytes()))
    }

    /// Whether the other router has vouched for the caller. If not, Cairn checks the caller's key.
    pub(crate) fn is_of_other_router(self) -> bool {
        matches!(self, Self::Looped | Self::Approved(_))
    }
}

/// Options of `/cairn/explain`, which evaluates a request without sending anything to an engine.
#[derive(Default)]
pub(crate) struct ExplainOptions {
    /// The endpoint that the body is for; `None` to detect the endpoint from the body.
    pub endpoint: Option<Endpoint>,
    /// Evaluates this policy instead of the policy that routes the request.
    pub policy: Option<&'static str>,
    /// Whether to return the token ids.
    pub token_ids: bool,
}

/// A request with a valid body.
pub(crate) struct Received {
    pub head: RequestHead,
    pub body: ScannedBody,
    pub held: HeldBody,
}

impl Received {
    pub(crate) fn new(head: RequestHead, mut held: HeldBody) -> Result<Self, ApiError> {
        let body = scan(&head, &held.bytes)?;
        // Frees the client's bytes if the body had another encoding.
        held.bytes = body.bytes().clone();
        Ok(Self { head, body, held })
    }
}

impl From<Prepared> for Received {
    fn from(Prepared { head, body, held, .. }: Prepared) -> Self {
        Self { head, body, held }
    }
}

/// A request that is ready for the choice of an engine. The value borrows nothing, and so can wait.
pub(crate) struct Prepared {
    /// The head that the client sent.
    pub head: RequestHead,
    /// The body.
    pub body: ScannedBody,
    /// The values parsed from the head and the body.
    pub parsed: Parsed,
    /// The input for the routing core.
    pub routing: RoutingRequest,
    held: HeldBody,
}

/// The values parsed from a request's head and body.
pub(crate) struct Parsed {
    /// The endpoint, from the path or the body's fields.
    pub endpoint: Endpoint,
    /// The name of the requested model; `None` if the client named none.
    pub model: Option<String>,
    /// The name that `model` stood for when the pool was chosen, if `model` is an alias. The alias may have moved since.
    pub alias_for: Option<String>,
    /// The alias with `*` that has taken `model`. A request that passes through never has one.
    pub pattern: Option<String>,
    /// `model` in the body.
    pub model_in_body: Option<String>,
    /// `lora_path` in the body.
    pub adapter_in_body: Option<String>,
    /// The stored response that the request names.
    pub stored: Option<StoredResponse>,
    /// Whether the client requested a stream.
    pub streamed: bool,
    /// Whether the engine reuses cached blocks for the request.
    pub uses_cache: bool,
    /// Salt of the request's block keys.
    pub salt: String,
    /// The tenant that sent the request. `salt` then replaces the body's `cache_salt`, and the key in the headers isn't
    /// the engine's.
    pub tenant: Option<Arc<TenantConfig>>,
    /// `None` without tenants.
    pub own_names: Option<Box<OwnNames>>,
    /// The terms on which the request waits in the queue.
    pub claim: cairn_routing::Claim,
    /// The request's own SLOs, which override the pool's.
    pub own_targets: TargetsConfig,
    /// The body's `service_tier`, and the name of the class that it selected at the arrival.
    pub tier: Option<String>,
    pub tier_class: Option<String>,
    /// Whether the router owns the engines' priority, and the class that engines get as that.
    pub priority: Option<Option<i32>>,
    /// Counts what the cache saves; `None` if the request is only explained.
    pub account: Option<Arc<Account>>,
    /// `None` unless the request's pool has a trial.
    pub trial: Option<Participant>,
}

impl Parsed {
    /// The edits that keep the request apart from those of other tenants and other weights. `salt` is what the workers need in place
    /// of [`Self::salt`], `guard` what makes them keep it, and `response_id` the id that the router gives the stored response.
    pub(crate) fn separating_edits(
        &self,
        (salt, guard): (Option<String>, Option<&SaltGuard>),
        takes_ids: bool,
        response_id: Option<String>,
    ) -> EditPlan {
        let may_read_ids = takes_ids || self.endpoint.api().stores_responses;
        let own_names = self.own_names.as_ref();
        let mut plan = own_names.map(|names| names.edits(may_read_ids)).unwrap_or_default();
        plan.cache_salt = salt.or_else(|| self.tenant.as_ref().map(|_| self.salt.clone()));
        plan.guard = guard.map(|guard| guard.member);
        plan.extra.extend(response_id.map(|id| ("request_id", id)));
        plan
    }
}

/// The stage that prepares requests.
pub(crate) struct Preparer {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub routing: Arc<RoutingCore>,
    pub on_demand: Arc<OnDemand>,
    pub tenants: Arc<Tenants>,
    pub engine_keys: EngineKeys,
    pub target_headers: TargetHeaders,
    pub trials: Trials,
    pub tokenizers: Arc<Tokenizers>,
    pub reading_memory: ReadingMemory,
    pub shares: Arc<Shares>,
    pub urgencies: Urgencies,
    pub metrics: Metrics,
}

impl Preparer {
    /// Gives a request the SLOs of the pool, and a side if the pool has a trial. The side stays if the request is
    /// parsed again.
    pub(crate) fn join_pool(&self, parsed: &mut Parsed, pool: &str, head: &RequestHead, journal: Option<&mut Journal>) {
        if let Some(journal) = journal
            && parsed.endpoint != Endpoint::Other
        {
            journal.trial = journal.trial.take().or_else(|| {
                let lease = self.trials.running(pool, head.received)?;
                let request = trial::Request {
                    class: class_name(
                        &head.queue,
                        (&head.headers, parsed.tier_class.as_deref()),
                        parsed.tenant.as_deref(),
                        parsed.claim.class,
                    )
                    .map(str::to_owned),
                    is_streamed: parsed.streamed,
                    slos_ms: [parsed.own_targets.target_ttft_ms, parsed.own_targets.target_tpot_ms],
                    ..trial::Request::default()
                };
                Some(Participant::new(lease, head.received, request))
            });
            parsed.trial.clone_from(&journal.trial);
        }
        parsed.set_targets(self.cluster.fleet().targets_of(pool));
    }

    /// Whether the other router decides by the clients' keys. The default follows the tenants in force.
    pub(crate) fn other_router_checks_keys(&self) -> bool {
        self.tenants.access().other_router_checks_keys
    }

    /// Whether Cairn serves a pool only to callers that another router has approved.
    pub(crate) fn needs_approval(&self, pool: &Pool) -> bool {
        self.cluster.other_routers.of(Some(pool)).is_some()
            && self.other_router_checks_keys()
            && policies::is_behind_other_router(&self.config, Some(pool))
    }

    /// The other router whose approval is the only credential of a pool's clients. `None` stands for pools that don't exist yet.
    pub(crate) fn key_checker_of(&self, pool: Option<&Pool>) -> Option<&Arc<OtherRouter>> {
        let router = self.cluster.other_routers.of(pool)?;
        let decides = !self.tenants.are_required()
            && self.other_router_checks_keys()
            && policies::is_behind_other_router(&self.config, pool);
        decides.then_some(router)
    }

    /// Fails if a pool's other router hasn't approved the caller: the model has become known since the request arrived,
    /// or its alias has moved. Also fails if the caller's key is that of other engines.
    fn check_clearance(&self, head: &RequestHead, parsed: &Parsed, pool: &Pool) -> Result<(), ApiError> {
        if !head.clearance.is_of_other_router() {
            self.check_key_of_pool(&head.headers, pool)?;
        }

        let is_cleared = match head.clearance {
            Clearance::None => head.gateway.is_some(),
            Clearance::Unneeded(_) => head.clearance == Clearance::unneeded_for(pool),
            Clearance::Looped => true,
            Clearance::Approved(by) => self
                .cluster
                .other_routers
                .of(Some(pool))
                .is_some_and(|router| router.id() == by),
        };
        // A request for a stored response names no pool.
        if is_cleared || !self.needs_approval(pool) || (parsed.model.is_none() && parsed.stored.is_some()) {
            return Ok(());
        }
        let message = "this model has just become available; retry the request";
        Err(ApiError::unavailable("key_unchecked", message))
    }

    /// Prepares a request, or returns the request with the error. A request without a journal is only explained.
    pub(crate) async fn prepare(
        &self,
        request: Received,
        options: &ExplainOptions,
        mut journal: Option<&mut Journal>,
    ) -> Result<Prepared, Box<(Received, ApiError)>> {
        let is_sent = journal.is_some();
        let mut may_repeat = true;
        let read = loop {
            let fleet = self.cluster.fleet();
            let read = self
                .read(&fleet, &request.head, &request.body, options, journal.as_deref_mut())
                .await;
            // The `models` of a changed tenant may name an alias that the fleet doesn't have yet.
            let is_forbidden = read
                .as_ref()
                .is_err_and(|error| error.status == http::StatusCode::FORBIDDEN);
            if !is_forbidden || !std::mem::take(&mut may_repeat) || !Box::pin(self.cluster.has_outdated(&fleet)).await {
                break read;
            }
        };
        let cleared = read.and_then(|(parsed, routing)| {
            if is_sent {
                self.check_clearance(&request.head, &parsed, &routing.pool)?;
            }
            Ok((parsed, routing))
        });
        match cleared {
            Ok((parsed, routing)) => Ok(Prepared {
                head: request.head,
                body: request.body,
                parsed,
                routing,
                held: request.held,
            }),
            Err(error) => Err(Box::new((request, error))),
        }
    }

    /// Brings a request up to date with the current fleet, and returns that fleet.
    pub(crate) async fn refresh(&self, request: &mut Prepared, journal: &mut Journal) -> Result<Arc<Fleet>, ApiError> {
        let fleet = self.cluster.fleet();
        request.parsed.match_pattern(&fleet, &request.head);
        if let Err(error) = request.parsed.check_permission(&fleet, &request.body) {
            // An alias may have changed together with the tenant's `models`.
            let (_, now) = self.tenants.salt(&request.head.headers, None)?;
            let both = now.zip(request.parsed.tenant.as_ref());
            let (now, _) = both.filter(|(now, then)| now.name == then.name).ok_or(error)?;
            request.parsed.tenant = Some(now);
            request.parsed.check_permission(&fleet, &request.body)?;
        }
        let target = request.parsed.target(&fleet)?;
        if target.pool.name != request.routing.pool.name {
            self.check_clearance(&request.head, &request.parsed, target.pool)?;
        }
        request.parsed.resolve_alias(&fleet);
        let adapter = request.parsed.adapter(&target).unwrap_or_default();
        if adapter == request.routing.adapter && request.routing.follow(&fleet, &target) {
            request
                .parsed
                .restrict(&mut request.routing, &target, request.head.gateway.as_deref())?;
        } else {
            let options = ExplainOptions::default();
            // Boxed, so that this rare path doesn't enlarge every request's future.
            let reading = Box::pin(self.read(&fleet, &request.head, &request.body, &options, Some(journal)));
            (request.parsed, request.routing) = reading.await?;
        }
        Ok(fleet)
    }

    /// Reads a request that another router gets, for the journal; `None` if Cairn would reject the request. For a
    /// recording, also returns what each worker has cached.
    pub(crate) async fn measure(
        &self,
        fleet: &Fleet,
        head: &RequestHead,
        body: &ScannedBody,
        journal: &mut Journal,
    ) -> Option<(Parsed, RoutingRequest, Vec<WorkerOverlap>)> {
        let options = ExplainOptions::default();
        let (parsed, request) = self.read(fleet, head, body, &options, Some(journal)).await.ok()?;
        journal.prompt_tokens(request.prompt_tokens);
        let cached = journal.followed.as_ref().map(|_| request.overlap(self.cluster.view()));
        Some((parsed, request, cached.unwrap_or_default()))
    }
}

/// Validates a body. A compressed body gets an error that says so.
pub(crate) fn scan(head: &RequestHead, bytes: &Bytes) -> Result<ScannedBody, ApiError> {
    let headers = &head.headers;
    // The body may have any format, and is validated by the engine. But the router must be able to remove members of an
    // object.
    if head.endpoint == Some(Endpoint::Other) && !may_be_object(bytes) {
        return Ok(ScannedBody::opaque(bytes.clone()));
    }
    ScannedBody::new(bytes.clone()).map_err(|error| {
        let encoding = headers
            .get(header::CONTENT_ENCODING)
            .and_then(|value| value.to_str().ok());
        let encoded = encoding.is_some_and(|name| !name.trim().eq_ignore_ascii_case("identity"));
        if encoded || bytes.starts_with(&GZIP_MAGIC) {
            return ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "invalid_request_error",
                "compressed_body",
                "compressed request bodies (`content-encoding`) aren't supported; send plain JSON",
            );
        }
        error.into()
    })
}

/// Checks the name of a policy that a client or an operator sent.
pub(crate) fn policy_by_name(name: &str) -> Result<&'static str, ApiError> {
    PolicyConfig::by_name(name)
        .map(|policy| policy.name())
        .map_err(|error| ApiError::invalid("unknown_policy", error.to_string()))
}
