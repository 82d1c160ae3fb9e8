//! `--list-profiles`: the profiles of `--timing` and of `cairn engine`, with source and error.

use cairn_cli::output;
use cairn_fleet::engine_model::Profile;
use serde_json::{Value, json};

/// Runs the command.
pub fn list(as_json: bool) {
    if as_json {
        let profiles: Vec<Value> = Profile::all().iter().map(to_json).collect();
        return output::line(json!({"profiles": profiles}).to_string());
    }
    let head = [
        "profile",
        "ranks",
        "KV tokens",
        "kernel error",
        "server error",
        "source",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(Profile::all().iter().map(row));
    output::table(&rows);
    output::line(
        "\nErrors are medians: against measured kernel times, and against the time per output token of measured servers.\n\
         Profiles add the costs of a server to these fits: slower prefills, HTTP, tokenization, and scheduling ahead.\n\
         Several ranks make each step together and speculate. Each has the KV tokens, and all are one engine.\n\
         `cairn replay --show-model --timing PROFILE` prints the costs.",
    );
}

fn to_json(profile: &Profile) -> Value {
    json!({
        "name": profile.name,
        "capacity_tokens": profile.capacity_tokens,
        "kv_bytes_per_token": profile.kv_bytes_per_token,
        "source": profile.source,
        "kernel_error": profile.kernel_error,
        "server_error": profile.server_error,
        "timing": profile.timing,
    })
}

fn row(profile: &Profile) -> Vec<String> {
    let cells = [
        Some(profile.name.to_owned()),
        Some(profile.timing.ranks.to_string()),
        profile.capacity_tokens.map(|tokens| tokens.to_string()),
        profile.kernel_error.map(|error| format!("{:.0} %", error * 100.0)),
        profile.server_error.map(|error| format!("{:+.0} %", error * 100.0)),
        Some(profile.source.to_owned()),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
}
