//! The text of each role's configuration file, and of the operators' environment.

use std::path::Path;

use anyhow::Context;
use cairn_cli::output::shell_word;
use cairn_facts::usual_peer_fetch;
use serde_json::json;

use super::address::Address;
use super::cluster::{Cluster, Host, Role};

const INDEX_PORT: u16 = 7400;
const INDEX_METRICS_PORT: u16 = 7401;
pub const AGENT_METRICS_PORT: u16 = 7402;
const ROUTER_PORT: u16 = 8080;

/// File with the API key of the engines.
pub const ENGINE_KEY: &str = "engine-key";
/// File with the token that only reads metrics. A cluster has monitoring if its directory has this file.
pub const METRICS_TOKEN: &str = "metrics-token";
/// Files with the tokens of the roles and operators.
pub const TOKENS: [&str; 4] = ["cluster-token", "agent-token", "router-token", "operator-token"];

/// The secret files that a role's configuration names. A host gets no others.
pub fn secrets(role: Role) -> &'static [&'static str] {
    match role {
        Role::Index => &TOKENS,
        Role::Agent => &["agent-token", ENGINE_KEY],
        Role::Router => &["router-token", "operator-token", ENGINE_KEY],
    }
}

/// The configuration of a role on a host, checked by the role's own rules. A router also gets `of_routers`.
pub fn configuration(cluster: &Cluster, host: &Host, role: Role, of_routers: &toml::Table) -> anyhow::Result<String> {
    anyhow::ensure!(
        role != Role::Agent || cluster.tier_gib.is_none() || cluster.revision.is_some(),
        "a tier needs --revision NAME, because the engines' files don't say which weights they belong to. Name the weights, for \
         example by their commit, and let the engines write to POOL/NAME in the directory"
    );
    let name = role.name();
    let (settings, tokens) = match role {
        Role::Index => (index(cluster, host), &["cluster", "agent", "router", "operator"][..]),
        Role::Agent => (agent(cluster, host), &["agent"][..]),
        Role::Router => (router(cluster, host) + &toml::to_string(of_routers)?, &["router"][..]),
    };
    let token_file = |caller: &&str| format!("{caller}_token_file = \"/etc/cairn/{caller}-token\"\n");
    let tokens: String = tokens.iter().map(token_file).collect();
    let text = format!(
        r#"# `cairn {name} --print-config` lists all settings.
data_dir = "/var/lib/cairn/{name}"
{settings}
[security]
{tokens}tls_cert_file = "/etc/cairn/tls.pem"
tls_key_file = "/etc/cairn/tls.key"
tls_ca_file = "/etc/cairn/ca.pem"
"#
    );
    validate(role, &text).with_context(|| format!("{name}.toml of {} would be invalid", host.address))?;
    Ok(text)
}

/// Variables with which commands such as `cairn status` find the cluster. `dir` is absolute.
pub fn operator_environment(cluster: &Cluster, dir: &Path, is_monitored: bool) -> anyhow::Result<String> {
    let dir = dir
        .to_str()
        .context("--dir: the path isn't UTF-8; choose another one")?;
    let dir = shell_word(dir);
    let nodes = cluster.index_nodes().map(|(_, address)| address.with_port(INDEX_PORT));
    let routers = cluster.hosts.iter().filter(|host| host.router);
    let routers = routers.map(|host| format!("https://{}", host.address.with_port(ROUTER_PORT)));
    let metrics = match is_monitored {
        true => format!("export CAIRN_METRICS_TOKEN_FILE={dir}/{METRICS_TOKEN}\n"),
        false => String::new(),
    };
    Ok(format!(
        "# Read this with `source`. `cairn config` rewrites it.
export CAIRN_INDEX='{}'
export CAIRN_ROUTER='{}'
export CAIRN_OPERATOR_TOKEN_FILE={dir}/operator-token
export CAIRN_APPLY_TOKEN_FILE={dir}/cluster-token
export CAIRN_TLS_CA_FILE={dir}/ca.pem
{metrics}",
        nodes.collect::<Vec<_>>().join(","),
        routers.collect::<Vec<_>>().join(",")
    ))
}

/// The metrics ports of all roles, for Prometheus' file-based service discovery.
pub fn scrape_targets(cluster: &Cluster) -> String {
    let ports = [
        (Role::Index, INDEX_METRICS_PORT),
        (Role::Agent, AGENT_METRICS_PORT),
        (Role::Router, ROUTER_PORT),
    ];
    let groups = ports.map(|(role, port)| {
        let hosts = cluster.hosts.iter().filter(|host| host.roles().any(|own| own == role));
        let targets = Vec::from_iter(hosts.map(|host| host.address.with_port(port)));
        json!({"labels": {"job": format!("cairn-{}", role.name())}, "targets": targets})
    });
    format!("{:#}\n", json!(groups))
}

