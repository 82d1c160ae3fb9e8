//! The state that the agent reads of a Pod: whether requests are allowed, and the engines' addresses and role.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use cairn_index::LockstepSetting;
use serde::Deserialize;

use super::ports::{PodPorts, Port};
use super::settings::{SETTINGS_ANNOTATION, with_annotation};
use crate::config::peer_address::PeerAddress;
use crate::config::{EngineConfig, KubernetesConfig, RoleConfig};

/// Label with which llm-d marks the role of an engine.
const ROLE_LABEL: &str = "llm-d.ai/role";
/// Labels that name the revision of an engine: Cairn's own, and the label by which llm-d pairs prefill and decode
/// engines.
const REVISION_LABELS: [&str; 2] = ["cairn/revision", "disaggregatedset.x-k8s.io/revision"];
/// Label with the transfer domain of a Pod's engines.
const DOMAIN_LABEL: &str = "cairn/transfer-domain";
/// Label with the setting `lockstep` for a Pod's engines.
const LOCKSTEP_LABEL: &str = "cairn/lockstep";
/// Labels that are equal for the Pods of one group of a `LeaderWorkerSet`.
pub(super) const SET_LABELS: [&str; 2] = [
    "leaderworkerset.sigs.k8s.io/name",
    "leaderworkerset.sigs.k8s.io/group-index",
];
/// Label with a Pod's number in that group. The leader has 0.
const MEMBER_LABEL: &str = "leaderworkerset.sigs.k8s.io/worker-index";
/// Labels that number the Pods of one template: of a `LeaderWorkerSet`, and of a `StatefulSet`.
pub(super) const INDEX_LABELS: [&str; 3] = [SET_LABELS[1], MEMBER_LABEL, "apps.kubernetes.io/pod-index"];
/// Label that takes a Pod out of service, with the value `true`.
const DRAIN_LABEL: &str = "cairn/drain";
/// Among equal Pods, a `ReplicaSet` removes the Pod with the lowest number in this annotation.
pub(super) const COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";

/// A Pod as returned by the API, without the fields that discovery doesn't need.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub metadata: Metadata,
    spec: Spec,
    status: Status,
    /// The transfer domain of the Pod's node; empty if there is none.
    #[serde(skip)]
    pub node_domain: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    name: String,
    namespace: String,
    pub uid: String,
    pub resource_version: String,
    deletion_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    host_network: bool,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    restart_policy: Option<String>,
    ports: Option<Vec<Port>>,
    lifecycle: serde_json::Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    /// An address of each IP version.
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
    conditions: Option<Vec<Condition>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// Whether the engine of a Pod may get requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodState {
    /// The Pod is ready.
    Ready,
    /// The Pod is ready, but taken out of service by a label. The engines drain.
    Draining,
    /// The Pod isn't ready yet, or the readiness probe fails.
    NotReady,
    /// The Pod is being deleted. The engines drain until exit, regardless of readiness.
    Terminating,
    /// The Pod's containers have ended for good.
    Ended,
}

impl PodState {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Ready,
        Self::Draining,
        Self::NotReady,
        Self::Terminating,
        Self::Ended,
    ];

    /// The name in metrics and status.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::NotReady => "not_ready",
            Self::Terminating => "terminating",
            Self::Ended => "ended",
        }
    }
}

/// The engines of one Pod.
#[derive(Clone, Debug, PartialEq)]
pub struct EnginePod {
    /// Namespace and name, separated by a slash.
    pub name: String,
    /// Unique id. A new Pod with the same name or address has another id.
    pub uid: String,
    /// Name of the Pod's node; empty until scheduled.
    pub node: String,
    /// Whether the Pod may get requests.
    pub state: PodState,
    /// The settings of the engine at each port, or why the agent can't use this Pod.
    pub engines: Result<Vec<EngineConfig>, String>,
    /// Advice if the Pod may have more engines.
    pub note: Option<String>,
    /// The Pod's deletion cost; 0 without the annotation.
    pub deletion_cost: i32,
    /// Whether the Pod's `preStop` hook asks the routers for a hand-over.
    pub hands_over: bool,
    /// The Pod's place in a `LeaderWorkerSet`.
    pub member: Option<SetMember>,
    /// The values of the labels that number Pods, if other Pods may have the same address and ports.
    pub indexes: Option<[Option<usize>; INDEX_LABELS.len()]>,
}

