//! When each tenant's key was last used, by all routers together.

use std::collections::BTreeMap;

use cairn_cli::output;
use cairn_router::pages::keys::KeyUse;
use serde_json::{Value, json};

use crate::history::time;

/// Maximum number of keys that are printed as text.
const KEYS_SHOWN: usize = 50;

/// The uses by tenant and key.
#[derive(Default)]
pub(super) struct KeyUses(BTreeMap<(String, String), KeyUse>);

impl KeyUses {
    /// Adds routers' lists. A key is known from when every router has watched it.
    pub(super) fn add(&mut self, list: Vec<KeyUse>) {
        for mut own in list {
            let name = (own.tenant.clone(), own.key.clone());
            if let Some(other) = self.0.get(&name) {
                own.last_used_s = own.last_used_s.max(other.last_used_s);
                own.known_since_s = own.known_since_s.max(other.known_since_s);
            }
            self.0.insert(name, own);
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let one = |own: &KeyUse| json!({"tenant": own.tenant, "key": own.key, "last_used": own.last_used_s.map(date), "known_since": date(own.known_since_s)});
        self.0.values().map(one).collect()
    }

    /// Prints the keys that were unused for longest.
    pub(super) fn print(&self) {
        if self.0.is_empty() {
            return;
        }
        let mut all = Vec::from_iter(self.0.values());
        all.sort_by_key(|own| own.last_used_s);

        let mut rows = vec![
            ["TENANT", "KEY", "LAST USED", "KNOWN SINCE"]
                .map(str::to_owned)
                .to_vec(),
        ];
        rows.extend(all.iter().take(KEYS_SHOWN).map(|own| {
            let last_used = own.last_used_s.map_or_else(|| "not since".to_owned(), date);
            vec![own.tenant.clone(), own.key.clone(), last_used, date(own.known_since_s)]
        }));
        output::line("\nKeys, by the routers that run now");
        output::table(&rows);
        if let Some(more @ 1..) = all.len().checked_sub(KEYS_SHOWN) {
            output::line(format!("and {more} more, which --json lists"));
        }
    }
}

fn date(seconds: u64) -> String {
    time(seconds.saturating_mul(1_000))
}
