//! The flags that give a vLLM engine its KV connectors.
//!
//! An engine has one connector. `--kv-offloading-size` silently replaces the one in `--kv-transfer-config`, and only
//! the last `--kv-transfer-config` counts. So several connectors must be the children of one `MultiConnector`.

use cairn_replay::Options;

/// Lets a request succeed if its blocks can't be loaded. vLLM reads the member only in the outermost connector.
const RECOMPUTE: &str = r#","kv_load_failure_policy":"recompute""#;

/// The directory in each host's CPU memory, and the one on a file system that all hosts have.
pub const HOST_DIRECTORY: &str = "/dev/shm/cairn-tier";
pub const POOL_DIRECTORY: &str = "/mnt/cairn-tier";
/// The name of the engines' revision, and so of their subdirectory below that of their pool.
pub const REVISION: &str = "v1";
/// Loads pass through the engine's buffer, so it has space for a long prompt.
const BUFFER_TOKENS: u64 = 131_072;
/// Tokens in a file. `blocks_per_chunk` would count blocks, whose size depends on vLLM's release and on the model.
const FILE_SIZE: &str = r#""block_size":256"#;

/// A KV connector of vLLM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Connector {
    /// Sends the blocks of a prefill engine.
    Producer,
    /// Fetches blocks for a decode engine.
    Consumer,
    /// The engine's own CPU tier, with its size in bytes per data-parallel rank.
    Offloading(u64),
    /// The same, with peer fetch.
    Peers(u64),
    /// Directories, which the engine reads and writes through a buffer in CPU memory.
    Directories(Directories),
}

/// Where an engine's `p2p` tier listens. The user replaces the host.
pub const PEER_HOST: &str = "ENGINE-IP";
pub const PEER_PORT: u16 = 5_710;

/// The directories of an engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Directories {
    /// Size of the buffer per data-parallel rank.
    buffer_bytes: u64,
    pub of_host: bool,
    pub of_pool: bool,
    /// A decode engine only writes, because it would load the files before each transfer.
    is_decode: bool,
    has_peers: bool,
}

impl Directories {
    /// The paths, the nearest first.
    pub fn paths(self) -> impl Iterator<Item = &'static str> {
        let of_host = self.of_host.then_some(HOST_DIRECTORY);
        of_host.into_iter().chain(self.of_pool.then_some(POOL_DIRECTORY))
    }

    fn members(self) -> String {
        let access = if self.is_decode {
            r#","access_mode":"write""#
        } else {
            ""
        };
        let tier = |path| format!(r#"{{"type":"fs","root_dir":"{path}/POOL/{REVISION}"{access}}}"#);
        let tiers = self.has_peers.then(peer_tier).into_iter().chain(self.paths().map(tier));
        let buffer = format!(r#""cpu_bytes_to_use":{},{FILE_SIZE}"#, self.buffer_bytes);
        tiering(&buffer, &Vec::from_iter(tiers).join(","))
    }
}

fn peer_tier() -> String {
    format!(r#"{{"type":"p2p","host":"{PEER_HOST}","port":{PEER_PORT}}}"#)
}

/// The members that put secondary `tiers` behind a `buffer` in CPU memory.
fn tiering(buffer: &str, tiers: &str) -> String {
    format!(
        "\"spec_name\":\"TieringOffloadingSpec\",{buffer},\"offload_prompt_only\":false,\n  \"secondary_tiers\":[{tiers}]"
    )
}

impl Connector {
    /// The connector for the tiers of a simulated fleet. `own_bytes` is the size of a rank's own tier, unless the CPU tier is a directory.
    pub fn of_tiers(options: &Options, own_bytes: Option<u64>, kv_bytes_per_token: u64) -> Option<Self> {
        let directories = Directories {
            buffer_bytes: own_bytes.unwrap_or(BUFFER_TOKENS.saturating_mul(kv_bytes_per_token)),
            of_host: options.cpu_tokens > 0 && own_bytes.is_none(),
            of_pool: options.shared_tokens > 0,
            is_decode: false,
            has_peers: options.peer_fetch,
        };
        match directories.paths().next() {
            Some(_) => Some(Self::Directories(directories)),
            None if options.peer_fetch => own_bytes.map(Self::Peers),
            None => own_bytes.map(Self::Offloading),
        }
    }

    /// The same tiers on a decode engine.
    pub fn for_decode(self) -> Self {
        match self {
            Self::Directories(directories) => Self::Directories(Directories {
                is_decode: true,
                ..directories
            }),
            Self::Producer | Self::Consumer | Self::Offloading(_) | Self::Peers(_) => self,
        }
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
            Self::Peers(bytes) => {
                let extra = tiering(&format!(r#""cpu_bytes_to_use":{bytes}"#), &peer_tier());
                object("OffloadingConnector", "kv_both", policy, Some(&extra))
            }
            Self::Directories(directories) => {
                object("OffloadingConnector", "kv_both", policy, Some(&directories.members()))
            }
        }
    }
}

/// The flags for all connectors of an engine. The engine loads a prompt from the first connector that has some of it.
pub fn flags(connectors: &[Connector]) -> String {
    let needs_recompute = connectors.contains(&Connector::Consumer);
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

/// What the user must do so that an engine starts with these `flags`, as sentences that each begin with a full stop.
pub fn prerequisites(flags: &str) -> String {
    let needs_nixl = flags.contains("NixlConnector") || flags.contains(PEER_HOST);
    let nixl = needs_nixl.then_some(". Install the Python package `nixl` next to vLLM");
    let has_buffer = flags.contains("cpu_bytes_to_use") || flags.contains("--kv-offloading-size");
    let space = has_buffer.then_some(". /dev/shm needs space for each rank's CPU cache");
    let hybrid = flags
        .contains(FILE_SIZE)
        .then_some(". Remove `block_size` if vLLM rejects it, as with most Mamba models");
    [nixl, space, hybrid].into_iter().flatten().collect()
}

fn object(name: &str, role: &str, policy: &str, extra: Option<&str>) -> String {
    let extra = extra.map(|members| format!(r#","kv_connector_extra_config":{{{members}}}"#));
    let extra = extra.unwrap_or_default();
    format!(r#"{{"kv_connector":"{name}","kv_role":"{role}"{policy}{extra}}}"#)
}