/// One group of a `LeaderWorkerSet`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetGroup {
    pub(super) namespace: String,
    /// The values of [`SET_LABELS`].
    pub(super) labels: [String; 2],
}

/// A Pod in such a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetMember {
    /// The Pod's group.
    pub group: SetGroup,
    /// Whether the Pod is the leader. The followers often have no API server.
    pub is_leader: bool,
    /// The Pod's address, once assigned.
    pub address: Option<IpAddr>,
}

impl EnginePod {
    /// The settings of the Pod's engines; none if the Pod can't be used.
    pub fn configs(&self) -> impl Iterator<Item = &EngineConfig> {
        self.engines.as_deref().unwrap_or_default().iter()
    }
}

impl Container {
    fn ports(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().flatten()
    }
}

impl Pod {
    /// The engines of this Pod, with the configured settings. `pool` has the ports of the Pod's `InferencePool`.
    pub(super) fn engines(&self, config: &KubernetesConfig, pool: Option<&[u16]>) -> EnginePod {
        let containers = self.spec.containers.iter().flatten();
        let declared = containers.clone().flat_map(Container::ports);
        let ports = PodPorts::new(declared, self.metadata.annotations.as_ref());
        let ports = ports.with_sidecars(self.sidecars().flat_map(Container::ports));
        let servers = ports.servers(pool, &config.port);
        // Kubernetes reserves the host's ports that a Pod declares.
        let may_share = self.spec.host_network && servers.iter().flatten().any(|port| !ports.is_declared(*port));
        let engines = self.address().and_then(|ip| {
            let servers = servers?;
            // Each API server has a separate bootstrap server.
            let bootstrap = ports.bootstrap().filter(|_| servers.len() == 1);
            let peer = ports.peer().or((config.peer_port > 0).then_some(config.peer_port));
            let engine_at = |port| self.engine_at((ip, port).into(), bootstrap, peer, config);
            servers.into_iter().map(engine_at).collect()
        });
        let cost = self.annotation(COST_ANNOTATION);
        EnginePod {
            name: format!("{}/{}", self.metadata.namespace, self.metadata.name),
            uid: self.metadata.uid.clone(),
            node: self.spec.node_name.clone(),
            state: self.state(),
            engines,
            note: ports.doubt(pool, &config.port),
            deletion_cost: cost.and_then(|cost| cost.parse().ok()).unwrap_or(0),
            hands_over: containers.chain(self.sidecars()).any(|container| {
                let hook = &container.lifecycle["preStop"];
                hook.to_string().contains("/cairn/drain")
            }),
            member: self.member(),
            indexes: may_share.then(|| INDEX_LABELS.map(|label| self.label(label)?.parse().ok())),
        }
    }

    /// The name of the Pod's node; empty until scheduled.
    pub(super) fn node(&self) -> &str {
        &self.spec.node_name
    }

    /// The native sidecars: init containers that keep running.
    fn sidecars(&self) -> impl Iterator<Item = &Container> {
        let all = self.spec.init_containers.iter().flatten();
        all.filter(|container| container.restart_policy.as_deref() == Some("Always"))
    }

    fn member(&self) -> Option<SetMember> {
        let [set, group] = SET_LABELS.map(|label| self.label(label).map(str::to_owned));
        Some(SetMember {
            group: SetGroup {
                namespace: self.metadata.namespace.clone(),
                labels: [set?, group?],
            },
            is_leader: self.label(MEMBER_LABEL)? == "0",
            address: self.address().ok(),
        })
    }

    fn label(&self, name: &str) -> Option<&str> {
        self.metadata.labels.as_ref()?.get(name).map(String::as_str)
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }

    fn state(&self) -> PodState {
        let conditions = self.status.conditions.as_deref().unwrap_or_default();
        let is_ready = |condition: &Condition| condition.kind == "Ready" && condition.status == "True";
        if matches!(self.status.phase.as_str(), "Succeeded" | "Failed") {
            PodState::Ended
        } else if self.metadata.deletion_timestamp.is_some() {
            PodState::Terminating
        } else if !conditions.iter().any(is_ready) {
            PodState::NotReady
        } else if self.label(DRAIN_LABEL) == Some("true") {
            PodState::Draining
        } else {
            PodState::Ready
        }
    }

