//! A source meets an index whose sequence numbers for that source come from another history.

use cairn_index::HolderId;
use cairn_ingest::AuditOutcome;

use cairn_testkit::rig::{Rig, batch, holders_of, store, tokens};

fn store_block(rig: &mut Rig, seq: u64, content: u32) {
    rig.live(
        0,
        batch(seq, vec![store(&[seq + 1], None, &tokens(content * 100, 16), 16)]),
    );
}

#[test]
fn audit_of_a_busy_source_finds_other_content() {
    for (content, outcome) in [(1, AuditOutcome::Equal), (2, AuditOutcome::Mismatch)] {
        let (mut own, mut restored) = (Rig::with_defaults(), Rig::with_defaults());
        store_block(&mut own, 0, 1);
        store_block(&mut restored, 0, content);
        let id = own.members[0].source.registration().unwrap().source;
        let audit = restored.index.audit(id).unwrap();
        // The source goes on while the reply travels.
        store_block(&mut own, 1, 3);
        assert!(own.seq(0) > audit.seq);
        let found = own.members[0].source.audit(own.now, audit.seq, &holders_of(&audit));
        assert_eq!(found, outcome);
    }
}

#[test]
fn equal_numbers_with_other_holders_resend_all_blocks() {
    let mut rig = Rig::with_defaults();
    store_block(&mut rig, 0, 1);
    let mut registration = rig.members[0].source.registration().unwrap().clone();
    (registration.seq, registration.resumed) = (rig.seq(0), true);
    let source = &mut rig.members[0].source;
    source.registered(rig.now, registration.clone());
    assert_eq!(source.stats().full_repairs, 0);
    registration.holders[0] = HolderId(9);
    source.registered(rig.now, registration);
    assert_eq!(source.stats().full_repairs, 1);
}
