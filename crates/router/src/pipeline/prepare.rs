//! Prepares a request for routing: parses the body, finds the pool, tokenizes the prompts and computes the block keys.

pub(crate) mod adapters;
pub(crate) mod gateway;
mod identity;
mod prompts;
pub(crate) mod routing_request;
pub(crate) mod sender;
pub(crate) mod spare_engines;
mod split_rules;
pub(crate) mod stored_responses;
pub(crate) mod wanted;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cairn_index::{EngineType, WorkerOverlap};
use cairn_routing::PolicyConfig;
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};

use crate::access::tenants::Tenants;
use crate::body::form;
use crate::body::{Endpoint, Fields, ScannedBody, may_be_object};
use crate::config::{Config, QueueConfig, TargetsConfig, TenantConfig};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::on_demand::OnDemand;
use crate::fleet::pool::Pool;
use crate::fleet::target::Target;
use crate::metrics::savings::Account;
use crate::metrics::{Metrics, Reason};
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::choose::policies;
use crate::pipeline::prepare::gateway::Gateway;
use crate::pipeline::prepare::prompts::{Prompts, Reader};
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::split_rules::can_split;
use crate::pipeline::prepare::stored_responses::StoredResponse;
use crate::pipeline::queue::claim::{claim_of, class_name};
use crate::pipeline::queue::target_headers::TargetHeaders;
use crate::pipeline::track::journal::Journal;
use crate::pipeline::trials::Trials;
use crate::pipeline::trials::participant::Participant;
use crate::tokenize::pools::Tokenizers;
use crate::tokenize::{Degraded, too_long};
use crate::trial;

/// SageMaker's header for prefix-aware routing: an id of 1 to 64 printable ASCII characters.
static AFFINITY_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-prefix-aware-id");
const AFFINITY_BYTES_MAX: usize = 64;
/// Headers in which agents name a session.
const SESSION_HEADERS: [&str; 4] = [
    "x-session-id",
    "x-claude-code-session-id",
    "x-dynamo-session-id",
    "x-smg-routing-key",
];
/// SageMaker's header with the name of an adapter. On `/invocations`, engines use the value as the model's name.
static ADAPTER_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-adapter-identifier");
/// Selects the policy of a request, if the configuration allows that.
static POLICY_HEADER: HeaderName = HeaderName::from_static("x-cairn-policy");
/// First bytes of a gzip stream (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The model name that SGLang's clients send for the only model. SGLang accepts any name.
const ANY_MODEL: &str = "default";
/// Maximum number of characters of an unknown model's name that the error message repeats.
const MODEL_NAME_SHOWN: usize = 128;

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
    /// The gateway that carries the request; `None` if the router does.
    pub gateway: Option<Arc<Gateway>>,
    pub clearance: Clearance,
}

/// Why Cairn may route a request for a pool whose keys another router checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Clearance {
    #[default]
    None,
    /// The other router has sent the request back.
    Looped,
    /// The caller reaches the engines through the other router, so Cairn adds the engines' key too.
    Approved,
}

impl RequestHead {
    /// The settings for the request's priority class and waits.
    pub(crate) fn queue<'a>(&'a self, config: &'a Config) -> &'a QueueConfig {
        self.gateway.as_ref().map_or(&config.queue, |gateway| &gateway.queue)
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
    held: HeldBody,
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
    /// The terms on which the request waits in the queue.
    pub claim: cairn_routing::Claim,
    /// The request's own SLOs, which override the pool's.
    pub own_targets: TargetsConfig,
    /// Whether the router owns the engines' priority, and the class that engines get as that.
    pub priority: Option<Option<i32>>,
    /// Counts what the cache saves; `None` if the request is only explained.
    pub account: Option<Arc<Account>>,
    /// `None` unless the request's pool has a trial.
    pub trial: Option<Participant>,
}

/// The stage that prepares requests.
pub(crate) struct Preparer {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub on_demand: Arc<OnDemand>,
    pub tenants: Tenants,
    pub target_headers: TargetHeaders,
    pub trials: Trials,
    pub tokenizers: Arc<Tokenizers>,
    pub metrics: Metrics,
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

impl Preparer {
    /// Gives a request the SLOs of the pool, and a side if the pool has a trial. The side stays if the request is
    /// parsed again.
    pub(crate) fn join_pool(&self, parsed: &mut Parsed, pool: &str, head: &RequestHead, journal: Option<&mut Journal>) {
        if let Some(journal) = journal.filter(|_| parsed.endpoint != Endpoint::Other) {
            journal.trial = journal.trial.take().or_else(|| {
                let lease = self.trials.running(pool, head.received)?;
                let request = trial::Request {
                    class: class_name(head.queue(&self.config), &head.headers, parsed.claim.class).map(str::to_owned),
                    is_streamed: parsed.streamed,
                    slos_ms: [parsed.own_targets.target_ttft_ms, parsed.own_targets.target_tpot_ms],
                    ..trial::Request::default()
                };
                Some(Participant::new(lease, head.received, request))
            });
            parsed.trial.clone_from(&journal.trial);
        }
        parsed.set_targets(&self.config, pool);
    }

