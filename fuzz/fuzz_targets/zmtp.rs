//! Frames from an engine's event socket, in parts of any size.
#![no_main]

use cairn_agent::zmtp::{Decoder, Item};
use cairn_fuzz::{memory_for, parts, within};
use cairn_testkit::damage::decode_parts;
use libfuzzer_sys::fuzz_target;

const MESSAGE_BYTES_MAX: usize = 1_024;

/// Everything up to the first error, and that error.
fn items(parts: &[&[u8]]) -> (Vec<Item>, Option<String>) {
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    decode_parts(parts, |buffer| decoder.decode(buffer))
}

fuzz_target!(|data: &[u8]| {
    let (parts, whole) = parts(data);
    let in_parts = within(memory_for(data), || items(&parts));
    assert_eq!(in_parts, items(&[whole]));
});
