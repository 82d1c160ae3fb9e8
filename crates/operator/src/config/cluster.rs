//! The hosts of a cluster and their roles: the content of `cluster.toml`.

use anyhow::ensure;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::address::Address;

/// A role that a host can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    Index,
    Agent,
    Router,
}

impl Role {
    /// The name of the role's subcommand and configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Index => "index",
            Self::Agent => "agent",
            Self::Router => "router",
        }
    }
}

/// A host's address and roles.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    pub address: Address,
    /// Id of the host's index node, if any.
    pub node_id: Option<u64>,
    /// URLs of the host's engines. A host without engines has no agent.
    pub engines: Vec<String>,
    pub router: bool,
}

impl Host {
    /// The host's roles, in start order.
    pub fn roles(&self) -> impl Iterator<Item = Role> {
        let roles = [
            self.node_id.map(|_| Role::Index),
            (!self.engines.is_empty()).then_some(Role::Agent),
            self.router.then_some(Role::Router),
        ];
        roles.into_iter().flatten()
    }

    pub fn role_names(&self) -> Vec<&'static str> {
        self.roles().map(Role::name).collect()
    }
}

/// The cluster description from which all hosts' files are generated.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    pub name: String,
    /// URLs of the engines of a new GPU host.
    engines: Vec<String>,
    /// Size of the directory of KV files on each GPU host, if they have one.
    pub tier_gib: Option<u32>,
    /// The name of the weights on the hosts that are added now. It isn't saved, because a later host may have other weights.
    #[serde(skip)]
    pub revision: Option<String>,
    /// Whether the engines fetch cached blocks from each other.
    #[serde(default)]
    pub peer_fetch: bool,
    /// Further names in the certificates of routers.
    router_names: Vec<Address>,
    /// The highest id of a removed index node. No new node gets such an id, which the index may still list.
    removed_node_id_max: Option<u64>,
    #[serde(rename = "host")]
    pub hosts: Vec<Host>,
}

impl Cluster {
    /// A cluster without hosts.
    pub fn new(name: String, engines: Vec<String>, router_names: Vec<Address>) -> Self {
        Self {
            name,
            engines,
            tier_gib: None,
            revision: None,
            peer_fetch: false,
            router_names,
            removed_node_id_max: None,
            hosts: Vec::new(),
        }
    }

    /// Adds the first hosts. If `index` or `routers` is empty, the first GPU hosts get that role.
    pub fn place(&mut self, gpus: &[Address], index: &[Address], routers: &[Address]) -> anyhow::Result<()> {
        let or_first = |given: &[Address], count: usize| match given {
            [] => gpus.iter().take(count).cloned().collect(),
            given => given.to_vec(),
        };
        let index = or_first(index, if gpus.len() < 3 { 1 } else { 3 });
        let routers = or_first(routers, 2);
        let lists = [
            (Role::Index, &index[..]),
            (Role::Agent, gpus),
            (Role::Router, &routers[..]),
        ];
        for (role, list) in lists {
            for (position, address) in list.iter().enumerate() {
                let (is_first, role) = (!list[..position].contains(address), role.name());
                ensure!(is_first, "{address} is listed twice for the role {role}; list it once");
            }
        }
        ensure!(
            [1, 3, 5].contains(&index.len()),
            "--index-hosts has {} hosts; name 1, 3 or 5, because the index needs a majority of its nodes",
            index.len()
        );
        for address in lists.iter().flat_map(|(_, list)| *list) {
            if !self.has(address) {
                let roles = lists.iter().filter(|(_, list)| list.contains(address));
                let roles: Vec<Role> = roles.map(|(role, _)| *role).collect();
                self.add(address.clone(), &roles, Vec::new())?;
            }
        }
        Ok(())
    }

    /// Adds a host. If `engines` is empty, the host's agent gets the cluster's.
    pub fn add(&mut self, address: Address, roles: &[Role], mut engines: Vec<String>) -> anyhow::Result<Host> {
        ensure!(
            !self.has(&address),
            "{address} is a host of the cluster already; to change its settings, edit its files under hosts/{address}"
        );
        let has_agent = roles.contains(&Role::Agent);
        ensure!(
            has_agent || engines.is_empty(),
            "--engine needs an agent on the host; add `agent` to --roles"
        );
        if has_agent && engines.is_empty() {
            engines.clone_from(&self.engines);
        }
        let engines = base_urls(&engines);
        ensure!(
            !has_agent || !engines.is_empty(),
            "the list of engines is empty; use --engine URL"
        );
        let ids = self.index_nodes().map(|(id, _)| id);
        let last_id = ids.chain(self.removed_node_id_max).max().unwrap_or(0);
        let host = Host {
            address,
            node_id: roles.contains(&Role::Index).then(|| last_id + 1),
            engines,
            router: roles.contains(&Role::Router),
        };
        self.hosts.push(host.clone());
        Ok(host)
    }

    /// Removes a host, unless the cluster would lose a role that commands need. `None` if the host isn't listed.
    pub fn remove(&mut self, address: &Address) -> anyhow::Result<Option<Host>> {
        let Some(at) = self.hosts.iter().position(|host| host.address == *address) else {
            return Ok(None);
        };
        let host = self.hosts.remove(at);
        self.removed_node_id_max = self.removed_node_id_max.max(host.node_id);
        for role in host.roles().filter(|role| *role != Role::Agent) {
            ensure!(
                self.hosts.iter().flat_map(Host::roles).any(|other| other == role),
                "no other host has the role {0}; first run `cairn config add-host HOST --roles {0}`",
                role.name()
            );
        }
        Ok(Some(host))
    }

    /// Ids and hosts of the index nodes.
    pub fn index_nodes(&self) -> impl Iterator<Item = (u64, &Address)> {
        let hosts = self.hosts.iter();
        hosts.filter_map(|host| Some((host.node_id?, &host.address)))
    }

    /// The names in a host's certificate, the address first. Commands on the host may use loopback.
    pub fn certificate_names(&self, host: &Host) -> Vec<String> {
        let shared = self.router_names.iter().filter(|_| host.router);
        let names = std::iter::once(&host.address).chain(shared).map(Address::to_string);
        names.chain(["localhost", "127.0.0.1"].map(str::to_owned)).collect()
    }

    fn has(&self, address: &Address) -> bool {
        self.hosts.iter().any(|host| host.address == *address)
    }
}

/// The distinct engines in URLs that were copied from a client's settings, with `/v1` or a path below it.
fn base_urls(urls: &[String]) -> Vec<String> {
    let mut bases = Vec::new();
    for url in urls.iter().flat_map(|urls| urls.split_whitespace()) {
        let api = format!("{url}/").rfind("/v1/").filter(|at| !url[..*at].ends_with(":/"));
        let base = url[..api.unwrap_or(url.len())].trim_end_matches('/').to_owned();
        if !bases.contains(&base) {
            bases.push(base);
        }
    }
    bases
}