    /// Whether Cairn serves a pool only to callers that another router has approved.
    pub(crate) fn needs_approval(&self, pool: &Pool) -> bool {
        self.cluster.other_routers.of(Some(&pool.name)).is_some()
            && self.config.other_router_checks_keys()
            && policies::is_behind_other_router(&self.config, Some(pool))
    }

    /// Prepares a request, or returns the request with the error. A request without a journal is only explained.
    pub(crate) async fn prepare(
        &self,
        request: Received,
        options: &ExplainOptions,
        journal: Option<&mut Journal>,
    ) -> Result<Prepared, Box<(Received, ApiError)>> {
        let fleet = self.cluster.fleet();
        let is_unchecked =
            journal.is_some() && request.head.gateway.is_none() && request.head.clearance == Clearance::None;
        match self.read(&fleet, &request.head, &request.body, options, journal).await {
            // The model has become known since the request arrived. A request for a stored response names no pool.
            Ok((parsed, routing))
                if is_unchecked
                    && self.needs_approval(&routing.pool)
                    && (parsed.model.is_some() || parsed.stored.is_none()) =>
            {
                let error = ApiError::unavailable(
                    "key_unchecked",
                    "this model has just become available; retry the request",
                );
                Err(Box::new((request, error)))
            }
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
        let target = request.parsed.target(&fleet)?;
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

    /// Reads what doesn't depend on the fleet.
    pub(crate) fn parse<'a>(
        &self,
        head: &RequestHead,
        body: &'a ScannedBody,
    ) -> Result<(Parsed, Fields<'a>), ApiError> {
        let (endpoint, mut fields, model) = parse(head, body)?;
        let (salt, tenant) = self.tenants.salt(&head.headers, fields.cache_salt.as_deref())?;
        let queue = head.queue(&self.config);
        let sent = match queue.trust_headers {
            true => self.target_headers.read(&head.headers, head.received),
            false => TargetsConfig::default(),
        };
        let (claim, own_targets) = claim_of(
            queue,
            &head.headers,
            sent,
            tenant.as_deref(),
            fields.stream,
            body.byte_len(),
        )?;
        let parsed = Parsed {
            claim,
            own_targets,
            priority: (!queue.classes.is_empty()).then(|| queue.engine_priorities.then_some(claim.class)),
            endpoint,
            model,
            model_in_body: fields.model.take(),
            adapter_in_body: fields.adapter.take(),
            stored: stored_responses::named(endpoint, head.uri.path(), body),
            streamed: fields.stream,
            uses_cache: !fields.computes_whole_prompt,
            salt,
            tenant,
            account: None,
            trial: None,
        };
        Ok((parsed, fields))
    }

    async fn read(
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
        let target = parsed.target(fleet)?;
        let mut variants = target.variants();
        let pool = variants.next().unwrap_or(target.pool);
        self.join_pool(&mut parsed, &pool.name, head, journal.as_deref_mut());
        let selected = options.policy.or(selected_policy(&self.config, &head.headers)?);
        parsed.account = journal.as_mut().map(|journal| {
            let account = self
                .metrics
                .savings
                .account(&pool.name, parsed.tenant.as_ref().map_or("", |tenant| &tenant.name));
            let engine_type = pool.engine_types.first().map(|kind| kind.as_str());
            journal.target(parsed.model.as_deref(), &account, engine_type);
            account
        });
        let reading = Reading {
            fleet,
            target,
            body,
            parsed: &parsed,
            policy: parsed.policy(selected, head),
            token_ids: options.token_ids,
        };
        let mut request = self.read_prompts(&reading, pool, &mut fields).await?;
        if let Some(degraded) = request.degraded {
            let reason = degraded.as_str();
            self.metrics.tokenize_degraded.get_or_create(&Reason { reason }).inc();
        }
        for variant in variants {
            let (_, mut fields, _) = parse(head, body)?;
            request
                .variants
                .push(Box::pin(self.read_prompts(&reading, variant, &mut fields)).await?);
        }
        request.fingerprint = identity::fingerprint(request.root, head.uri.path(), body.bytes());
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
        if let Some(journal) = journal {
            let sender = || parsed.sender(&request.adapter, head.queue(&self.config));
            journal.prepared(&request, sender, fields.several_sequences);
        }
        parsed.restrict(&mut request, &target, head.gateway.as_deref())?;
        Ok((parsed, request))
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
        let reader = Reader {
            tokenizers: &self.tokenizers,
            metrics: &self.metrics,
            pool,
            endpoint: parsed.endpoint,
            body: reading.body,
        };
        let max = target.max_model_len();
        let is_sglang = pool.engine_types == [EngineType::Sglang];
        if let Some(ids) = fields.chat_ids.filter(|_| is_sglang) {
            (fields.chat, fields.prompt) = (None, Some(ids));
        }
        let truncates = fields.truncates || pool.truncates;
        let Prompts { tokens, text, count } = reader.tokenize(fields, max.filter(|_| !truncates), needs_text).await?;
        let is_doubtful = tokens.degraded == Some(Degraded::Doubtful);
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
        if !pool.chunk_rules.is_empty() && adapter.is_none() && !is_doubtful {
            self.cluster
                .store_check()
                .offer(&pool.name, &parsed.salt, &tokens.prompts);
        }
        let mut request = RoutingRequest::new(reading.fleet, pool, adapter.unwrap_or_default(), &parsed.salt, tokens);
        if let Some(first) = fields.computes_from {
            request.reuse_at_most(first);
        }
        if let Some(max) = max.filter(|_| truncates) {
            request.shorten_to(max.saturating_sub(1));
        }
        if let Some(key) = fields.extra_key.as_ref().filter(|key| is_sglang && !key.is_empty()) {
            request.separate_by(key);
        }
        if let Some(text) = text {
            request.text = text.into_bytes();
        }
        request.token_ids = token_ids;
        request.max_tokens = fields.max_tokens;
        request.streamed = fields.stream && (is_sglang || !fields.hides_first_token);
        request.prompts = u32::try_from(count).unwrap_or(u32::MAX).max(1);
        request.choices = fields.choices.max(1);
        request.policy = policy;
        request.is_rival = parsed.trial.as_ref().is_some_and(Participant::has_rival_policy);
        request.may_split = self.config.disaggregation && can_split(pool, parsed.endpoint, reading.body, fields, count);
        Ok(request)
    }
}

/// The inputs of a request's block keys, shared by all tokenizer variants.
#[derive(Clone, Copy)]
struct Reading<'a> {
    fleet: &'a Fleet,
    target: Target<'a>,
    body: &'a ScannedBody,
    parsed: &'a Parsed,
    policy: Option<&'static str>,
    /// Whether to keep the token ids.
    token_ids: bool,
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

/// A request's endpoint, the fields that routing needs, and the model name.
fn parse<'a>(head: &RequestHead, scanned: &'a ScannedBody) -> Result<(Endpoint, Fields<'a>, Option<String>), ApiError> {
    let members = scanned.members();
    let endpoint = match head.endpoint {
        Some(endpoint) => endpoint,
        None => Endpoint::by_members(&members).ok_or_else(|| {
            ApiError::invalid(
                "unknown_shape",
                "the body has none of `messages`, `prompt` and `input`; send one of them",
            )
        })?,
    };
    let fields = Fields::read(scanned, &members, endpoint)?;
    let adapter = head.headers.get(&ADAPTER_HEADER).filter(|_| head.endpoint.is_none());
    let model = match adapter.and_then(|name| name.to_str().ok()) {
        Some(adapter) => Some(adapter.to_string()),
        None if members.is_empty() => form::field(&head.headers, scanned.bytes(), "model"),
        None => fields.model.clone(),
    };
    Ok((endpoint, fields, model))
}

/// The pool and adapter that a request's `model` refers to.
pub(crate) fn target_of<'a>(fleet: &'a Fleet, model: Option<&str>) -> Result<Target<'a>, ApiError> {
    if fleet.is_training && fleet.pools.is_empty() {
        let error = ApiError::unavailable("no_engine", "no engine is registered; use POST /workers, or --engine");
        // Requests wait for the engines of a job that has had some.
        return Err(fleet
            .known
            .values()
            .take(1)
            .fold(error, |error, pool| error.of_pool(pool)));
    }
    let Some(name) = model else {
        return fleet.only_pool().map(Target::base).ok_or_else(|| {
            ApiError::invalid(
                "model_missing",
                "the request has no `model`; send one of the names that GET /v1/models lists",
            )
            .at("model")
        });
    };
    let only_pool = || {
        let pool = fleet
            .only_pool()
            .filter(|pool| pool.engine_types.contains(&EngineType::Sglang));
        pool.filter(|_| name == ANY_MODEL).map(Target::pool)
    };
    fleet.model(name).or_else(only_pool).ok_or_else(|| {
        if let Some(pool) = fleet.known.get(name) {
            let message = "no engine serves this model at the moment; retry the request";
            return ApiError::unavailable("no_engine", message).of_pool(pool);
        }
        if fleet.has_unknown() || fleet.pools.is_empty() {
            return ApiError::unavailable(
                "starting",
                "the router doesn't know yet which models the engines serve; retry the request",
            );
        }
        let shown: String = name
            .chars()
            .filter(|c| !c.is_control())
            .take(MODEL_NAME_SHOWN)
            .collect();
        let names = match fleet.names().len() {
            1 => "the one name".to_string(),
            n => format!("one of the {n} names"),
        };
        ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "model_not_found",
            format!("no engine serves the model `{shown}`; send {names} that GET /v1/models lists"),
        )
        .at("model")
    })
}

