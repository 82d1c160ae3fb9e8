//! What a router keeps of the last request of each conversation, in a table of fixed size.

use std::sync::Arc;

use cairn_blocks::BlockKey;

use crate::outline::Head;

/// Number of block keys that a record keeps.
const MARKS: usize = 32;
/// The end of a prompt that the next turn may lack, because it opens the answer.
const ANSWER_START_TOKENS: u32 = 16;
/// The table holds 65,536 names, or about 30,000 conversations. With its records, it takes at most 13 MiB.
const BUCKETS: usize = 16_384;
/// Names in a bucket, which fill a cache line.
const WAYS: usize = 4;

/// A served request.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub head: Head,
    /// Stands for the salt and the adapter.
    pub root: u32,
    /// Hash of all messages after the system prompt.
    pub history: u32,
    pub tokens: u32,
    pub marks: Marks,
    pub has_exact_keys: bool,
}

/// Parts of some block keys, at even distances over a prompt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marks {
    blocks: u32,
    keys: [u16; MARKS],
}

/// How far two prompts are equal, in tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedPrefix {
    pub at_least: u32,
    /// `None` if the later prompt continues the earlier one.
    pub at_most: Option<u32>,
}

impl Marks {
    pub(crate) fn of(keys: &[BlockKey], block_tokens: u32) -> Self {
        let open = ANSWER_START_TOKENS.div_ceil(block_tokens) as usize;
        let mut marks = Self {
            blocks: u32::try_from(keys.len().saturating_sub(open)).unwrap_or(u32::MAX),
            keys: [0; MARKS],
        };
        for mark in 0..MARKS {
            marks.keys[mark] = key_at(keys, marks.depth(mark)).unwrap_or(0);
        }
        marks
    }

    /// Compares the marks with the `keys` of a later prompt.
    pub(crate) fn shared_with(&self, keys: &[BlockKey], block_tokens: u32) -> SharedPrefix {
        // A key covers all before it, so the search can begin at the end.
        let is_equal = |mark: &usize| key_at(keys, self.depth(*mark)) == Some(self.keys[*mark]);
        let equal = (0..MARKS).rfind(is_equal).map_or(0, |mark| mark + 1);
        let tokens = |mark: usize| (self.depth(mark) as u32).saturating_mul(block_tokens);
        SharedPrefix {
            at_least: equal.checked_sub(1).map_or(0, tokens),
            at_most: (equal < MARKS).then(|| tokens(equal)),
        }
    }

    /// The number of blocks up to a mark.
    fn depth(&self, mark: usize) -> usize {
        (self.blocks as usize * (mark + 1)).div_ceil(MARKS)
    }
}

fn key_at(keys: &[BlockKey], depth: usize) -> Option<u16> {
    keys.get(depth.checked_sub(1)?).map(|key| key.0 as u16)
}

type Bucket = [Option<(u64, Arc<Record>)>; WAYS];

/// Records by name: a set-associative cache, in which a full bucket drops its oldest name.
pub(crate) struct Records {
    /// The newest name of a bucket is first.
    buckets: Vec<Bucket>,
}

impl Default for Records {
    fn default() -> Self {
        Self {
            buckets: vec![Bucket::default(); BUCKETS],
        }
    }
}

impl Records {
    pub(crate) fn get(&self, name: u64) -> Option<&Arc<Record>> {
        let mut entries = self.buckets[name as usize % BUCKETS].iter().flatten();
        entries.find(|(own, _)| *own == name).map(|(_, record)| record)
    }

    pub(crate) fn insert(&mut self, name: u64, record: &Arc<Record>) {
        let bucket = &mut self.buckets[name as usize % BUCKETS];
        let free = position(bucket, name).or_else(|| bucket.iter().position(Option::is_none));
        let mut moved = Some((name, Arc::clone(record)));
        for entry in &mut bucket[..=free.unwrap_or(WAYS - 1)] {
            std::mem::swap(entry, &mut moved);
        }
    }

    pub(crate) fn remove(&mut self, name: u64) {
        let bucket = &mut self.buckets[name as usize % BUCKETS];
        if let Some(at) = position(bucket, name) {
            bucket[at] = None;
        }
    }
}

fn position(bucket: &Bucket, name: u64) -> Option<usize> {
    let has_name = |entry: &Option<(u64, _)>| entry.as_ref().is_some_and(|(own, _)| *own == name);
    bucket.iter().position(has_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_stays_within_its_stated_size() {
        // Each record has two reference counts.
        let bytes = BUCKETS * (size_of::<Bucket>() + WAYS * (size_of::<Record>() + 16));
        assert!(bytes <= 13 << 20, "{bytes}");
    }
}
