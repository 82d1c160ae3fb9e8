//! Messages between index nodes and log entries: valid input round-trips, and damaged input gives an error in limited
//! memory.

use bytes::Bytes;
use cairn_raft_store::testing::{Encoded, recode};
use cairn_testkit::{damage, heap};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Writes random values in the documented layout: little-endian words, and length-prefixed byte strings.
struct Draft<'r> {
    bytes: Vec<u8>,
    random: &'r mut SmallRng,
}

impl Draft<'_> {
    fn words(&mut self, count: usize) {
        for _ in 0..count {
            let value = self.random.random();
            self.word(value);
        }
    }

    fn word(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    fn flag(&mut self) -> bool {
        let is_set = self.random.random();
        self.bytes.push(u8::from(is_set));
        is_set
    }

    fn text(&mut self, most: usize) {
        let length = self.random.random_range(0..most);
        self.word(length as u64);
        self.bytes.extend((0..length).map(|at| b'a' + (at % 26) as u8));
    }

    fn maybe_log_id(&mut self) {
        if self.flag() {
            self.words(3);
        }
    }

    fn vote(&mut self) {
        self.words(2);
        self.flag();
    }

    /// Voters 1 to n, in one or two configurations, and the addresses.
    fn membership(&mut self) {
        let (configs, voters) = (self.random.random_range(1..3), self.random.random_range(1..6));
        self.word(configs);
        for _ in 0..configs {
            self.word(voters);
            (1..=voters).for_each(|id| self.word(id));
        }
        self.word(voters);
        for id in 1..=voters {
            self.word(id);
            self.words(1);
            self.text(40);
        }
    }

    fn entry(&mut self) {
        self.words(3);
        let kind = self.random.random_range(0..3);
        self.bytes.push(kind);
        match kind {
            0 => {}
            1 => self.text(300),
            _ => self.membership(),
        }
    }
}

fn random_message(what: Encoded, random: &mut SmallRng) -> Vec<u8> {
    let mut draft = Draft { bytes: vec![1], random };
    if matches!(what, Encoded::Append | Encoded::Vote | Encoded::SnapshotHeader) {
        draft.words(5);
    }
    match what {
        Encoded::Entry => draft.entry(),
        Encoded::Append => {
            draft.vote();
            draft.maybe_log_id();
            draft.maybe_log_id();
            let entries = draft.random.random_range(0..5);
            draft.word(entries);
            (0..entries).for_each(|_| draft.entry());
        }
        Encoded::AppendReply => {
            let kind = draft.random.random_range(0..4);
            draft.bytes.push(kind);
            match kind {
                1 => draft.maybe_log_id(),
                3 => draft.vote(),
                _ => {}
            }
        }
        Encoded::Vote => {
            draft.vote();
            draft.maybe_log_id();
        }
        Encoded::VoteReply => {
            draft.vote();
            draft.flag();
            draft.maybe_log_id();
        }
        Encoded::SnapshotHeader => {
            draft.vote();
            draft.words(1);
            draft.maybe_log_id();
            draft.maybe_log_id();
            draft.membership();
            draft.text(60);
        }
        Encoded::SnapshotReply => draft.vote(),
    }
    draft.bytes
}

#[test]
fn random_messages_are_written_as_they_are_read() {
    for what in Encoded::ALL {
        for seed in 0..500 {
            let bytes = Bytes::from(random_message(what, &mut SmallRng::seed_from_u64(seed)));
            assert_eq!(recode(what, bytes.clone()), Ok(bytes), "{what:?}, seed {seed}");
        }
    }
}

#[test]
fn damaged_messages_are_rejected_or_valid() {
    for what in Encoded::ALL {
        let samples: Vec<Vec<u8>> = (0..20)
            .map(|seed| random_message(what, &mut SmallRng::seed_from_u64(seed)))
            .collect();
        let samples: Vec<&[u8]> = samples.iter().map(Vec::as_slice).collect();
        damage::each_damaged(&samples, 200, |bytes| {
            let bytes = Bytes::copy_from_slice(bytes);
            if let Ok(again) = heap::within(heap::memory_for(&bytes), || recode(what, bytes)) {
                assert_eq!(recode(what, again.clone()), Ok(again), "{what:?}");
            }
        });
    }
}
