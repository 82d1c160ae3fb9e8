//! The settings that decide the bytes of a page in a storage backend, and that the page's key lacks.

use serde_json::Value;

use super::server_info::ServerInfo;

/// No backend's keys have these.
const FORMAT: [&str; 6] = [
    "hicache_mem_layout",
    "enable_page_major_kv_layout",
    "cp_kv_layout",
    "indexer_kv_cache_dtype",
    "quantization",
    "quantization_param_path",
];
/// The names of files have these, or what follows from them.
const IN_FILE_NAMES: [&str; 2] = ["dtype", "pp_size"];
/// The same. They decide which heads a rank has.
const SHARDING: [&str; 5] = [
    "tp_size",
    "enable_dp_attention",
    "attn_dp_size",
    "attn_cp_size",
    "dcp_size",
];

/// The settings that differ from their defaults. `extra` is the backend's extra configuration.
pub(super) fn of(info: &ServerInfo, has_files: bool, extra: &Value) -> String {
    let mut fields = Vec::from(FORMAT);
    // With these options, engines of unequal tensor parallelism are meant to share pages.
    let is_resharded = !extra["tp_lcm_size"].is_null() || info.text("hicache_storage_key_scheme") == Some("unified");
    if !has_files {
        fields.extend(IN_FILE_NAMES);
    }
    if !has_files && !is_resharded {
        fields.extend(SHARDING);
        // Otherwise the ranks are replicas.
        fields.extend((info.get("enable_dp_attention") == true).then_some("dp_size"));
    }

    let is_default =
        |value: &Value| value.is_null() || value == false || value == 1 || value == "auto" || value == "page_first";
    let chosen = fields.into_iter().filter(|field| !is_default(info.get(field)));
    Vec::from_iter(chosen.map(|field| format!("{field}={}", info.get(field)))).join(" ")
}
