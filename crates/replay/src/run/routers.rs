//! The simulated routers, which run the routing code of live routers on a shared cache view.

mod scaling;

use std::collections::BTreeMap;

use cairn_blocks::BlockKey;
use cairn_index::{Role, WorkerId};
use cairn_routing::{
    Admission, Attempts, Choice, Claim, Counters, Ending, Examination, Liveness, LoadReport, Observed, Plan,
    PolicyConfig, PolicyError, QueueId, QueueLimits, Reason, RequestFacts, Retry, RetryBudget, Reuse, RouterFrame,
    RouterName, Routing, RoutingConfig, Targets, Ticket, Waiting, WorkerFacts,
};

use super::cache_view::CacheView;
use super::shared_store::StoreChange;
use crate::options::{Model, Options, SplitRule};
use crate::trace::Trace;
use cairn_fleet::engine_model::hash::LookupMap;
use cairn_fleet::engine_model::{self, CacheEvent, CachedTokens, EngineHash, Gauges, Medium, Micros, ModelConfig};

const POOL: &str = "replay";
/// Bytes of text per token; about right for English with a large vocabulary.
const BYTES_PER_TOKEN: u32 = 4;
/// Expected output tokens of a request without a limit, as in live routers.
const EXPECTED_OUTPUT: u32 = 256;
/// Longest wait in the queue of a request that isn't streamed: the default `max_silent_wait_ms` of live routers.
const SILENT_WAIT_MAX: Micros = Micros(45_000_000);

/// What happens with a request now.
pub(super) enum Routed {
    Goes(Decision),
    Waits,
    Refused,
}

/// A routing decision.
pub(super) struct Decision {
    /// Engine that computes the prompt.
    pub(super) engine: usize,
    /// Engine that generates the output, if it is another one.
    pub(super) decode: Option<usize>,
    pub(super) fetch: FetchSources,
    /// The id and the engine of a copy with one output token, if the request stays on a draining engine.
    pub(super) copy: Option<(usize, usize)>,
}

/// Sources that blocks can be fetched from.
#[derive(Clone, Copy, Default)]
pub(super) struct FetchSources {
    /// Another engine, and the number of leading tokens that it has.
    pub(super) peer: Option<(usize, u32)>,
    /// Number of leading tokens in the shared store; 0 for none.
    pub(super) shared: u32,
}

/// The routers and their cache view.
pub(super) struct Routers {
    routers: Vec<Routing>,
    budgets: Vec<RetryBudget>,
    /// The attempts of requests that failed at an engine.
    attempts: LookupMap<u64, Attempts>,
    /// The requests in the routers' queues.
    waiting: BTreeMap<(usize, QueueId), usize>,
    /// The router that has last taken one out.
    last_dispatched: usize,
    claim: Claim,
    view: CacheView,
    tickets: LookupMap<u64, (usize, Ticket)>,
    reuse: Vec<(WorkerId, Reuse)>,
    keys: Vec<BlockKey>,
    prefix: Vec<u8>,
    /// Number of leading prompt bytes that the policy reads.
    prefix_bytes: usize,
    /// Whether requests carry their session's name.
    sessions: bool,
    peer_fetch: bool,
    /// Number of engines that share a host-memory tier.
    engines_per_host: usize,
    /// Decode engines, if there are also prefill engines.
    decode_workers: Vec<WorkerId>,
    split: SplitRule,
    slots_known: bool,
    has_tier: bool,
    /// Whether a request has had its first token or ended since the last look at the queues.
    has_news: bool,
    streamed: bool,
    /// Tokens per engine block.
    block: u32,
    pub(super) predicted: u64,
    pub(super) reasons: BTreeMap<&'static str, u64>,
}

fn time(at: Micros) -> cairn_routing::Micros {
    cairn_routing::Micros(at.0)
}

fn worker(engine: usize) -> WorkerId {
    WorkerId(engine as u32)
}