    fn address(&self) -> Result<IpAddr, String> {
        let ip = self.status.pod_ip.parse();
        ip.map_err(|_| "it has no address yet".to_owned())
    }

    fn ipv4_address(&self) -> Option<Ipv4Addr> {
        let all = self.status.pod_ips.iter().flatten();
        all.filter_map(|own| own.ip.parse::<Ipv4Addr>().ok())
            .find(|ip| !ip.is_link_local())
    }

    fn engine_at(
        &self,
        address: SocketAddr,
        bootstrap: Option<u16>,
        peer: Option<u16>,
        config: &KubernetesConfig,
    ) -> Result<EngineConfig, String> {
        let (mut engine, section) = match self.annotation(SETTINGS_ANNOTATION) {
            Some(text) => (with_annotation(&config.engine, text)?, SETTINGS_ANNOTATION),
            None => (config.engine.clone(), "kubernetes.engine"),
        };
        let scheme = if engine.ca_file.is_some() { "https" } else { "http" };
        engine.url = format!("{scheme}://{address}");
        if engine.role == RoleConfig::Auto {
            engine.role = self.role()?;
        }
        if let Some(port) = bootstrap.filter(|_| engine.role == RoleConfig::Prefill) {
            engine.bootstrap = Some(SocketAddr::new(address.ip(), port).to_string());
        }
        engine.peer_address = peer.map(PeerAddress::on_own_host).or(engine.peer_address);
        let labelled = REVISION_LABELS.into_iter().filter_map(|label| self.label(label));
        let names = [config.engine.revision.as_str()].into_iter().chain(labelled);
        engine.revision = names.filter(|name| !name.is_empty()).collect::<Vec<_>>().join("+");
        let domains = [self.label(DOMAIN_LABEL).unwrap_or_default(), &self.node_domain];
        if let Some(domain) = domains.into_iter().find(|name| !name.is_empty()) {
            engine.transfer_domain = domain.to_owned();
        }
        // With a fixed port, an engine's event sockets listen only on IPv4.
        if address.is_ipv6() {
            engine.rank_hosts.extend(self.ipv4_address().map(|ip| ip.to_string()));
        }
        if let [Some(set), Some(group)] = SET_LABELS.map(|label| self.label(label)) {
            engine.pod_group = format!("{}/{set}-{group}", self.metadata.namespace);
        }
        engine.is_follower = self.member().is_some_and(|member| !member.is_leader);
        engine.lockstep = self.lockstep()?.unwrap_or(engine.lockstep);
        engine.validate(section).map_err(|error| error.to_string())?;
        Ok(engine)
    }

    /// The lockstep setting in the Pod's label, if any. A group name is local to the namespace.
    fn lockstep(&self) -> Result<Option<LockstepSetting>, String> {
        let label = self.label(LOCKSTEP_LABEL).filter(|value| !value.is_empty());
        let setting = label.map(str::parse).transpose();
        Ok(
            match setting.map_err(|error| format!("in its label {LOCKSTEP_LABEL}, {error}"))? {
                Some(LockstepSetting::Named(name)) => {
                    Some(LockstepSetting::Named(format!("{}/{name}", self.metadata.namespace)))
                }
                other => other,
            },
        )
    }

