//! Bodies that LMCache's servers send: complete bodies are read, damaged bodies give an error in limited memory.

use cairn_testkit::heap;

use cairn_index_node::testing::{Events, Lookup, Registration};
use cairn_testkit::damage::each_damaged;

const EVENTS: &str = include_str!("../../../../fuzz/seeds/lmcache_events/store");
const LOOKUP: &str = include_str!("../../../../fuzz/seeds/lmcache_events/lookup");
const INSTANCE: &str = include_str!("../../../../fuzz/seeds/lmcache_events/instance");

#[test]
fn damaged_bodies_are_rejected_in_limited_memory() {
    let events: Events = serde_json::from_str(EVENTS).unwrap();
    let entry = &events.batches[0].entries[0];
    assert_eq!(
        (entry.key.hash(), entry.token_ids.len(), entry.token_offset),
        (Some(0xff), 3, 0)
    );
    assert_eq!(
        serde_json::from_str::<Lookup>(LOOKUP).unwrap().keys,
        std::slice::from_ref(&entry.key)
    );
    assert_eq!(serde_json::from_str::<Registration>(INSTANCE).unwrap().http_port, 8080);
    let samples = [EVENTS, LOOKUP, INSTANCE].map(str::as_bytes);
    each_damaged(&samples, 3_000, |bytes| {
        heap::within(heap::memory_for(bytes), || {
            let events = serde_json::from_slice::<Events>(bytes);
            for entry in events
                .iter()
                .flat_map(|events| &events.batches)
                .flat_map(|batch| &batch.entries)
            {
                assert!(
                    entry
                        .key
                        .hash()
                        .is_none_or(|_| !entry.key.chunk_hash_hex.starts_with('-'))
                );
            }
            let _ = serde_json::from_slice::<Lookup>(bytes);
            let _ = serde_json::from_slice::<Registration>(bytes);
        });
    });
}
