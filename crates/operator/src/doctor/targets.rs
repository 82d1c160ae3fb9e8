//! Which engines and stores to check, and with which settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairn_agent::{EngineConfig, StoreConfig};
use cairn_cli::http::without_path;
use cairn_proto::v1::StoreStatus;

use super::DoctorArgs;
use super::fleet::Service;
use crate::inspect::access::{self, reachable};

/// An engine to check.
#[derive(Clone, Debug)]
pub struct Target {
    /// URL under which routers and the index know the engine.
    pub name: String,
    /// Settings for requests to the engine.
    pub config: EngineConfig,
}

/// Engines and agents in the configuration file of a role.
#[derive(Default)]
pub struct RoleFile {
    engines: Vec<EngineConfig>,
    stores: Vec<StoreConfig>,
    api_key_file: Option<PathBuf>,
    /// The key files that a router has for single engines, by URL.
    own_key_files: BTreeMap<String, PathBuf>,
    /// Base URL of the agent's metrics port.
    pub agent: Option<String>,
}

impl RoleFile {
    /// Reads the file that `--config` names.
    pub fn read(args: &DoctorArgs) -> anyhow::Result<Self> {
        let Some(path) = args.index.access.config_path() else {
            return Ok(Self::default());
        };
        Ok(match access::RoleFile::read(path)? {
            access::RoleFile::Index(_) => Self::default(),
            access::RoleFile::Agent(mut config) => {
                config.tolerate();
                let listen = config.metrics.listen;
                let scheme = if listen.ip().is_loopback() { "http" } else { "https" };
                Self {
                    agent: (listen.port() != 0).then(|| format!("{scheme}://{}", reachable(&listen.to_string()))),
                    engines: config.engines,
                    stores: config.stores,
                    api_key_file: config.engine_api_key_file,
                    own_key_files: BTreeMap::new(),
                }
            }
            access::RoleFile::Router(config) => {
                let file = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
                let of_engine = |engine: &cairn_router::EngineConfig| {
                    Some((without_path(&engine.url).to_owned(), file(&engine.api_key_file)?))
                };
                Self {
                    api_key_file: file(&config.engine_api_key_file),
                    own_key_files: config.engine.iter().filter_map(of_engine).collect(),
                    ..Self::default()
                }
            }
        })
    }
}

/// All engines to check: the engines that the user or an agent's configuration names, and the engines at `known` URLs.
pub fn targets(args: &DoctorArgs, file: &RoleFile, agents: &[Service], known: Vec<String>) -> Vec<Target> {
    let key = args.engine_api_key_file.as_ref().or(file.api_key_file.as_ref());
    let with_key = |config: EngineConfig| EngineConfig {
        api_key_file: config
            .api_key_file
            .as_ref()
            .or(file.own_key_files.get(&config.url))
            .or(key)
            .cloned(),
        ca_file: config
            .ca_file
            .clone()
            .or_else(|| args.index.access.security().ok()?.tls_ca_file),
        ..config
    };
    // The agent on this host knows at which URL routers reach an engine.
    let advertised = |url: &str| {
        let engines = agents.iter().map(|agent| &agent.status["engines"]);
        let found = engines.filter_map(|engines| engines.get(url)?.get("advertised")?.as_str());
        found.map(str::to_owned).next()
    };
    let mut targets: BTreeMap<String, Target> = BTreeMap::new();
    let configured = file.engines.iter().cloned();
    let named = args.engine.iter().map(|url| EngineConfig::at(without_path(url)));
    for config in configured.chain(named) {
        let name = advertised(config.url.trim_end_matches('/')).unwrap_or_else(|| config.url.clone());
        let target = Target {
            name: name.clone(),
            config: with_key(config),
        };
        targets.insert(name, target);
    }
    for url in known {
        targets.entry(url.clone()).or_insert_with(|| Target {
            config: with_key(EngineConfig::at(&url)),
            name: url,
        });
    }
    targets.into_values().collect()
}

/// The stores to query: the stores that the user or an agent's configuration names, and the `known` stores whose agent
/// wasn't read.
pub fn stores(args: &DoctorArgs, file: &RoleFile, agents: &[Service], known: &[StoreStatus]) -> Vec<StoreConfig> {
    let is_read = |store: &StoreStatus| agents.iter().any(|agent| agent.status["agent"] == *store.agent);
    let known = known
        .iter()
        .filter(|store| store.url.starts_with("redis") && !is_read(store));
    let known = known.filter_map(|store| store.url.split(['?', '#']).next());
    let at = |url| StoreConfig {
        ca_file: args
            .index
            .access
            .security()
            .ok()
            .and_then(|security| security.tls_ca_file),
        ..StoreConfig::at(url)
    };
    let named = known.chain(args.store.iter().map(String::as_str)).map(at);
    let by_url = named
        .chain(file.stores.iter().cloned())
        .map(|store| (store.url.clone(), store));
    by_url.collect::<BTreeMap<_, _>>().into_values().collect()
}
