//! At which ports of a Pod there are API servers. With data parallelism, each rank can have a separate server.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::config::MAX_POD_PORTS;

/// Annotation with the ports of the engines' HTTP API, like `kubernetes.port`.
const PORT_ANNOTATION: &str = "cairn/port";
/// Annotations, current and deprecated, with the pool's ports that a Pod serves.
const ACTIVE_ANNOTATIONS: [&str; 2] = ["llm-d.ai/active-ports", "inference.networking.k8s.io/active-ports"];
/// Name of the port of a prefill engine's bootstrap server.
const BOOTSTRAP_PORT: &str = "kv-bootstrap";
/// Name of the port at which other engines fetch cached blocks.
const PEER_PORT: &str = "kv-peer";
/// Port of an engine whose Pod names no port: the default of vLLM.
const DEFAULT_PORT: u16 = 8000;

/// A port of a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    name: String,
    #[serde(rename = "containerPort")]
    number: u16,
    protocol: String,
}

impl Port {
    fn is_tcp(&self) -> bool {
        matches!(&*self.protocol, "" | "TCP")
    }
}

/// A Pod's declared ports and annotations.
pub(super) struct PodPorts<'a> {
    /// The TCP ports of the Pod's containers, and then those of its native sidecars.
    declared: Vec<&'a Port>,
    /// The position of the sidecars' ports.
    sidecars_from: usize,
    annotations: Option<&'a BTreeMap<String, String>>,
}

impl<'a> PodPorts<'a> {
    pub(super) fn new(
        ports: impl Iterator<Item = &'a Port>,
        annotations: Option<&'a BTreeMap<String, String>>,
    ) -> Self {
        let declared = Vec::from_iter(ports.filter(|port| port.is_tcp()));
        Self {
            sidecars_from: declared.len(),
            declared,
            annotations,
        }
    }

    /// Adds the ports of native sidecars. They are never guessed, because service meshes inject such containers.
    pub(super) fn with_sidecars(mut self, ports: impl Iterator<Item = &'a Port>) -> Self {
        self.declared.extend(ports.filter(|port| port.is_tcp()));
        self
    }

    /// The ports of the API servers, at least one. The Pod's annotation overrides the pool's ports, which override
    /// `configured`.
    pub(super) fn servers(&self, pool: Option<&[u16]>, configured: &str) -> Result<Vec<u16>, String> {
        let mut ports = match (self.annotation(PORT_ANNOTATION), pool) {
            (None, Some(pool)) => self.active(pool)?,
            (annotated, _) => match annotated.unwrap_or(configured).trim() {
                "" => self.guessed(),
                list => self.listed(list)?,
            },
        };
        ports.sort_unstable();
        ports.dedup();
        Ok(ports)
    }

    /// Advice if nobody has named the ports, and the Pod seems to have more API servers than were found.
    pub(super) fn doubt(&self, pool: Option<&[u16]>, configured: &str) -> Option<String> {
        let is_named = self.annotation(PORT_ANNOTATION).is_some() || pool.is_some() || !configured.is_empty();
        let &[first] = self.guessed().as_slice() else {
            return None;
        };
        let following = (first..=u16::MAX).take(MAX_POD_PORTS);
        let last = following.take_while(|number| self.is_declared(*number)).last()?;
        (!is_named && last > first).then(|| {
            format!(
                "it has the ports {first} to {last}, and only {first} gets requests; name the ports of its API servers in the \
                 annotation {PORT_ANNOTATION}, as \"{first}-{last}\" or \"{first}\""
            )
        })
    }

    pub(super) fn is_declared(&self, number: u16) -> bool {
        self.declared.iter().any(|port| port.number == number)
    }

    /// The port of the bootstrap server, if named by the Pod.
    pub(super) fn bootstrap(&self) -> Option<u16> {
        let named = self.declared.iter().find(|port| port.name == BOOTSTRAP_PORT);
        named.map(|port| port.number)
    }

    /// The port of rank 0 for peer fetch, if named by the Pod.
    pub(super) fn peer(&self) -> Option<u16> {
        self.named(PEER_PORT).ok()
    }

