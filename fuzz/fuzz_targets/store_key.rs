//! A key of a store, in LMCache's format.
#![no_main]

use cairn_agent::testing::parse_store_key;
use cairn_fuzz::within;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(key) = within(4_096, || parse_store_key(data)) {
        assert!(key.position < key.count && !key.model.is_empty());
    }
});