impl Routers {
    pub(super) fn new(options: &Options, policy: &PolicyConfig, seed: u64) -> Result<Self, PolicyError> {
        let routers = (0..options.routers).map(|number| {
            let mut routing = Routing::new(RoutingConfig {
                router: RouterName(format!("router-{number}")),
                boot: 1,
                seed: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(number),
                identity_seed: seed,
            })?;
            routing.set_pool_policy(POOL, Some(policy.clone()))?;
            routing.set_queue(options.queue.then(|| QueueLimits {
                targets: Targets {
                    first_token: options.target.map(time),
                    output_token: options.target_tpot.map(time),
                    share: options.target_share,
                },
                ..QueueLimits::default()
            }));
            Ok(routing)
        });
        let mut view = CacheView::new();
        if options.shared_tokens > 0 {
            view.add_shared();
        }
        Ok(Self {
            routers: routers.collect::<Result<_, PolicyError>>()?,
            budgets: vec![RetryBudget::default(); options.routers as usize],
            attempts: LookupMap::default(),
            waiting: BTreeMap::new(),
            last_dispatched: 0,
            claim: Claim {
                target: options.target.map(time),
                token_target: options.target_tpot.map(time),
                deadline: options.deadline.map(time),
                max_wait: if options.streamed {
                    Claim::default().max_wait
                } else {
                    time(SILENT_WAIT_MAX)
                },
                ..Claim::default()
            },
            view,
            tickets: LookupMap::default(),
            reuse: Vec::new(),
            keys: Vec::new(),
            prefix: Vec::new(),
            prefix_bytes: policy.text_bytes() as usize,
            sessions: options.session_ids || matches!(policy, PolicyConfig::Session(_)),
            peer_fetch: options.peer_fetch,
            engines_per_host: options.engines_per_host as usize,
            decode_workers: Vec::new(),
            split: options.split,
            // The reference model runs one request at a time. Routers don't know that limit.
            slots_known: options.slots_known && options.model != Model::Reference,
            has_news: false,
            has_tier: options.cpu_tokens > 0 || options.shared_tokens > 0,
            streamed: options.streamed,
            block: options.block_size,
            predicted: 0,
            reasons: BTreeMap::new(),
        })
    }

    /// Adds an engine to every router.
    pub(super) fn add_worker(&mut self, now: Micros, engine: usize, config: &ModelConfig, role: Role) {
        self.view.add_engine(engine);
        let mut facts = WorkerFacts::new(worker(engine), POOL);
        facts.role = role;
        facts.max_num_seqs = if self.slots_known { config.max_num_seqs } else { 0 };
        facts.capacity_tokens = u64::from(config.gpu_blocks - 1) * u64::from(config.block_size);
        facts.has_tier = self.has_tier;
        facts.max_model_len = 0;
        if role == Role::Decode {
            self.decode_workers.push(facts.worker);
        }
        for router in &mut self.routers {
            router.set_worker(time(now), facts.clone());
        }
    }

    /// Drains an engine: it gets no further requests.
    pub(super) fn drain(&mut self, engine: usize) {
        for router in &mut self.routers {
            router.update_worker(worker(engine), |facts| facts.draining = true);
        }
    }

    /// Sets the result of the routers' health checks of an engine.
    pub(super) fn set_healthy(&mut self, engine: usize, healthy: bool) {
        for router in &mut self.routers {
            router.update_worker(worker(engine), |facts| facts.healthy = healthy);
        }
    }

    /// Removes everything known about an engine's cache, after a restart.
    pub(super) fn clear_cache(&mut self, engine: usize) {
        self.view.clear(engine);
        for router in &mut self.routers {
            router.forget_cache(worker(engine));
        }
    }

    /// Applies an engine's events to the view.
    pub(super) fn apply_events(&mut self, engine: usize, events: &[CacheEvent]) {
        if self.view.apply_events(engine, events) {
            for router in &mut self.routers {
                router.forget_cache(worker(engine));
            }
        }
    }