    /// The role in llm-d's label; `Auto` without the label.
    fn role(&self) -> Result<RoleConfig, String> {
        match self.label(ROLE_LABEL) {
            None | Some("") => Ok(RoleConfig::Auto),
            Some("prefill" | "encode-prefill") => Ok(RoleConfig::Prefill),
            Some("decode") => Ok(RoleConfig::Decode),
            Some("both" | "prefill-decode" | "encode-prefill-decode") => Ok(RoleConfig::Both),
            Some(other) => Err(format!(
                "its label {ROLE_LABEL} is {other:?}, and Cairn sends requests only to engines for prefill and decode"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let mut pod = json!({
            "metadata": {"name": "vllm-0", "namespace": "ml", "uid": "u1", "resourceVersion": "7",
                         "labels": {"llm-d.ai/inference-serving": "true"}, "annotations": {}},
            "spec": {"nodeName": "node-1", "containers": [
                {"name": "tools"},
                {"name": "vllm", "ports": [{"name": "side", "containerPort": 53, "protocol": "UDP"},
                                           {"name": "http", "containerPort": 8200, "protocol": "TCP"},
                                           {"name": "nixl", "containerPort": 5600, "protocol": "TCP"}]}]},
            "status": {"phase": "Running", "podIP": "10.1.2.3",
                       "conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "True"}]},
        });
        change(&mut pod);
        serde_json::from_value(pod).unwrap()
    }

    fn engine(change: impl FnOnce(&mut Value)) -> Result<EngineConfig, String> {
        Ok(pod(change)
            .engines(&KubernetesConfig::default(), None)
            .engines?
            .remove(0))
    }

    #[test]
    fn port_of_a_native_sidecar_counts_only_if_named() {
        let url = |port: &str| {
            let found = engine(|p| {
                p["metadata"]["annotations"]["cairn/port"] = json!(port);
                p["spec"]["containers"] = json!([{"name": "engine"}]);
                p["spec"]["initContainers"] = json!([
                    {"ports": [{"name": "setup", "containerPort": 7000}]},
                    {"restartPolicy": "Always", "ports": [{"name": "proxy", "containerPort": 7001}]},
                ]);
            });
            found.ok().map(|engine| engine.url)
        };
        assert_eq!(url("proxy").unwrap(), "http://10.1.2.3:7001");
        assert_eq!(url("").unwrap(), "http://10.1.2.3:8000");
        assert_eq!(url("setup"), None);
    }

    #[test]
    fn state_follows_readiness_and_deletion() {
        let check = |change: fn(&mut Value), expected| {
            assert_eq!(pod(change).engines(&KubernetesConfig::default(), None).state, expected);
        };
        check(|_| (), PodState::Ready);
        check(
            |p| p["status"]["conditions"][1]["status"] = json!("False"),
            PodState::NotReady,
        );
        check(|p| p["status"]["conditions"] = json!(null), PodState::NotReady);
        check(
            |p| p["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"),
            PodState::Terminating,
        );
        check(
            |p| p["metadata"]["labels"][DRAIN_LABEL] = json!("true"),
            PodState::Draining,
        );
        check(
            |p| p["metadata"]["labels"][DRAIN_LABEL] = json!("false"),
            PodState::Ready,
        );
        check(|p| p["status"]["phase"] = json!("Failed"), PodState::Ended);
    }

    #[test]
    fn port_comes_from_annotation_then_configuration_then_first_tcp_port() {
        let url = |change: fn(&mut Value), configured: &str| {
            let config = KubernetesConfig {
                port: configured.to_owned(),
                ..KubernetesConfig::default()
            };
            let engines = pod(change).engines(&config, None).engines;
            engines.map(|engines| engines[0].url.clone())
        };
        let at = |port: u16| Ok(format!("http://10.1.2.3:{port}"));
        assert_eq!(url(|_| (), ""), at(8200));
        assert_eq!(url(|_| (), "nixl"), at(5600));
        assert_eq!(url(|_| (), "9000"), at(9000));
        let annotated = |p: &mut Value| p["metadata"]["annotations"]["cairn/port"] = json!("http");
        assert_eq!(url(annotated, "9000"), at(8200));
        assert_eq!(url(|p| p["spec"]["containers"] = json!(null), ""), at(8000));
        let missing = url(|_| (), "web").unwrap_err();
        assert!(
            missing.contains("\"web\"") && missing.contains("http, nixl"),
            "{missing}"
        );
        assert!(url(|_| (), "0").is_err() && url(|_| (), "65536").is_err());
    }

    #[test]
    fn llm_d_role_label_sets_the_role() {
        let role = |name: &str| engine(|p| p["metadata"]["labels"]["llm-d.ai/role"] = json!(name)).map(|e| e.role);
        assert_eq!(role("prefill"), Ok(RoleConfig::Prefill));
        assert_eq!(role("decode"), Ok(RoleConfig::Decode));
        assert_eq!(role("prefill-decode"), Ok(RoleConfig::Both));
        assert!(role("encode").unwrap_err().contains("llm-d.ai/role"));
        assert_eq!(engine(|_| ()).unwrap().role, RoleConfig::Auto);
    }

    #[test]
    fn named_port_is_the_bootstrap_server_of_a_single_prefill_engine() {
        let bootstrap = |role: &str, servers: &str| {
            let change = |p: &mut Value| {
                p["metadata"]["labels"][ROLE_LABEL] = json!(role);
                p["metadata"]["annotations"]["cairn/port"] = json!(servers);
                p["spec"]["containers"][1]["ports"][2] = json!({"name": "kv-bootstrap", "containerPort": 8998});
            };
            engine(change).unwrap().bootstrap
        };
        assert_eq!(bootstrap("prefill", "8200").unwrap(), "10.1.2.3:8998");
        assert_eq!(bootstrap("decode", "8200").or(bootstrap("prefill", "8200-8201")), None);
    }

    #[test]
    fn peer_port_holds_for_every_role_besides_the_bootstrap_port() {
        for role in ["prefill", "decode"] {
            let change = |p: &mut Value| {
                p["metadata"]["labels"][ROLE_LABEL] = json!(role);
                p["spec"]["containers"][1]["ports"][2] = json!({"name": "kv-peer", "containerPort": 6000});
            };
            let engine = engine(change).unwrap();
            assert_eq!(
                (engine.peer_address.as_deref(), engine.bootstrap),
                (Some("*:6000"), None)
            );
        }
        assert_eq!(engine(|_| ()).unwrap().peer_address, None);
    }

    #[test]
    fn pod_label_precedes_node_label_and_setting() {
        let mut config = KubernetesConfig::default();
        config.engine.transfer_domain = "setting".into();
        for (label, node, expected) in [("pod", "node", "pod"), ("", "node", "node"), ("", "", "setting")] {
            let mut pod = pod(|p| p["metadata"]["labels"][DOMAIN_LABEL] = json!(label));
            pod.node_domain = node.into();
            assert_eq!(pod.engines(&config, None).engines.unwrap()[0].transfer_domain, expected);
        }
    }

    #[test]
    fn events_of_a_dual_stack_pod_are_read_over_ipv4() {
        let hosts = |ips: &[&str]| {
            let found = engine(|p| {
                p["status"]["podIP"] = json!(ips[0]);
                p["status"]["podIPs"] = ips.iter().map(|ip| json!({"ip": ip})).collect();
            });
            found.unwrap().rank_hosts
        };
        assert_eq!(hosts(&["fd00::7", "10.0.0.7"]), ["10.0.0.7"]);
        assert!(hosts(&["fd00::7"]).is_empty() && hosts(&["10.0.0.7", "fd00::7"]).is_empty());
    }

    #[test]
    fn labels_name_the_revision() {
        let revision = |labels: Value| engine(|p| p["metadata"]["labels"] = labels).unwrap().revision;
        assert_eq!(revision(json!({})), "");
        assert_eq!(revision(json!({"disaggregatedset.x-k8s.io/revision": "7f3a"})), "7f3a");
        let both = json!({"disaggregatedset.x-k8s.io/revision": "7f3a", "cairn/revision": "v2"});
        assert_eq!(revision(both), "v2+7f3a");
    }

    #[test]
    fn labels_name_the_group() {
        let of = |labels: Value| engine(|p| p["metadata"]["labels"] = labels).map(|e| (e.lockstep, e.pod_group));
        let in_set = json!({SET_LABELS[0]: "wide", SET_LABELS[1]: "2"});
        assert_eq!(of(in_set), Ok((LockstepSetting::Auto, "ml/wide-2".into())));
        let labelled = |value: &str| of(json!({LOCKSTEP_LABEL: value})).map(|(setting, _)| setting);
        assert_eq!(labelled("false"), Ok(LockstepSetting::Fixed(false)));
        assert_eq!(labelled("a"), Ok(LockstepSetting::Named("ml/a".into())));
        assert!(labelled("yes").unwrap_err().contains(LOCKSTEP_LABEL));
    }

    #[test]
    fn annotation_replaces_only_the_settings_it_names() {
        let mut config = KubernetesConfig::default();
        config.engine.stages = Some(2);
        config.engine.max_num_seqs = Some(64);
        let with = |text: &str| {
            let annotated = pod(|p| p["metadata"]["annotations"][SETTINGS_ANNOTATION] = json!(text));
            annotated.engines(&config, None).engines.map(|mut all| all.remove(0))
        };
        let own = with(r#"{"stages": 4, "multimodal": true, "events": {"endpoint": "tcp://*:6000"}}"#).unwrap();
        assert_eq!(
            (own.stages, own.max_num_seqs, own.multimodal),
            (Some(4), Some(64), true)
        );
        assert_ne!(own.events, config.engine.events);
        assert_eq!(with("{}").unwrap().stages, Some(2));
        for (text, fault) in [
            ("stages = 4", "write JSON"),
            (r#"{"stage": 4}"#, "max_num_seqs"),
            (r#"{"ranks": 0}"#, "ranks"),
            (r#"{"api_key_file": "token"}"#, "api_key_file"),
            (r#"{"advertise": "http://127.0.0.1:1"}"#, "advertise"),
            (r#"{"events": {"endpoint": "tcp://127.0.0.1:1"}}"#, "the Pod itself"),
            (r#"{"events": {"endpoint": "tcp://*:1", "bind": true}}"#, "bind"),
        ] {
            let error = with(text).unwrap_err();
            assert!(error.contains(SETTINGS_ANNOTATION) && error.contains(fault), "{error}");
        }
    }

    /// The ports and notes of Pods that all name 9000 to 9002, and have these values in one label.
    fn divided(label: &str, values: &[&str], change: fn(&mut Value)) -> Vec<String> {
        let mut table = crate::discovery::kubernetes::PodTable::new(1);
        for (uid, value) in values.iter().enumerate() {
            let sharing = pod(|p| {
                p["metadata"]["uid"] = json!(uid.to_string());
                p["metadata"]["labels"][SET_LABELS[1]] = json!("1");
                p["metadata"]["labels"][label] = json!(value);
                p["metadata"]["annotations"]["cairn/port"] = json!("9000-9002");
                p["spec"]["hostNetwork"] = json!(true);
                change(p);
            });
            table.put(0, sharing.engines(&KubernetesConfig::default(), None));
        }
        let show = |pod: &EnginePod| {
            let digits = pod.configs().filter_map(|engine| engine.url.chars().last());
            digits.chain(pod.note.iter().map(|_| '?')).collect()
        };
        table.with_own_ports().pods().map(show).collect()
    }

    #[test]
    fn index_divides_the_ports_that_pods_share() {
        for label in INDEX_LABELS {
            assert_eq!(divided(label, &["2", "0", "1"], |_| ()), ["2", "0", "1"]);
            assert_eq!(divided(label, &["0", "2"], |_| ()), ["01", "12"]);
            assert_eq!(divided(label, &["1"], |_| ()), ["012"]);
            assert_eq!(divided(label, &["0", "3"], |_| ()), ["012?", "012?"]);
        }
        assert_eq!(divided("app", &["0", "1"], |_| ()), ["012?", "012?"]);
    }

    #[test]
    fn pods_that_cannot_share_ports_keep_them_all() {
        let own_network = |p: &mut Value| p["spec"]["hostNetwork"] = json!(false);
        let declared = |p: &mut Value| {
            p["spec"]["containers"][1]["ports"] = (9000..=9002).map(|port| json!({"containerPort": port})).collect();
        };
        assert_eq!(divided(SET_LABELS[1], &["0", "1"], own_network), ["012", "012"]);
        assert_eq!(divided(SET_LABELS[1], &["0", "1"], declared), ["012", "012"]);
    }

    #[test]
    fn addresses_of_both_families_are_accepted() {
        let url = |ip: &str| engine(|p| p["status"]["podIP"] = json!(ip)).map(|engine| engine.url);
        assert_eq!(url("fd00::7").unwrap(), "http://[fd00::7]:8200");
        assert!(url("").unwrap_err().contains("no address"));
        assert!(url("example.org").is_err());
    }

    #[test]
    fn bookmark_without_containers_is_a_valid_pod() {
        let bookmark = json!({"kind": "Pod", "metadata": {"resourceVersion": "12", "creationTimestamp": null},
                              "spec": {"containers": null}, "status": {}});
        let pod: Pod = serde_json::from_value(bookmark).unwrap();
        assert_eq!(pod.metadata.resource_version, "12");
    }
}
