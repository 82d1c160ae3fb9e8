//! Peer fetch with the `p2p` tier of vLLM's offloading connector (`v1/kv_offload/tiering/p2p`).

use cairn_index::Role;
use serde_json::{Value, json};

use crate::peer_fetch::PeerFetch;

/// The size of the CPU cache in the suggested flag: 64 GiB.
const CPU_BYTES: u64 = 64 << 30;

pub(in crate::dialects) const PEER_FETCH: PeerFetch = PeerFetch {
    default_port: 5710,
    flag,
    source,
    chunk_settings: "--block-size, and the same block_size or blocks_per_chunk in their connector",
    equal_settings: "--model, --dtype, parallelism, chunk size and PYTHONHASHSEED",
    tier_name: "p2p",
};

fn flag(host: &str, port: u16, role: Role) -> String {
    // Generated tokens are offloaded too, because the next turn of a conversation has them in its prompt.
    let tier = format!(
        r#"{{"kv_connector":"OffloadingConnector","kv_role":"kv_both","kv_connector_extra_config":{{"spec_name":"TieringOffloadingSpec","cpu_bytes_to_use":{CPU_BYTES},"offload_prompt_only":false,"secondary_tiers":[{{"type":"p2p","host":"{host}","port":{port}}}]}}}}"#
    );
    let with_transfers = |role: &str| {
        format!(
            r#"{{"kv_connector":"MultiConnector","kv_role":"kv_both","kv_load_failure_policy":"recompute","kv_connector_extra_config":{{"connectors":[{{"kv_connector":"NixlConnector","kv_role":"{role}"}},{tier}]}}}}"#
        )
    };
    let config = match role {
        Role::Prefill => with_transfers("kv_producer"),
        Role::Decode => with_transfers("kv_consumer"),
        Role::Both | Role::Store => tier,
    };
    format!("--kv-transfer-config '{config}'")
}

fn source(host: &str, port: u16, id: &str) -> (&'static str, Value) {
    let source = json!({"kv_request_id": id, "remote_host": host, "remote_port": port});
    ("remote_kv_source", source)
}
