//! The `[kubernetes]` section of the configuration: which Pods are engines.

use std::path::PathBuf;
use std::time::Duration;

use cairn_net::kubernetes::{self, SERVICE_ACCOUNT, is_name};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::peer_address::PeerAddress;
use super::{ConfigError, EngineConfig, EventsConfig, field};

/// Environment variable with the name of the node on which the agent runs. The Helm chart sets the variable.
const NODE_VARIABLE: &str = "CAIRN_NODE_NAME";
/// Maximum number of selectors times namespaces. Each combination is one connection to the API server.
pub const MAX_POD_QUERIES: usize = 128;
/// Maximum number of API servers in one Pod. Each has at least one accelerator.
pub const MAX_POD_PORTS: usize = 64;
/// Stands for all namespaces.
const ALL_NAMESPACES: &str = "*";
/// Any valid URL, which takes the place of a Pod's URL when the settings for all engines are checked.
const SAMPLE_URL: &str = "http://127.0.0.1:8000";

/// Which Pods are engines, and how the agent reaches the Kubernetes API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesConfig {
    /// Label selectors. A Pod is an engine if it matches one of them.
    pub selectors: Vec<String>,
    /// Namespaces of the Pods, or `["*"]` for all. Whoever may create a Pod there can get prompts and the engines' key. Unset: the
    /// agent's own namespace.
    #[schemars(example = ["serving"])]
    pub namespaces: Option<Vec<String>>,
    /// `InferencePool`s as `NAMESPACE/NAME`. If set, the pools' selectors and `targetPorts` replace `selectors`,
    /// `namespaces` and `port`.
    pub inference_pools: Vec<String>,
    /// Node of the Pods. If both this and `CAIRN_NODE_NAME` are empty, the agent serves the engines of all nodes.
    pub node: String,
    /// Ports of the engines' HTTP API: names, numbers or ranges such as `8200-8207`, separated by commas. Empty: the first port
    /// of a Pod, and those of the other ranks if its name is like `rank0`. A Pod's annotation `cairn/port` takes precedence.
    pub port: String,
    /// Turns on peer fetch: the port of the `p2p` tier in each Pod. A Pod's port named `kv-peer` takes precedence. 0: only Pods with
    /// such a port take part.
    pub peer_port: u16,
    /// A label of nodes, such as `topology.kubernetes.io/zone`, whose value is the `transfer_domain` of the node's engines. The agent
    /// then needs the right to get nodes. A Pod's label `cairn/transfer-domain` takes precedence.
    pub transfer_domain_node_label: String,
    /// Whether the agent sets the annotation `controller.kubernetes.io/pod-deletion-cost`, so that a scale-in removes the engine
    /// that loses the least. The agent then needs the right to patch Pods.
    pub deletion_cost: bool,
    /// Minimum time between two changes of a Pod's deletion cost, in seconds.
    pub deletion_cost_interval_s: u32,
    /// URL of the API server. Empty: the one that Kubernetes names to each Pod.
    pub api_server: String,
    /// File with the token of the service account.
    pub token_file: PathBuf,
    /// PEM file with the CA certificate of the API server.
    pub ca_file: PathBuf,
    /// Settings for all found engines, as in `[[engine]]`, without `url`. A Pod's annotation `cairn/engine` takes precedence.
    #[schemars(with = "serde_json::Value", example = serde_json::json!({"kind": "auto"}))]
    pub engine: EngineConfig,
}

impl Default for KubernetesConfig {
    fn default() -> Self {
        Self {
            // The labels of the Pods in the guides of llm-d, production-stack and KServe.
            selectors: vec![
                "llm-d.ai/inference-serving=true".to_owned(),
                "llm-d.ai/role,!llm-d.ai/inference-serving".to_owned(),
                "helm-release-name,model".to_owned(),
            ],
            namespaces: None,
            inference_pools: Vec::new(),
            node: String::new(),
            port: String::new(),
            peer_port: 0,
            transfer_domain_node_label: String::new(),
            deletion_cost: false,
            deletion_cost_interval_s: 60,
            api_server: String::new(),
            token_file: PathBuf::from(SERVICE_ACCOUNT).join("token"),
            ca_file: PathBuf::from(SERVICE_ACCOUNT).join("ca.crt"),
            engine: EngineConfig::at(""),
        }
    }
}

impl KubernetesConfig {
    /// Node of the Pods; empty for all nodes.
    #[must_use]
    pub fn node_name(&self) -> String {
        if self.node.is_empty() {
            std::env::var(NODE_VARIABLE).unwrap_or_default()
        } else {
            self.node.clone()
        }
    }

    /// The namespaces in which `selectors` apply; one empty name for all.
    ///
    /// # Errors
    /// When `namespaces` is unset, and the process has no namespace of its own.
    pub fn watched_namespaces(&self) -> Result<Vec<String>, ConfigError> {
        match &self.namespaces {
            _ if !self.inference_pools.is_empty() => Ok(Vec::new()),
            Some(named) if named.iter().any(|name| name == ALL_NAMESPACES) => Ok(vec![String::new()]),
            Some(named) => Ok(named.clone()),
            None => Ok(vec![self.own_namespace()?]),
        }
    }

