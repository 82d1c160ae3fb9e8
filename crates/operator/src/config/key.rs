//! `cairn config key`: makes a tenant's key, and the entry that admits it.

use cairn_cli::output;
use serde_json::json;

/// Prints a new key and its entry.
pub fn make(name: &str, as_json: bool) -> anyhow::Result<()> {
    // The start tells the key from its hash. A key file with over 64 characters would let the hash give away the tenant's secret.
    let key = format!("cairn-{}", hex::encode(rand::random::<[u8; 28]>()));
    let entry = cairn_router::key_entry(name, &key).map_err(anyhow::Error::msg)?;
    if as_json {
        output::line(json!({"name": name, "key": key, "entry": entry}).to_string());
    } else {
        output::line(format!("Give this key to its holder. It isn't shown again:\n\n{key}\n"));
        output::line(format!("Add this entry to the tenant's [tenant.keys]:\n\n{entry}"));
    }
    Ok(())
}
