//! Brings the requests of a file into an order that doesn't depend on the order of the lines.

use super::{Builder, Chains};
use cairn_numbers::mix;

impl Builder {
    /// Sorts the requests by arrival, and ties by `ranks`, which follow from the content. Then renumbers blocks and
    /// sessions by first use. `ranks` has one entry for each request.
    pub(super) fn arrange(&mut self, ranks: &[u64]) {
        let key = |index: &u32| {
            let row = &self.rows[*index as usize];
            let lengths = u64::from(row.input) << 32 | u64::from(row.output);
            // Sorting by length would favour short prompts, so lengths are mixed.
            (row.at, ranks[*index as usize], mix(lengths), lengths)
        };
        let mut order: Vec<u32> = (0..self.rows.len() as u32).collect();
        if order.is_sorted_by_key(key) {
            return;
        }
        order.sort_by_key(key);
        self.rows = order.iter().map(|index| self.rows[*index as usize]).collect();
        self.renumber_blocks();
        self.renumber_sessions();
    }

    /// Merges the sessions that `links` connect. A link has the numbers of a later and an earlier turn's session.
    pub(super) fn join_sessions(&mut self, links: &[(u32, u32)]) {
        fn root(parents: &mut [u32], mut at: u32) -> u32 {
            while parents[at as usize] != at {
                parents[at as usize] = parents[parents[at as usize] as usize];
                at = parents[at as usize];
            }
            at
        }
        if links.is_empty() {
            return;
        }
        let mut parents: Vec<u32> = (0..=self.sessions.len() as u32).collect();
        for (later, earlier) in links {
            let (later, earlier) = (root(&mut parents, *later), root(&mut parents, *earlier));
            parents[later as usize] = earlier;
        }
        for row in &mut self.rows {
            row.session = root(&mut parents, row.session);
        }
        self.renumber_sessions();
    }

    fn renumber_blocks(&mut self) {
        let old = std::mem::replace(&mut self.chains, Chains { blocks: vec![(0, 0)] });
        let mut numbers = vec![0u32; old.blocks.len()];
        let mut path = Vec::new();
        for row in &mut self.rows {
            let mut at = row.last;
            while at != 0 && numbers[at as usize] == 0 {
                path.push(at);
                at = old.blocks[at as usize].0;
            }
            while let Some(next) = path.pop() {
                let (parent, depth) = old.blocks[next as usize];
                self.chains.blocks.push((numbers[parent as usize], depth));
                numbers[next as usize] = (self.chains.blocks.len() - 1) as u32;
            }
            row.last = numbers[row.last as usize];
        }
        // The old numbers are invalid.
        self.known.clear();
        self.repeated.clear();
    }

    fn renumber_sessions(&mut self) {
        let old = std::mem::take(&mut self.sessions);
        let mut numbers = vec![0u32; old.len() + 1];
        for row in &mut self.rows {
            let number = &mut numbers[row.session as usize];
            if row.session != 0 && *number == 0 {
                self.sessions.push(old[row.session as usize - 1].clone());
                *number = self.sessions.len() as u32;
            }
            row.session = *number;
        }
        self.session_numbers.clear();
    }
}
