//! Reads the state of the index, of routers, agents and engines, all at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::http::Method;
use anyhow::Context;
use bytes::Bytes;
use cairn_agent::inspection::{EngineClient, Events, InspectError, Inspection, Tasks};
use cairn_agent::{EngineConfig, EngineHttpError, UnsafeClients, read_unsafe_clients};
use cairn_cli::RandomPrompts;
use cairn_cli::http::{base_url, without_path};
use cairn_cli::progress::Progress;
use cairn_proto::v1::admin_client::AdminClient;
use cairn_proto::v1::{Member, MembersRequest, PoolSummary, StatusReply, StatusRequest, WorkerStatus};
use cairn_router::pages::status::Status;
use futures::StreamExt;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::DoctorArgs;
use super::certificates::Certificate;
use super::clocks::Clock;
use super::probe::{self, Probe};
use super::targets::{RoleFile, Target, stores, targets};
use super::tokens::{self, Samples};
use super::views;
use crate::inspect::IndexAccess;
use crate::inspect::access::{DEFAULT_ROUTER, Routers, Server};

/// Longest time for one engine, without the probe.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);
/// Engines that are read at the same time. With this number, a fleet of 1,000 engines that don't respond takes 40 s.
const ENGINES_AT_ONCE: usize = 200;
/// Longest wait for the clock of an index node, or for the certificate of a server.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A replay of lost events normally takes less than this.
const REPLAY_TIME: Duration = Duration::from_secs(2);

/// A router, an agent or a tier.
pub struct Service<S = Value> {
    /// Base URL.
    pub url: String,
    /// The service's status page.
    pub status: S,
}

/// A router with its status.
pub type Router = Service<Status>;

/// An engine that was read.
pub struct Engine {
    /// URL under which the index knows the engine.
    pub name: String,
    /// Settings with which the engine was read.
    pub config: EngineConfig,
    /// Pool that the engine serves.
    pub pool: String,
    /// The settings that the engine reports.
    pub inspection: Inspection,
    /// Whether the engine serves embeddings, scores or classes. Routers choose among such engines by load, so caches,
    /// events and tokenizers don't matter.
    pub is_pooling: bool,
    /// The engine's token ids for sample prompts.
    pub tokens: Samples,
    /// Results of the probe by data-parallel rank, if requested.
    pub probes: BTreeMap<u32, Probe>,
}

impl Engine {
    /// Whether routers match token ids against the engine's blocks.
    pub fn is_routed_by_blocks(&self) -> bool {
        self.inspection.advice().is_some() && !self.is_pooling
    }
}

/// A part of the fleet that wasn't checked.
pub struct Skipped {
    pub places: Vec<String>,
    pub reason: String,
    /// How to check the part.
    pub remedy: String,
    /// Whether the result is incomplete without the part.
    pub was_expected: bool,
}

/// The state of everything that can be reached.
#[derive(Default)]
pub struct Fleet {
    /// Whether the fleet is a training job, which has no index, no KV events and no prompts of text.
    pub is_training: bool,
    pub index: Option<StatusReply>,
    pub routers: Vec<Router>,
    /// URLs of the routers whose view is no state of this index.
    pub diverged: Vec<String>,
    pub agents: Vec<Service>,
    pub tiers: Vec<Service>,
    pub engines: Vec<Engine>,
    /// Unresponsive engines that the user named or that have no live worker in the index, each with the error.
    pub dead: Vec<(String, String)>,
    /// The unsafe clients of the tiers that this host can read, by URL.
    pub unsafe_clients: Vec<(String, UnsafeClients)>,
    pub clocks: Vec<Clock>,
    /// The certificates of index nodes, routers and agents.
    pub certificates: Vec<Certificate>,
    pub skipped: Vec<Skipped>,
}