    /// Kubernetes writes a Pod's namespace next to the token of its service account.
    fn own_namespace(&self) -> Result<String, ConfigError> {
        let file = self.token_file.with_file_name("namespace");
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        if is_name(text.trim()) {
            return Ok(text.trim().to_owned());
        }
        let problem = format!(
            "is unset, and {} doesn't name the agent's own namespace; write the namespaces of the engines, or [\"*\"] for all",
            file.display()
        );
        Err(field("kubernetes.namespaces", &problem))
    }

    /// Interval at which deletion costs are updated; `None` if disabled.
    pub(crate) fn deletion_cost_interval(&self) -> Option<Duration> {
        let interval = Duration::from_secs(self.deletion_cost_interval_s.into());
        self.deletion_cost.then_some(interval)
    }

    /// URL of the API server, without a trailing slash.
    ///
    /// # Errors
    /// When neither the configuration nor the environment names the server.
    pub fn server_url(&self) -> Result<String, ConfigError> {
        kubernetes::server_url(&self.api_server).ok_or_else(|| {
            field(
                "kubernetes.api_server",
                "is empty, and KUBERNETES_SERVICE_HOST isn't set, because the agent doesn't run in a Pod; write the URL of the \
                 API server, or http://127.0.0.1:8001 and run `kubectl proxy`",
            )
        })
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let lacks_selector = self.selectors.is_empty() && self.inference_pools.is_empty();
        if lacks_selector || self.selectors.iter().any(|selector| selector.trim().is_empty()) {
            return Err(field(
                "kubernetes.selectors",
                "must have label selectors such as \"app=vllm\"; without one, every Pod would be an engine",
            ));
        }
        if self.namespaces.as_ref().is_some_and(Vec::is_empty) {
            return Err(field(
                "kubernetes.namespaces",
                "is empty; write [\"*\"] for all namespaces, or remove the setting for the agent's own namespace",
            ));
        }
        let namespaces = self.namespaces.as_deref().unwrap_or_default();
        let queries = self.selectors.len() * namespaces.len().max(1);
        if queries > MAX_POD_QUERIES {
            return Err(field(
                "kubernetes.selectors",
                &format!(
                    "{queries} combinations of selectors and namespaces; at most {MAX_POD_QUERIES} are allowed, so give the Pods \
                     a common label"
                ),
            ));
        }
        if !namespaces.iter().all(|name| is_name(name) || name == ALL_NAMESPACES) {
            return Err(field(
                "kubernetes.namespaces",
                "has a name that Kubernetes doesn't allow; write names as `kubectl get namespaces` prints them",
            ));
        }
        let is_pool = |pool: &String| kubernetes::namespaced(pool).is_some();
        if self.inference_pools.len() > MAX_POD_QUERIES || !self.inference_pools.iter().all(is_pool) {
            return Err(field(
                "kubernetes.inference_pools",
                &format!("must have at most {MAX_POD_QUERIES} entries of the form NAMESPACE/NAME"),
            ));
        }
        if !self.node.is_empty() && !is_name(&self.node) {
            return Err(field(
                "kubernetes.node",
                "must be a name as `kubectl get nodes` prints it",
            ));
        }
        if self.port.parse::<u64>().is_ok_and(|port| !(1..=65_535).contains(&port)) {
            return Err(field(
                "kubernetes.port",
                "must be from 1 to 65535, or the name of a port",
            ));
        }
        let is_in_key = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if !self.transfer_domain_node_label.chars().all(is_in_key) {
            return Err(field(
                "kubernetes.transfer_domain_node_label",
                "must be the key of one label, without a value, such as \"topology.kubernetes.io/zone\"",
            ));
        }
        if self.deletion_cost_interval_s == 0 {
            return Err(field("kubernetes.deletion_cost_interval_s", "must be at least 1"));
        }
        self.validate_server()?;
        self.validate_engine()
    }

    /// The token must not travel without TLS, except on loopback.
    fn validate_server(&self) -> Result<(), ConfigError> {
        if self.api_server.is_empty() || kubernetes::protects_token(&self.api_server) {
            Ok(())
        } else {
            Err(field(
                "kubernetes.api_server",
                &format!(
                    "{:?} is invalid; write https://HOST:PORT, or http://127.0.0.1:8001 for `kubectl proxy`",
                    self.api_server
                ),
            ))
        }
    }

