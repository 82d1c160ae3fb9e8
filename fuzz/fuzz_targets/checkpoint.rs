//! Checkpoints of an agent's sources. The length and checksum are corrected, so that everything after these fields is
//! tested.
#![no_main]

use cairn_fuzz::{memory_for, within};
use cairn_ingest::{Millis, Source};
use cairn_testkit::{damage, rig, sources};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    // The settings of `crates/ingest/tests/golden/checkpoint_v2.bin`.
    let config = || rig::config(&rig::Options::default());
    let bytes = damage::sealed_checkpoint(data);
    let now = Millis(1_000);
    let Ok(mut source) = within(memory_for(data), || Source::restore(config(), now, &bytes)) else {
        return;
    };
    Source::restore(config(), now, &source.checkpoint()).expect("a written checkpoint is valid");
    // The source reports all blocks to an index that doesn't know the source.
    source.connected(now);
    source.registered(now, sources::registration(2));
    sources::acknowledge_all(&mut source, now);
    source.tick(now.after(1_000));
});