impl Fleet {
    /// Reads everything. Only an invalid argument is an error; what doesn't respond is in [`Fleet::skipped`].
    pub async fn read(args: &DoctorArgs) -> anyhow::Result<Self> {
        let mut fleet = Self::default();
        let file = RoleFile::read(args)?;
        let is_agents_view = args.index.access.has_only_agent_token()?;
        let mut router_urls = args.index.access.routers(&args.router)?;
        router_urls.retain(|_| !is_agents_view || !args.router.is_empty());
        for url in &args.engine {
            base_url("--engine", url)?;
        }
        for url in &args.store {
            let is_valid = (url.starts_with("redis://") || url.starts_with("rediss://")) && !url.contains('@');
            anyhow::ensure!(
                is_valid,
                "--store must be redis://HOST:PORT; for a tier with a password, use --config with its agent's configuration"
            );
        }
        if let Some(file) = &args.engine_api_key_file {
            std::fs::File::open(file)
                .with_context(|| format!("--engine-api-key-file: cannot read {}", file.display()))?;
        }
        let index_and_routers = async {
            let index = read_index(&args.index).await;
            let source = index.as_ref().ok().map(|status| (&args.index, status));
            let found = Routers::discover(&args.index.access, router_urls.clone(), source).await;
            let routers = read_services::<Status>(args, Server::Router, found.urls()).await;
            (index, found, routers)
        };
        let ((index, found, mut routers), agents, tiers) = tokio::join!(
            index_and_routers,
            read_services(args, Server::Agent, metrics_urls(args.agent.iter().chain(&file.agent))),
            read_services(args, Server::Agent, metrics_urls(args.tier.iter()))
        );
        let services = agents.iter().chain(&tiers).map(|(url, _)| url);
        let services = routers.iter().map(|(url, _)| url).chain(services);
        // A router's certificate may be valid only for the name of a load balancer.
        let services = services.chain(&router_urls).map(String::as_str);
        let members = index.as_ref().map_or(&[][..], |index| &index.members);
        fleet.certificates = read_certificates(&args.index, members, services).await;
        fleet.is_training = index.is_err()
            && routers.iter().any(|(_, read)| {
                read.as_ref()
                    .is_ok_and(|(status, _)| status.training && status.view.applied_index == 0)
            });
        match index {
            Ok(index) => {
                fleet
                    .clocks
                    .extend(read_index_clocks(&args.index, &index.members).await);
                fleet.index = Some(index);
            }
            Err(_) if fleet.is_training => {}
            Err(_) if is_agents_view => fleet.skip(
                "index and routers",
                "an agent's token can't read them",
                "check them with the operators' token",
                false,
            ),
            Err(error) => fleet.skip(
                "the index",
                &error.to_string(),
                "name an index node with --index HOST:PORT",
                true,
            ),
        }
        // There needn't be a router at the default address.
        let is_expected = |url: &str| url != DEFAULT_ROUTER || !args.router.is_empty();
        if routers.iter().any(|(_, read)| read.is_ok()) {
            routers.retain(|(url, read)| read.is_ok() || is_expected(url));
        }
        for router in &found.missing {
            // The index has the router's findings, and the router may have just stopped.
            let remedy = "run `cairn doctor` where it reaches this router, or name the router with --router URL";
            fleet.skip(router.place(), &router.cause, remedy, false);
        }
        for doubt in &found.doubts {
            fleet.skip("other routers", doubt, "name each one with --router URL", false);
        }
        fleet.routers = fleet.keep(routers, "name another one with --router URL", is_expected);
        fleet.agents = fleet.keep(agents, "name another one with --agent HOST:PORT", |_| true);
        fleet.tiers = fleet.keep(tiers, "name its metrics port with --tier HOST:PORT", |_| true);
        fleet.compare_views(&args.index).await;
        fleet.read_engines(args, &file).await;
        fleet.read_stores(args, &file).await;
        Ok(fleet)
    }

