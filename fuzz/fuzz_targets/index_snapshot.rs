//! Snapshots of the index. The digest and checksum are corrected, so that everything before these fields is tested.
#![no_main]

use cairn_fuzz::{memory_for, within};
use cairn_index::codec::{DecodeError, decode_snapshot, encode_snapshot};
use cairn_index::{Command, IndexState, LogIndex};
use libfuzzer_sys::fuzz_target;

fn decode(data: &[u8]) -> Option<IndexState> {
    let mut bytes = data.to_vec();
    // The digest comes first, and is covered by the checksum.
    for _ in 0..3 {
        let mut rest = &bytes[..];
        let (Err(DecodeError::Digest { found, .. }) | Err(DecodeError::Checksum { found, .. })) =
            (match decode_snapshot(&mut rest) {
                Ok(state) => return Some(state),
                wrong => wrong,
            })
        else {
            return None;
        };
        let end = bytes.len() - rest.len();
        bytes[end - 8..end].copy_from_slice(&found.to_le_bytes());
    }
    panic!("a corrected checksum is wrong");
}

fuzz_target!(|data: &[u8]| {
    let Some(mut state) = within(memory_for(data), || decode(data)) else {
        return;
    };
    let mut bytes = Vec::new();
    encode_snapshot(&state, &mut bytes).expect("a vector takes all bytes");
    let again = decode_snapshot(&bytes[..]).expect("an encoded snapshot is valid");
    assert_eq!(again.digest(), state.digest());
    let sources: Vec<_> = state
        .registry()
        .sources
        .iter()
        .map(|(id, source)| (*id, source.incarnation))
        .collect();
    for (source, incarnation) in sources {
        let at = LogIndex(state.applied().0.wrapping_add(1));
        state.apply(at, &Command::RemoveSource { source, incarnation });
    }
    assert_eq!((state.residency().known_blocks(), state.residency().weight()), (0, 0));
});
