//! The flags that give a vLLM engine its KV connectors.
//!
//! An engine has one connector. `--kv-offloading-size` silently replaces the one in `--kv-transfer-config`, and only
//! the last `--kv-transfer-config` counts. So several connectors must be the children of one `MultiConnector`.

use cairn_replay::Options;

/// Lets a request succeed if its blocks can't be loaded. vLLM reads the member only in the outermost connector.
const RECOMPUTE: &str = r#","kv_load_failure_policy":"recompute""#;

/// A KV connector of vLLM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Connector {
    /// Sends the blocks of a prefill engine.
    Producer,
    /// Fetches blocks for a decode engine.
    Consumer,
    /// The engine's own CPU tier, with its size in bytes per data-parallel rank.
    Offloading(u64),
    /// LMCache's server on the engine's host.
    Lmcache,
}

impl Connector {
    /// The connectors for the tiers of a simulated fleet, the nearest first. `own_bytes` is the size of a rank's own tier.
    pub fn of_tiers(options: &Options, own_bytes: u64) -> Vec<Self> {
        let has_tier = options.cpu_tokens > 0;
        let has_own = has_tier && options.engines_per_host == 1;
        let has_shared = (has_tier && !has_own) || options.shared_tokens > 0;
        let own = has_own.then_some(Self::Offloading(own_bytes));
        own.into_iter().chain(has_shared.then_some(Self::Lmcache)).collect()
    }

    fn needs_recompute(self) -> bool {
        matches!(self, Self::Consumer | Self::Lmcache)
    }

    /// The JSON object, with `policy` among the members.
    fn json(self, policy: &str) -> String {
        match self {
            Self::Producer => object("NixlConnector", "kv_producer", policy, None),
            Self::Consumer => object("NixlConnector", "kv_consumer", policy, None),
            Self::Offloading(bytes) => {
                let extra = format!(r#""cpu_bytes_to_use":{bytes}"#);
                object("OffloadingConnector", "kv_both", policy, Some(&extra))
            }
            Self::Lmcache => {
                let extra = r#""lmcache.mp.host":"tcp://127.0.0.1","lmcache.mp.port":5555"#;
                object("LMCacheMPConnector", "kv_both", policy, Some(extra))
            }
        }
    }
}

/// The flags for all connectors of an engine. The engine loads a prompt from the first connector that has some of it.
pub fn flags(connectors: &[Connector]) -> String {
    let needs_recompute = connectors.iter().any(|connector| connector.needs_recompute());
    let policy = if needs_recompute { RECOMPUTE } else { "" };
    let config = match connectors {
        [Connector::Offloading(bytes)] => {
            let gib = *bytes as f64 / f64::from(1 << 30);
            return format!("--kv-offloading-backend native --kv-offloading-size {gib}");
        }
        [only] => only.json(policy),
        several => {
            let children: Vec<String> = several.iter().map(|child| child.json("")).collect();
            let extra = format!("\"connectors\":[\n  {}]", children.join(",\n  "));
            object("MultiConnector", "kv_both", policy, Some(&extra))
        }
    };
    format!("--kv-transfer-config '{config}'")
}

fn object(name: &str, role: &str, policy: &str, extra: Option<&str>) -> String {
    let extra = extra.map(|members| format!(r#","kv_connector_extra_config":{{{members}}}"#));
    let extra = extra.unwrap_or_default();
    format!(r#"{{"kv_connector":"{name}","kv_role":"{role}"{policy}{extra}}}"#)
}