    /// Number of index nodes.
    pub fn members(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.members.len())
    }

    /// All workers that the index knows.
    pub fn workers(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.index.iter().flat_map(|index| &index.workers)
    }

    /// Whether all ranks of an engine drain. An operator may then have stopped the engine.
    pub fn is_drained(&self, engine: &str) -> bool {
        let mut ranks = self.workers().filter(|worker| worker.engine_url == engine).peekable();
        ranks.peek().is_some() && ranks.all(|worker| worker.draining)
    }

    /// The summary of an engine's pool; `None` without a running router.
    pub fn pool_of(&self, engine: &str) -> Option<&PoolSummary> {
        let worker = self.workers().find(|worker| worker.engine_url == engine)?;
        self.index
            .as_ref()?
            .pools
            .iter()
            .find(|summary| summary.pool == worker.pool)
    }

    /// The state of a worker's events, as seen by the agent.
    pub fn source(&self, engine: &str, rank: u32) -> Option<&Value> {
        let name = format!("{engine}#{rank}");
        self.agents.iter().find_map(|agent| agent.status["sources"].get(&name))
    }

    /// The services that were read. The others are skipped.
    fn keep<S>(
        &mut self,
        read: Vec<(String, Read<S>)>,
        remedy: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> Vec<Service<S>> {
        let mut services = Vec::new();
        for (url, read) in read {
            match read {
                Ok((status, clock)) => {
                    self.clocks.extend(clock);
                    services.push(Service { url, status });
                }
                Err(error) => self.skip(&url, &error.to_string(), remedy, is_expected(&url)),
            }
        }
        services
    }

    fn skip(&mut self, place: &str, reason: &str, remedy: &str, was_expected: bool) {
        let same = |skipped: &&mut Skipped| skipped.reason == reason && skipped.remedy == remedy;
        match self.skipped.iter_mut().find(same) {
            Some(skipped) => skipped.places.push(place.to_owned()),
            None => self.skipped.push(Skipped {
                places: vec![place.to_owned()],
                reason: reason.to_owned(),
                remedy: remedy.to_owned(),
                was_expected,
            }),
        }
    }

    async fn compare_views(&mut self, access: &IndexAccess) {
        let Some(index) = &self.index else { return };
        let routers = self.routers.iter();
        let compared =
            routers.map(|router| async move { (router.url.clone(), views::differs(access, index, router).await) });
        for (url, differs) in join_all(compared).await {
            match differs {
                Ok(differs) => self.diverged.extend(differs.then_some(url)),
                Err(error) => {
                    let reason = format!("its view wasn't compared with the index: {error}");
                    self.skip(&url, &reason, "run `cairn doctor` again", true);
                }
            }
        }
    }

    async fn read_engines(&mut self, args: &DoctorArgs, file: &RoleFile) {
        let mut known: Vec<String> = self.workers().map(|worker| worker.engine_url.clone()).collect();
        known.dedup();
        let targets = targets(args, file, &self.agents, known);
        let seed = args.probe.then(RandomPrompts::seed);
        let progress = Progress::new("reading engines", targets.len() as u64);
        let (progress, fleet) = (&progress, &*self);
        let mut reads = futures::stream::iter(targets)
            .map(|target| async move {
                let read = read_engine(&target, fleet.pool_of(&target.name), seed).await;
                progress.add(1);
                (target, read)
            })
            .buffer_unordered(ENGINES_AT_ONCE);
        let mut found = Vec::new();
        while let Some((target, read)) = reads.next().await {
            found.push((target, read));
        }
        drop(reads);
        found.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        for (target, read) in found {
            match read {
                Ok((mut engine, clock)) => {
                    let pool = self.workers().find(|worker| worker.engine_url == engine.name);
                    if let Some(worker) = pool {
                        engine.pool.clone_from(&worker.pool);
                    }
                    self.clocks.extend(clock);
                    self.engines.push(engine);
                }
                Err(error) => self.not_read(&target, &error),
            }
        }
    }

    async fn read_stores(&mut self, args: &DoctorArgs, file: &RoleFile) {
        let known = self.index.as_ref().map_or(&[][..], |index| &index.stores);
        let reads = futures::stream::iter(stores(args, file, &self.agents, known))
            .map(|store| async move { (read_unsafe_clients(&store).await, store.url) });
        for (read, url) in reads.buffered(ENGINES_AT_ONCE).collect::<Vec<_>>().await {
            match read {
                Ok(clients) => self.unsafe_clients.extend(clients.map(|clients| (url, clients))),
                Err(error) => {
                    // Without the leading address, equal errors of many stores are one entry.
                    let cause = error.split_once(": ").map_or(&*error, |(_, cause)| cause);
                    let reason = format!("this host can't read the store's clients ({cause})");
                    let remedy =
                        "name its agent with --agent HOST:PORT, or the agent's configuration with --config FILE";
                    self.skip(&url, &reason, remedy, args.store.contains(&url));
                }
            }
        }
    }

    /// Decides whether an engine that can't be read is dead, or only out of reach of this host.
    fn not_read(&mut self, target: &Target, error: &Unread) {
        let is_live = self
            .workers()
            .any(|worker| worker.engine_url == target.name && worker.lease_live && worker.reason != "unreachable");
        match error {
            Unread::Key => {
                let reason = "it requires an API key, or another one";
                self.skip(&target.name, reason, "use --engine-api-key-file FILE", true);
            }
            Unread::Other(_) if self.is_drained(&target.name) => {
                let remedy = "nothing if you have stopped it; else start it before you end the drain";
                self.skip(&target.name, "it is drained, and doesn't respond", remedy, false);
            }
            Unread::Other(_) if is_live => {
                let remedy = "its agent reaches it: run `cairn doctor --config FILE` on its host, with the agent's configuration";
                self.skip(&target.name, "this host can't read its settings", remedy, true);
            }
            Unread::Other(error) => self.dead.push((target.name.clone(), error.clone())),
        }
    }
}