    fn annotation(&self, name: &str) -> Option<&'a str> {
        self.annotations?.get(name).map(String::as_str)
    }

    fn active(&self, pool: &[u16]) -> Result<Vec<u16>, String> {
        let mut annotations = ACTIVE_ANNOTATIONS.iter();
        let Some((name, list)) = annotations.find_map(|name| Some((name, self.annotation(name)?))) else {
            return Ok(pool.to_vec());
        };
        let is_active = |port: &u16| list.split(',').any(|entry| entry.trim().parse() == Ok(*port));
        let active: Vec<u16> = pool.iter().copied().filter(is_active).collect();
        if active.is_empty() {
            return Err(format!("its annotation {name} names none of its pool's targetPorts"));
        }
        Ok(active)
    }

    /// The first port. If that port is named after a rank, as `vllm-rank0` or `dp0`, also the ports of the other ranks.
    fn guessed(&self) -> Vec<u16> {
        let own = &self.declared[..self.sidecars_from];
        let Some(first) = own.iter().find(|port| port.name != PEER_PORT) else {
            return vec![DEFAULT_PORT];
        };
        let Some(stem) = rank_stem(&first.name) else {
            return vec![first.number];
        };
        let ranks = own.iter().filter(|port| rank_stem(&port.name) == Some(stem));
        ranks.map(|port| port.number).take(MAX_POD_PORTS).collect()
    }

    fn listed(&self, list: &str) -> Result<Vec<u16>, String> {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let number = |text: &str| {
            let number = text.parse::<u16>().ok().filter(|number| *number != 0);
            number.ok_or_else(|| format!("port {text} is outside 1 to 65535"))
        };
        let mut ports = Vec::new();
        for entry in list.split(',').map(str::trim) {
            let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
            if is_number(first) && is_number(last) {
                let range = number(first)?..=number(last)?;
                if range.is_empty() {
                    return Err(format!("the range of ports {entry} is empty"));
                }
                ports.extend(range.take(MAX_POD_PORTS + 1));
            } else {
                ports.push(self.named(entry)?);
            }
            if ports.len() > MAX_POD_PORTS {
                return Err(format!("a Pod can have at most {MAX_POD_PORTS} ports with engines"));
            }
        }
        Ok(ports)
    }

    fn named(&self, name: &str) -> Result<u16, String> {
        let found = self.declared.iter().find(|port| port.name == name && !name.is_empty());
        found.map(|port| port.number).ok_or_else(|| {
            let names: Vec<&str> = self.declared.iter().map(|port| port.name.as_str()).collect();
            format!(
                "it has no port named {name:?} (its ports: {}); name the port of the engine's HTTP API in the annotation \
                 {PORT_ANNOTATION}",
                names.join(", ")
            )
        })
    }
}

/// The name of a rank's port without the rank's number; `None` for other ports.
fn rank_stem(name: &str) -> Option<&str> {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let names_rank = stem.contains("rank") || stem.split('-').any(|word| word == "dp");
    (stem.len() < name.len() && names_rank).then_some(stem)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers and doubt of a Pod with ports such as `http:8000`, and annotations such as `cairn/port=http`.
    fn find(ports: &str, annotation: &str, pool: Option<&[u16]>) -> (Result<Vec<u16>, String>, Option<String>) {
        let port = |(name, number): (&str, &str)| Port {
            name: name.to_owned(),
            number: number.parse().unwrap(),
            protocol: String::new(),
        };
        let ports: Vec<Port> = ports.split(' ').filter_map(|p| p.split_once(':')).map(port).collect();
        let annotations = annotation.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned()));
        let annotations = annotations.into_iter().collect();
        let pod = PodPorts::new(ports.iter(), Some(&annotations));
        (pod.servers(pool, ""), pod.doubt(pool, ""))
    }

    #[test]
    fn pods_of_the_known_guides_need_no_setting() {
        let wide: String = (0..8).map(|rank| format!("vllm-rank{rank}:820{rank} ")).collect();
        for (guide, ports, expected) in [
            ("llm-d, wide", &*format!("{wide}supervisor:8208"), 8200..=8207),
            ("llm-d, prefill", "rank0:8000 rank1:8001 supervisor:8002", 8000..=8001),
            ("llm-d, SGLang", "dp0:8000 dp1:8001 dp2:8002 metrics:9000", 8000..=8002),
            ("no ranks", "udp0:8000 udp1:9000", 8000..=8000),
            ("llm-d, baseline", "modelserver:8000", 8000..=8000),
            (
                "production-stack",
                "http:8000 zmq-port:55555 ucx-port:9999",
                8000..=8000,
            ),
            ("KServe, decode", ":8001", 8001..=8001),
            (
                "KServe, ranks",
                "dp-rank-0:8000 dp-rank-1:8001 dp-supervisor:8002",
                8000..=8001,
            ),
        ] {
            assert_eq!(find(ports, "", None), (Ok(expected.collect()), None), "{guide}");
        }
    }

    #[test]
    fn consecutive_ports_without_ranks_get_advice() {
        let (servers, doubt) = find(":8200 :8201 :8202 :9000", "", None);
        assert_eq!(servers, Ok(vec![8200]));
        assert!(doubt.unwrap().contains("\"8200-8202\""));
        assert_eq!(find(":8200 :8201", "cairn/port=8200", None).1, None);
    }

    #[test]
    fn annotation_takes_names_numbers_and_ranges() {
        let servers = |list: &str| find("my-api:7", &format!("cairn/port={list}"), Some(&[1])).0;
        assert_eq!(servers("8200-8202, my-api,8201"), Ok(vec![7, 8200, 8201, 8202]));
        for invalid in ["9-8", "1-65535", "0-3", "7,", "7-", "web"] {
            servers(invalid).unwrap_err();
        }
    }

    #[test]
    fn active_ports_narrow_those_of_the_pool() {
        let servers = |annotation| find("http:8200", annotation, Some(&[8000, 8001, 8002])).0;
        assert_eq!(servers(""), Ok(vec![8000, 8001, 8002]));
        assert_eq!(servers("llm-d.ai/active-ports=8002, 8000,9"), Ok(vec![8000, 8002]));
        assert_eq!(servers("inference.networking.k8s.io/active-ports=8001"), Ok(vec![8001]));
        assert!(servers("llm-d.ai/active-ports=").unwrap_err().contains("targetPorts"));
    }
}