    /// Applies changes of the shared store to the view.
    pub(super) fn apply_shared(&mut self, changes: &[StoreChange]) {
        self.view.apply_shared(changes);
    }

    /// Applies changes of the tier that the engines of a host share.
    pub(super) fn apply_host_tier(&mut self, host: usize, changes: &[StoreChange]) {
        self.view.apply_host_tier(host * self.engines_per_host, changes);
    }

    /// Reports an engine's load to every router.
    pub(super) fn report_load(&mut self, now: Micros, engine: usize, gauges: Gauges, counted: engine_model::Counters) {
        let report = LoadReport {
            running: gauges.running as u32,
            waiting: (gauges.waiting + gauges.loading) as u32,
            kv_usage: gauges.kv_usage as f32,
            age: cairn_routing::Micros(0),
            generated_tokens: Some(counted.generation_tokens),
        };
        for router in &mut self.routers {
            router.on_load_report(time(now), worker(engine), &report);
            let counters = Counters {
                tokens: counted.prompt_tokens + counted.generation_tokens,
                kv_usage: report.kv_usage,
            };
            router.on_counters(time(now), worker(engine), counters, report.age);
        }
    }

    /// Sends each router's reservations to all others.
    pub(super) fn exchange_reservations(&mut self, now: Micros) {
        let frames: Vec<RouterFrame> = self.routers.iter_mut().map(|router| router.frame(time(now))).collect();
        for (at, router) in self.routers.iter_mut().enumerate() {
            for (from, frame) in frames.iter().enumerate() {
                if from != at {
                    router.on_router_frame(time(now), frame);
                }
            }
        }
    }

    /// Records that a client sends a request.
    pub(super) fn arrived(&mut self, now: Micros, index: usize) {
        self.attempts.remove(&(index as u64));
        self.budgets[index % self.routers.len()].on_request(time(now));
    }

    /// Whether requests wait in a queue.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a worker may have got room since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Takes the waiting request that has its turn, with its place.
    pub(super) fn next_waiting(&mut self, now: Micros) -> Option<(usize, Waiting)> {
        // Real routers look at the same time, so none may always be the first.
        let count = self.routers.len();
        let mut in_turn = (1..=count).map(|step| (self.last_dispatched + step) % count);
        let (at, next) = in_turn.find_map(|at| Some((at, self.routers[at].next_waiting(time(now))?)))?;
        self.last_dispatched = at;
        Some((self.waiting.remove(&(at, next.id))?, next))
    }