/// Why an engine wasn't read.
enum Unread {
    /// The engine rejects the API key.
    Key,
    Other(String),
}

impl From<InspectError> for Unread {
    fn from(error: InspectError) -> Self {
        let text = error.to_string();
        match error {
            InspectError::Http(EngineHttpError::Status { status, .. }) if status == 401 => Self::Key,
            // Discovery wraps the error of the request.
            _ if text.contains("HTTP 401") => Self::Key,
            _ => Self::Other(text),
        }
    }
}

/// Whether an engine serves a pooling model, by its API, else by its pool's requests, else by an encoder's lack of a cache.
fn is_pooling(inspection: &Inspection, pool: Option<&PoolSummary>) -> bool {
    let lacks_cache = inspection.prefix_caching == Some(false)
        && !inspection.events.values().any(|events| matches!(events, Events::At(_)));
    match (inspection.tasks, pool) {
        (Tasks::Pooling, _) => true,
        (_, Some(pool)) if pool.has_generated || pool.has_pooled => !pool.has_generated,
        (Tasks::Both, _) => lacks_cache,
        (Tasks::Generation, _) => false,
    }
}

/// Reads an engine. With a `seed`, also sends a probe.
async fn read_engine(
    target: &Target,
    pool: Option<&PoolSummary>,
    seed: Option<u64>,
) -> Result<(Engine, Option<Clock>), Unread> {
    let client = EngineClient::new(&target.config)?;
    let reading = async {
        let inspection = client.inspect().await?;
        let clock = Clock::read(&target.name, inspection.date.as_deref());
        let tokens = tokens::read(&client, &inspection).await;
        Ok::<_, InspectError>((inspection, tokens, clock))
    };
    let (inspection, tokens, clock) = tokio::time::timeout(ENGINE_TIMEOUT, reading)
        .await
        .map_err(|_| Unread::Other(format!("no response within {ENGINE_TIMEOUT:?}")))??;
    let is_pooling = is_pooling(&inspection, pool);
    let probes = match seed {
        Some(_) if is_pooling => probe::embed(&client, &inspection).await,
        Some(seed) => probe::run(&client, &inspection, seed).await,
        None => BTreeMap::new(),
    };
    let engine = Engine {
        name: target.name.clone(),
        config: target.config.clone(),
        pool: match target.config.pool.as_str() {
            "" => inspection.models.first().cloned().unwrap_or_default(),
            pool => pool.to_owned(),
        },
        inspection,
        is_pooling,
        tokens,
        probes,
    };
    Ok((engine, clock))
}

