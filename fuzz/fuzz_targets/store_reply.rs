//! Replies and events of a store, in parts of any size.
#![no_main]

use cairn_agent::testing::decode_resp;
use cairn_fuzz::{memory_for, parts, within};
use cairn_testkit::damage::decode_parts;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let (parts, whole) = parts(data);
    let in_parts = within(memory_for(data), || decode_parts(&parts, decode_resp));
    assert_eq!(in_parts, decode_parts(&[whole], decode_resp));
});
