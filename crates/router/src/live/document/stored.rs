//! The stored form of the documents: JSON with the number of its format.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// First version of the documents, and of the file in which a router keeps them.
pub(crate) const FORMAT: u32 = 1;

pub(crate) fn encode(document: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("all keys of the documents are texts")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8], latest: u32) -> Result<T, String> {
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    // The library's own text may quote a secret.
    let damaged = |error: serde_json::Error| format!("it is damaged at byte {}", error.column());
    match serde_json::from_slice::<Head>(bytes).map_err(damaged)?.format {
        found if (FORMAT..=latest).contains(&found) => serde_json::from_slice(bytes).map_err(damaged),
        found => Err(format!(
            "it has the format {found}, and this release reads {latest}; upgrade this program"
        )),
    }
}