/// The policy in the request's header, if the configuration allows that header.
fn selected_policy(config: &Config, headers: &HeaderMap) -> Result<Option<&'static str>, ApiError> {
    let Some(value) = headers.get(&POLICY_HEADER).filter(|_| config.allow_policy_header) else {
        return Ok(None);
    };
    policy_by_name(value.to_str().unwrap_or_default()).map(Some)
}

/// Checks the name of a policy that a client or an operator sent.
pub(crate) fn policy_by_name(name: &str) -> Result<&'static str, ApiError> {
    PolicyConfig::by_name(name)
        .map(|policy| policy.name())
        .map_err(|error| ApiError::invalid("unknown_policy", error.to_string()))
}

/// The session id in the configured header, or in a well-known session header.
fn session<'h>(config: &Config, headers: &'h HeaderMap) -> Option<&'h [u8]> {
    let names = std::iter::once(config.session_header.as_str()).chain(SESSION_HEADERS);
    let mut values = names.filter_map(|name| Some(headers.get(name)?.as_bytes()));
    values.find(|value| !value.is_empty())
}

fn affinity(headers: &HeaderMap, fields: &Fields<'_>) -> Result<Vec<u8>, ApiError> {
    if let Some(value) = headers.get(&AFFINITY_HEADER) {
        let bytes = value.as_bytes();
        if bytes.is_empty() || bytes.len() > AFFINITY_BYTES_MAX || !bytes.iter().all(|b| (0x20..0x7f).contains(b)) {
            return Err(ApiError::invalid(
                "invalid_affinity",
                "X-Amzn-SageMaker-Prefix-Aware-Id must be 1 to 64 printable ASCII characters",
            ));
        }
        return Ok(bytes.to_vec());
    }
    Ok(fields.prompt_cache_key.clone().unwrap_or_default().into_bytes())
}
