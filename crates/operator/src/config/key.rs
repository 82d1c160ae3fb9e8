//! `cairn config key`: makes a tenant's key, and the entry that admits it.

use cairn_cli::output;
use serde_json::json;

/// Prints a new key and its entry.
pub fn make(name: &str, as_json: bool) -> anyhow::Result<()> {
    let key = hex::encode(rand::random::<[u8; 32]>());
    let entry = cairn_router::key_entry(name, &key).map_err(anyhow::Error::msg)?;
    if as_json {
        output::line(json!({"name": name, "key": key, "entry": entry}).to_string());
    } else {
        output::line(format!("Give this key to its holder. It isn't shown again:\n\n{key}\n"));
        output::line(format!(
            "Add this entry below the tenant's section:\n\n[tenant.keys]\n{entry}"
        ));
    }
    Ok(())
}
