//! A damaged checkpoint with a valid checksum gives an error, or a source that works.

use cairn_testkit::damage;
use cairn_testkit::heap;

use crate::rig::{Options, Rig, batch, config, store, tokens};
use cairn_index::{BatchOutcome, HolderId, Incarnation, Seq, SourceId};
use cairn_ingest::{CheckpointError, Registration, Source};

/// Magic, version, length and checksum.
const HEADER: usize = 24;

/// Corrects the length and the checksum.
fn sealed(bytes: &[u8]) -> Vec<u8> {
    let mut sealed = bytes.to_vec();
    if let Some(body) = bytes.get(HEADER..) {
        sealed[12..20].copy_from_slice(&(body.len() as u64).to_le_bytes());
        sealed[20..24].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    }
    sealed
}

fn register(source: &mut Source, rig: &Rig, seq: Seq, resumed: bool) {
    source.connected(rig.now);
    let registration = Registration {
        source: SourceId(1),
        incarnation: Incarnation(1),
        holders: vec![HolderId(1), HolderId(2)],
        seq,
        resumed,
    };
    source.registered(rig.now, registration);
}

/// Reports all blocks of a source to an index that doesn't know it.
fn report_all(source: &mut Source, rig: &Rig) {
    register(source, rig, Seq(0), false);
    while let Some((incarnation, seq)) = source.next_batch(rig.now).map(|batch| (batch.incarnation, batch.seq)) {
        let applied = BatchOutcome::Applied {
            unknown_anchors: Vec::new(),
        };
        source.acked(rig.now, incarnation, seq, &applied);
    }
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
        match heap::within((1 << 20) + 200 * bytes.len(), read) {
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