/// The index's status. If events are being replayed, the status is read again, so that only replays that don't end are
/// reported.
async fn read_index(access: &IndexAccess) -> anyhow::Result<StatusReply> {
    let read = || access.call(|mut admin| async move { admin.status(StatusRequest {}).await });
    let status: StatusReply = read().await?;
    let of_stores = status.stores.iter().map(|store| &store.reason);
    let mut reasons = status.workers.iter().map(|worker| &worker.reason).chain(of_stores);
    if !reasons.any(|reason| reason == "replaying") {
        return Ok(status);
    }
    tokio::time::sleep(REPLAY_TIME).await;
    read().await
}

/// The clocks of the index nodes that this host reaches.
async fn read_index_clocks(access: &IndexAccess, members: &[Member]) -> Vec<Clock> {
    let Ok(credentials) = access.credentials() else {
        return Vec::new();
    };
    let clocks = members.iter().map(|member| {
        let channel = credentials.client_channel(&member.address);
        async move {
            let mut admin = AdminClient::new(channel.ok()?);
            let reply = tokio::time::timeout(CLOCK_TIMEOUT, admin.members(MembersRequest {})).await;
            let date = reply.ok()?.ok()?.metadata().get("date")?.to_str().ok()?.to_owned();
            Clock::read(&format!("index node {}", member.id), Some(&date))
        }
    });
    join_all(clocks).await.into_iter().flatten().collect()
}

/// The certificates of the index nodes, and of the `services` with TLS. Servers that this host doesn't reach are left
/// out.
async fn read_certificates<'a>(
    access: &'a IndexAccess,
    members: &'a [Member],
    services: impl Iterator<Item = &'a str>,
) -> Vec<Certificate> {
    let Ok(credentials) = access.credentials() else {
        return Vec::new();
    };
    // Includes nodes that don't reply, whose certificates may have expired.
    let configured = access.addresses().await.unwrap_or_default().iter();
    let nodes = configured.chain(members.iter().map(|member| &member.address));
    // TLS settings decide whether the nodes use TLS, not the scheme.
    let nodes = nodes.map(|address| address.split_once("://").map_or(&**address, |(_, address)| address));
    let services = services.filter(|url| url.starts_with("https://"));
    let servers: BTreeSet<&str> = nodes.chain(services).collect();
    let certificates = servers.into_iter().map(|server| {
        let end = credentials.served_certificate_end(server);
        async move {
            let end_s = tokio::time::timeout(CLOCK_TIMEOUT, end).await.ok()??;
            Some(Certificate::ending(server, end_s))
        }
    });
    join_all(certificates).await.into_iter().flatten().collect()
}

/// A status page and the server's clock.
type Read<S> = anyhow::Result<(S, Option<Clock>)>;

fn metrics_urls<'a>(addresses: impl Iterator<Item = &'a String>) -> Vec<String> {
    let scheme = |address: &String| match address.contains("://") {
        true => address.clone(),
        // The metrics port has TLS outside loopback.
        false if address.starts_with("127.") || address.starts_with("localhost") || address.starts_with("[::1]") => {
            format!("http://{address}")
        }
        false => format!("https://{address}"),
    };
    addresses.map(scheme).collect()
}

async fn read_services<S: DeserializeOwned>(
    args: &DoctorArgs,
    server: Server,
    urls: Vec<String>,
) -> Vec<(String, Read<S>)> {
    let path = match server {
        Server::Router => "/cairn/status",
        Server::Agent => "/status",
    };
    let reads = urls.into_iter().map(|url| async move {
        let url = without_path(&url).to_owned();
        let access = &args.index.access;
        let read = access
            .request_dated(server, Method::GET, &format!("{url}{path}"), Bytes::new())
            .await;
        let read = read.map(|(status, date)| (status, Clock::read(&url, date.as_deref())));
        (url, read)
    });
    join_all(reads).await
}