/// An index node's section in the file of an index node.
pub fn initial_member((id, address): (u64, &Address)) -> String {
    let address = address.with_port(INDEX_PORT);
    format!("\n[[initial_members]]\nid = {id}\naddress = \"{address}\"\n")
}

/// The value of `index` in the file of an agent or router.
pub fn index_urls(cluster: &Cluster) -> toml::Value {
    cluster.index_nodes().map(index_url).collect::<Vec<_>>().into()
}

pub fn index_url((_, address): (u64, &Address)) -> String {
    format!("https://{}", address.with_port(INDEX_PORT))
}

fn validate(role: Role, text: &str) -> anyhow::Result<()> {
    match role {
        Role::Index => toml::from_str::<cairn_index_node::Config>(text)?.validate()?,
        Role::Agent => toml::from_str::<cairn_agent::Config>(text)?.validate()?,
        Role::Router => toml::from_str::<cairn_router::Config>(text)?.validate()?,
    }
    Ok(())
}

fn index(cluster: &Cluster, host: &Host) -> String {
    format!(
        "cluster = {}\nnode_id = {}\nlisten = \"{}\"\nmetrics_listen = \"{}\"\n{}",
        quoted(&cluster.name),
        host.node_id.unwrap_or_default(),
        host.address.listen(INDEX_PORT),
        host.address.listen(INDEX_METRICS_PORT),
        cluster.index_nodes().map(initial_member).collect::<String>()
    )
}

fn agent(cluster: &Cluster, host: &Host) -> String {
    let advertise = match &host.address {
        // On many hosts the host's own name is a loopback address, from which the agent can't tell where routers find
        // the engines.
        Address::Name(name) => format!("\n[agent]\nadvertise = \"{name}\"\n"),
        Address::Ip(_) => String::new(),
    };
    let revision = cluster.revision.as_deref().map(|name| {
        let folder = cluster
            .tier_gib
            .map_or("", |_| ", together with the engine's folder in the tier");
        format!(
            "revision = {} # change it with the weights or the engine's version{folder}\n",
            quoted(name)
        )
    });
    let revision = revision.unwrap_or_default();
    let engine = |(at, url): (usize, &String)| {
        let peer = peer_tier(cluster, host, at)
            .map(|(address, flag)| format!("# Start the engine with: {flag}\npeer_address = {}\n", quoted(&address)));
        format!(
            "\n[[engine]]\nurl = {}\n{revision}{}",
            quoted(url),
            peer.unwrap_or_default()
        )
    };
    let path = cairn_agent::DirectoryConfig::USUAL_PATH;
    let directory = cluster
        .tier_gib
        .map(|gib| format!("\n[[directory]]\npath = \"{path}\"\nsize_gib = {gib}\n"));
    let directory = directory.unwrap_or_default();
    format!(
        r#"index = {}
engine_api_key_file = "/etc/cairn/{ENGINE_KEY}"
{advertise}{}{directory}
[metrics]
listen = "127.0.0.1:{AGENT_METRICS_PORT}"
"#,
        index_urls(cluster),
        host.engines.iter().enumerate().map(engine).collect::<String>()
    )
}

/// The `peer_address` of a host's engine at this position, and the engine's flag; `None` without peer fetch.
fn peer_tier(cluster: &Cluster, host: &Host, position: usize) -> Option<(String, String)> {
    if !cluster.peer_fetch {
        return None;
    }
    let port = usual_peer_fetch().port_of(position)?;
    let flag = (usual_peer_fetch().flag)(&host.address.to_string(), port, cairn_index::Role::Both);
    Some((host.address.with_port(port), flag))
}

/// The lines that name the engines' flags for peer fetch; empty without peer fetch.
pub fn peer_fetch_advice(cluster: &Cluster) -> String {
    let first = cluster.hosts.iter().find(|host| !host.engines.is_empty());
    let advice = first.and_then(|host| {
        let (_, flag) = peer_tier(cluster, host, 0)?;
        Some(format!(
            "\nFor peer fetch, each engine needs the Python package nixl, and the flag that its host's agent.toml names. \
             With P/D disaggregation, see docs/disaggregation.md. The first engine of {} needs:\n  {flag}",
            host.address
        ))
    });
    advice.unwrap_or_default()
}

fn router(cluster: &Cluster, host: &Host) -> String {
    format!(
        r#"cluster = {}
listen = "{}"
index = {}
engine_api_key_file = "/etc/cairn/{ENGINE_KEY}"
operator_token_file = "/etc/cairn/operator-token"
access_log = true
"#,
        quoted(&cluster.name),
        host.address.listen(ROUTER_PORT),
        index_urls(cluster)
    )
}

fn quoted(text: &str) -> toml::Value {
    text.into()
}