    fn validate_engine(&self) -> Result<(), ConfigError> {
        if !self.engine.url.is_empty() {
            return Err(field(
                "kubernetes.engine.url",
                "must not be set: each Pod has its own address",
            ));
        }
        if self.engine.advertise.is_some() || !self.engine.rank_hosts.is_empty() {
            return Err(field(
                "kubernetes.engine",
                "must have neither advertise nor rank_hosts: they would be the same for all Pods",
            ));
        }
        let peer_address = self.engine.peer_address.as_deref().map(PeerAddress::parse);
        if matches!(peer_address, Some(Ok(PeerAddress { host: Some(_), .. }))) {
            return Err(field(
                "kubernetes.engine.peer_address",
                "must not name a host, because each Pod has its own; set kubernetes.peer_port instead",
            ));
        }
        if matches!(self.engine.lockstep, cairn_index::LockstepSetting::Named(_)) {
            return Err(field(
                "kubernetes.engine.lockstep",
                "must not be a name: all Pods would be one group; write true, or give each group's Pods the label cairn/lockstep",
            ));
        }
        if matches!(&self.engine.events, EventsConfig::At(at) if at.bind) {
            return Err(field(
                "kubernetes.engine.events.bind",
                "isn't possible for engines that are found in Kubernetes; let each engine publish on a port of its own Pod \
                 (vLLM: \"endpoint\":\"tcp://*:0\")",
            ));
        }
        let sample = EngineConfig {
            url: SAMPLE_URL.to_owned(),
            ..self.engine.clone()
        };
        sample.validate("kubernetes.engine")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn section_without_settings_uses_the_labels_of_known_charts() {
        let config: Config = toml::from_str("[kubernetes]").unwrap();
        config.validate().unwrap();
        let kubernetes = config.kubernetes.unwrap();
        assert_eq!(kubernetes, KubernetesConfig::default());
        assert!(
            kubernetes
                .selectors
                .contains(&"llm-d.ai/inference-serving=true".to_owned())
        );
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        let check = |text: &str, part: &str| {
            let config: Config = toml::from_str(&format!("[kubernetes]\n{text}")).unwrap();
            let message = config.validate().expect_err(text).to_string();
            assert!(message.contains(part), "{text}: {message}");
        };
        check("engine.peer_address = \"h:5710\"", "kubernetes.engine.peer_address");
        check("engine.peer_address = \"5710\"", "kubernetes.engine.peer_address");
        check("selectors = []", "kubernetes.selectors");
        check("selectors = [\"a=b\", \" \"]", "kubernetes.selectors");
        let many: Vec<String> = (0..65).map(|i| format!("\"n{i}\"")).collect();
        check(&format!("namespaces = [{}]", many.join(",")), "at most 128");
        check("inference_pools = [\"qwen\"]", "NAMESPACE/NAME");
        check("inference_pools = [\"ml/a?b\"]", "kubernetes.inference_pools");
        check("namespaces = [\"a/../b\"]", "kubernetes.namespaces");
        check(
            "namespaces = []",
            "write [\"*\"] for all namespaces, or remove the setting",
        );
        check("node = \"a b\"", "kubernetes.node");
        check("deletion_cost_interval_s = 0", "kubernetes.deletion_cost_interval_s");
        check("port = \"70000\"", "kubernetes.port");
        check("api_server = \"http://10.0.0.1:6443\"", "kubernetes.api_server");
        check("engine = { url = \"http://x:1\" }", "kubernetes.engine.url");
        check("engine = { advertise = \"http://x:1\" }", "neither advertise");
        check("engine = { lockstep = \"a\" }", "cairn/lockstep");
        check("engine = { block_size = 0 }", "kubernetes.engine.block_size");
        check(
            "engine = { events = { endpoint = \"tcp://127.0.0.1:1\", bind = true } }",
            "kubernetes.engine.events.bind",
        );
    }

    #[test]
    fn unset_namespaces_mean_only_the_agents_own() {
        let dir = tempfile::tempdir().unwrap();
        let watched = |text: &str| {
            let text = format!("token_file = {:?}\n{text}", dir.path().join("token"));
            toml::from_str::<KubernetesConfig>(&text).unwrap().watched_namespaces()
        };
        assert!(watched("").unwrap_err().to_string().contains("kubernetes.namespaces"));
        assert!(watched("inference_pools = ['a/b']").unwrap().is_empty());

        std::fs::write(dir.path().join("namespace"), "serving\n").unwrap();
        assert_eq!(watched("").unwrap(), ["serving"]);
        assert_eq!(watched("namespaces = ['a', 'b']").unwrap(), ["a", "b"]);
        assert_eq!(watched("namespaces = ['*']").unwrap(), [""]);
    }

    #[test]
    fn settings_for_all_engines_are_read() {
        let text = r#"
            [kubernetes]
            selectors = ["app=vllm,model in (a, b)"]
            api_server = "http://127.0.0.1:8001/"
            port = "http"
            [kubernetes.engine]
            kind = "vllm"
            events = { endpoint = "tcp://*:5557", replay_endpoint = "tcp://*:5558" }
        "#;
        let config: Config = toml::from_str(text).unwrap();
        config.validate().unwrap();
        let kubernetes = config.kubernetes.unwrap();
        assert_eq!(kubernetes.server_url().unwrap(), "http://127.0.0.1:8001");
        assert!(matches!(kubernetes.engine.events, EventsConfig::At(_)));
    }
}