    /// Chooses a worker for a request and reserves it, or lets the request wait. `place` is its place in the queue.
    pub(super) fn decide(
        &mut self,
        now: Micros,
        index: usize,
        trace: &Trace,
        path: &[u32],
        hashes: &[EngineHash],
        place: Option<Waiting>,
    ) -> Routed {
        let row = &trace.rows[index];
        let block = self.block;
        self.keys.clear();
        self.keys.extend(hashes.iter().map(|hash| BlockKey(hash.0)));
        self.write_prefix(trace, index, path);
        let sources = self.collect_reuse(row.input, block);
        let session = if self.sessions { trace.session(row) } else { "" };
        let mut facts = RequestFacts {
            pool: POOL,
            prompt_tokens: row.input,
            block_tokens: block,
            keys: &self.keys,
            affinity: session.as_bytes(),
            prefix: &self.prefix,
            expected_output: EXPECTED_OUTPUT,
            streamed: self.streamed,
            excluded: self.attempts.get(&(index as u64)).map_or(&[], |made| &made.excluded),
            may_split: !self.decode_workers.is_empty() && self.split == SplitRule::Auto,
            ..RequestFacts::default()
        };
        let at = index % self.routers.len();
        let router = &mut self.routers[at];
        let at_once = Claim {
            is_retry: true,
            ..self.claim
        };
        let admission = match place {
            Some(waiting) => router.examine(time(now), &waiting, &facts, &self.reuse),
            None if facts.excluded.is_empty() => router.offer(time(now), &facts, &self.reuse, self.claim),
            None => router.offer(time(now), &facts, &self.reuse, at_once),
        };
        let mut choice = match admission {
            Admission::Send(choice) => choice,
            Admission::Refuse(_) => return Routed::Refused,
            Admission::Wait(id, _) => {
                self.waiting.insert((at, id), index);
                return Routed::Waits;
            }
        };
        if matches!(self.split, SplitRule::Above(limit) if choice.terms.new_tokens > limit) {
            facts.may_split = true;
            let serve_whole = |router: &mut Routing, whole| {
                for worker in &self.decode_workers {
                    router.update_worker(*worker, |facts| facts.decode_serves_whole = whole);
                }
            };
            serve_whole(router, false);
            if let Admission::Send(split) = router.offer(time(now), &facts, &self.reuse, at_once) {
                choice = split;
            }
            serve_whole(router, true);
        }
        let Some(ticket) = router.reserve(time(now), &choice, &facts) else {
            return Routed::Refused;
        };
        let copy_id = trace.rows.len() + index;
        let mut copy = None;
        if !self.tickets.contains_key(&(copy_id as u64))
            && let Some(ticket) = router.reserve_copy(time(now), &choice, &facts, &self.reuse)
        {
            let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = ticket.plan();
            copy = Some((copy_id, worker.0 as usize));
            self.tickets.insert(copy_id as u64, (at, ticket));
        }
        let engine = choice.prefill_worker().0 as usize;
        let decode = match choice.plan {
            Plan::Whole { .. } => None,
            Plan::Split { decode, .. } => Some(decode.0 as usize),
        };
        let fetch = fetch_of(&choice, &sources, engine);
        self.predicted += u64::from(if fetch.peer.is_some() || fetch.shared > 0 {
            choice.predicted.tokens()
        } else {
            choice.predicted.gpu + choice.predicted.cpu
        });
        *self.reasons.entry(choice.reason.as_str()).or_default() += 1;
        self.tickets.insert(index as u64, (at, ticket));
        Routed::Goes(Decision {
            engine,
            decode,
            fetch,
            copy,
        })
    }

    /// Number of requests that weren't sent to their preferred worker because of its load.
    pub(super) fn overflow(&self) -> u64 {
        self.reasons.get(Reason::Overflow.as_str()).copied().unwrap_or(0)
    }

    /// Computes what each engine could reuse. Returns the engine with the longest cached prefix, and the prefix in the
    /// shared store.
    fn collect_reuse(&mut self, prompt: u32, size: u32) -> FetchSources {
        self.view.match_prefix(&self.keys);
        let most = (prompt - 1) / size * size;
        let shared = (self.view.shared_depth() * size).min(most);
        self.reuse.clear();
        let mut best: Option<(usize, u32)> = None;
        for engine in 0..self.view.engines() {
            let gpu = (self.view.depth(engine, Medium::Gpu) * size).min(most);
            let tier = engine - engine % self.engines_per_host;
            let cpu = (self.view.depth(tier, Medium::Cpu) * size)
                .min(most)
                .saturating_sub(gpu);
            if gpu > best.map_or(0, |(_, tokens)| tokens) {
                best = Some((engine, gpu));
            }
            let reuse = Reuse {
                gpu,
                cpu,
                ..Reuse::default()
            };
            self.reuse.push((worker(engine), reuse));
        }
        let peer = best.filter(|_| self.peer_fetch);
        let longest = peer.map_or(0, |(_, tokens)| tokens);
        for (_, reuse) in &mut self.reuse {
            reuse.peer = longest.saturating_sub(reuse.gpu + reuse.cpu);
            reuse.shared = shared.saturating_sub(reuse.gpu + reuse.cpu + reuse.peer);
        }
        FetchSources { peer, shared }
    }

