//! A damaged checkpoint with a valid checksum gives an error, or a source that works.

use cairn_index::Seq;
use cairn_ingest::{CheckpointError, Registration, Source};
use cairn_testkit::damage::{self, sealed_checkpoint as sealed};
use cairn_testkit::rig::{Options, Rig, batch, config, store, tokens};
use cairn_testkit::{heap, sources};

fn register(source: &mut Source, rig: &Rig, seq: Seq, resumed: bool) {
    source.connected(rig.now);
    let registration = Registration {
        seq,
        resumed,
        ..sources::registration(2)
    };
    source.registered(rig.now, registration);
}

/// Reports all blocks of a source to an index that doesn't know the source.
fn report_all(source: &mut Source, rig: &Rig) {
    register(source, rig, Seq(0), false);
    sources::acknowledge_all(source, rig.now);
    source.live(rig.now, batch(90, vec![store(&[70, 71], None, &tokens(0, 32), 16)]));
    source.tick(rig.now.after(1_000));
}

#[test]
fn checkpoint_that_leaves_no_numbers_for_batches_is_rejected() {
    let rig = Rig::with_defaults();
    let restore = |bytes: &[u8]| Source::restore(config(&Options::default()), rig.now, bytes);
    let mut source = restore(include_bytes!("../golden/checkpoint_v2.bin")).unwrap();
    let seq = 0x0102_0304_0506_0708_u64;
    register(&mut source, &rig, Seq(seq), true);
    let mut bytes = source.checkpoint();
    assert!(restore(&bytes).is_ok());
    let at = bytes.windows(8).position(|word| word == seq.to_le_bytes()).unwrap();
    bytes[at..at + 8].fill(0xff);
    assert_eq!(restore(&sealed(&bytes)).err(), Some(CheckpointError::Invalid("seq")));
}

#[test]
fn damaged_checkpoint_is_rejected_or_gives_a_working_source() {
    let rig = Rig::with_defaults();
    let golden = include_bytes!("../golden/checkpoint_v2.bin");
    let (mut rejected, mut restored) = (0, 0);
    damage::each_damaged(&[golden], 30_000, |bytes| {
        let bytes = sealed(bytes);
        let read = || Source::restore(config(&Options::default()), rig.now, &bytes);
        match heap::within(heap::memory_for(&bytes), read) {
            Err(_) => rejected += 1,
            Ok(mut source) => {
                Source::restore(config(&Options::default()), rig.now, &source.checkpoint()).unwrap();
                report_all(&mut source, &rig);
                restored += 1;
            }
        }
    });
    assert!(
        rejected > 1_000 && restored > 100,
        "{rejected} rejected, {restored} restored"
    );
}