    /// Writes text that stands for the start of the prompt, as long as the policy reads. Equal blocks give equal text.
    fn write_prefix(&mut self, trace: &Trace, index: usize, path: &[u32]) {
        self.prefix.clear();
        let row = &trace.rows[index];
        let length = self.prefix_bytes.min((row.input * BYTES_PER_TOKEN) as usize);
        let step = (trace.block * BYTES_PER_TOKEN) as usize;
        let own = u64::MAX - index as u64;
        let mut blocks = path.iter().map(|number| u64::from(*number));
        while self.prefix.len() < length {
            let name = blocks.next().unwrap_or(own).to_le_bytes();
            let end = (self.prefix.len() + step).min(length);
            self.prefix.extend(name.iter().cycle().take(end - self.prefix.len()));
        }
    }

    /// Records that the prefill engine has finished.
    pub(super) fn prefill_done(&mut self, now: Micros, index: usize) {
        if let Some((router, ticket)) = self.tickets.get_mut(&(index as u64)) {
            self.has_news = true;
            self.routers[*router].prefill_done(time(now), ticket);
        }
    }

    /// Records the first token of a request, if its router can see it.
    pub(super) fn first_token(&mut self, now: Micros, index: usize) {
        if self.streamed
            && let Some((router, ticket)) = self.tickets.get_mut(&(index as u64))
        {
            self.has_news = true;
            self.routers[*router].first_token(time(now), ticket);
        }
    }

    /// Records how many tokens a stream has had.
    pub(super) fn on_events(&mut self, now: Micros, id: u64, tokens: u32) {
        if let Some((router, ticket)) = self.tickets.get(&id) {
            self.routers[*router].on_events(time(now), ticket, tokens);
        }
    }

    /// Records the end of a request.
    pub(super) fn finish(&mut self, now: Micros, index: usize, cached: CachedTokens, output: u32) {
        // A response of one token has no earlier output.
        self.first_token(now, index);
        let Some((router, mut ticket)) = self.tickets.remove(&(index as u64)) else {
            return;
        };
        let router = &mut self.routers[router];
        ticket.set_output(output);
        ticket.set_events(if self.streamed { output } else { 0 });
        self.has_news = true;
        let ending = Ending::Done {
            cached_tokens: Some(cached.total()),
        };
        router.finish(time(now), ticket, ending, None);
    }

    /// Records that a request failed at an engine. Returns whether the router retries it.
    pub(super) fn failed(&mut self, now: Micros, index: usize, engine: usize, observed: Observed) -> bool {
        let Some((at, ticket)) = self.tickets.remove(&(index as u64)) else {
            return false;
        };
        let (now, router) = (time(now), &mut self.routers[at]);
        let ending = observed.ending().unwrap_or(Ending::Cancelled);
        router.finish(now, ticket, ending, Some(worker(engine)));
        // An engine that rejects a request or restarts is alive. It rejects a test as it has the request.
        for (worker, examination) in router.examinations(now) {
            match (examination, observed.status) {
                (Examination::Check, _) => router.on_checked(now, worker, Liveness::Alive),
                (Examination::Test, Some(_)) => router.on_tested(now, worker, ending),
                (Examination::Test, None) => router.on_tested(now, worker, Ending::Cancelled),
            }
        }
        let attempts = self.attempts.entry(index as u64).or_default();
        attempts.excluded.push(worker(engine));
        let facts = RequestFacts {
            pool: POOL,
            excluded: &attempts.excluded.clone(),
            may_split: true,
            ..RequestFacts::default()
        };
        let retry = |failure| router.retry(now, &facts, (worker(engine), failure), attempts, &mut self.budgets[at]);
        ending.failure().map(retry).is_some_and(Retry::is_granted)
    }
}

/// Returns the sources that a choice fetches from.
fn fetch_of(choice: &Choice, sources: &FetchSources, engine: usize) -> FetchSources {
    if choice.terms.fetch_us == 0 {
        return FetchSources::default();
    }
    let peer = sources.peer.filter(|(peer, _)| *peer != engine);
    FetchSources {
        peer: peer.filter(|_| choice.predicted.peer > 0),
        shared: if choice.predicted.shared > 0 { sources.shared } else { 0 },
    }
}
