//! Turns the rows of a trace into the requests that clients send.

use std::collections::{BTreeMap, BTreeSet};

use cairn_blocks::BlockKey;
use cairn_fleet::Request;
use cairn_routing::{Claim, Micros, PolicyConfig};

use crate::options::Options;
use crate::trace::{Recorded, Trace, block_hash};

/// Bytes of text per token; about right for English with a large vocabulary.
const BYTES_PER_TOKEN: u32 = 4;

/// The classes that routers have in their configuration; see [`cairn_routing::Setting::Classes`].
pub(super) fn configured_classes(trace: &Trace) -> Vec<(i32, Option<Micros>)> {
    let mut classes = BTreeMap::from([(0, None)]);
    let rows = if trace.classes.len() > 1 { &trace.rows[..] } else { &[] };
    for row in rows.iter().filter(|row| !trace.class(row).is_background) {
        let own_ms = trace.recorded(row).and_then(|recorded| recorded.target_ttft_ms);
        if own_ms != Some(0) {
            classes.insert(trace.class(row).priority, own_ms.map(|ms| Micros::from_ms(ms.into())));
        }
    }
    classes.into_iter().collect()
}

pub(super) struct Requests<'a> {
    trace: &'a Trace,
    options: &'a Options,
    /// The names of all adapters that the requests use.
    pub(super) adapters: Vec<String>,
    /// Number of leading prompt bytes that the policy reads.
    prefix_bytes: usize,
    /// Whether requests carry the session's name.
    has_sessions: bool,
    /// The numbers in the trace of the latest prompt's blocks.
    path: Vec<u32>,
}

impl<'a> Requests<'a> {
    pub(super) fn new(trace: &'a Trace, options: &'a Options, policy: &PolicyConfig) -> Self {
        let adapters: BTreeSet<u32> = trace
            .recorded
            .all()
            .iter()
            .filter_map(|recorded| recorded.adapter)
            .collect();
        Self {
            trace,
            options,
            adapters: adapters.iter().map(u32::to_string).collect(),
            prefix_bytes: policy.text_bytes() as usize,
            has_sessions: options.session_ids || matches!(policy, PolicyConfig::Session(_)),
            path: Vec::new(),
        }
    }

    /// The request of a row. The field `client` is the row's index.
    pub(super) fn of_row(&mut self, index: usize) -> Request {
        let (row, block_size) = (&self.trace.rows[index], self.options.block_size);
        self.trace.chains.path(row.last, &mut self.path);
        let mut hashes = Vec::with_capacity((row.input / block_size) as usize);
        self.trace.block_hashes(index, block_size, &self.path, &mut hashes);
        let session = if self.has_sessions { self.trace.session(row) } else { "" };
        let hidden = self.trace.hidden(row);
        let class = self.trace.class(row);
        let no_slo = class.is_background.then_some(0);
        let recorded = self.trace.recorded(row).copied().unwrap_or(Recorded {
            stream: true,
            target_ttft_ms: no_slo,
            target_tpot_ms: no_slo,
            ..Recorded::default()
        });
        let streamed = self.options.streamed && recorded.stream;
        Request {
            client: index,
            answer_keys: self.answer_keys(hashes.len() as u32, hidden.answer_last),
            keys: hashes.into_iter().map(|hash| BlockKey(hash.0)).collect(),
            warm_tokens: hidden.warm_tokens / block_size * block_size,
            tokens: row.input,
            output: self.options.output_tokens(row),
            max_tokens: recorded.max_tokens,
            streamed,
            adapter: recorded.adapter.map(|number| number.to_string()).unwrap_or_default(),
            claim: self.claim(class.priority, &recorded),
            affinity: session.into(),
            prefix: self.prefix(index),
            ..Request::default()
        }
    }

    fn claim(&self, class: i32, recorded: &Recorded) -> Claim {
        let usual = Claim::default();
        let target = |own: Option<u32>, general| own.map_or(general, |ms| (ms > 0).then(|| Micros::from_ms(ms.into())));
        Claim {
            tenant: recorded.tenant.into(),
            owner: recorded.tenant.into(),
            weight: recorded.weight.unwrap_or(usual.weight).max(1),
            class,
            ttft_slo: target(recorded.target_ttft_ms, self.options.target),
            tpot_slo: target(recorded.target_tpot_ms, self.options.target_tpot),
            is_sheddable: recorded.sheddable,
            deadline: self.options.deadline,
            ..usual
        }
    }

    /// The keys of the engine's blocks after the `first` blocks, up to the trace's block with the number `last`.
    fn answer_keys(&self, first: u32, mut last: u32) -> Vec<BlockKey> {
        let (chains, block, size) = (&self.trace.chains, self.trace.block, self.options.block_size);
        let mut keys = Vec::new();
        for position in (first..chains.depth(last) * block / size).rev() {
            while (chains.depth(last) - 1) * block >= (position + 1) * size {
                last = chains.parent(last);
            }
            keys.push(BlockKey(block_hash(last.into(), position).0));
        }
        keys.reverse();
        keys
    }

    /// Text that stands for the start of the prompt, as long as the policy reads. Equal blocks give equal text.
    fn prefix(&self, index: usize) -> Vec<u8> {
        let length = self
            .prefix_bytes
            .min((self.trace.rows[index].input * BYTES_PER_TOKEN) as usize);
        let step = (self.trace.block * BYTES_PER_TOKEN) as usize;
        let own = u64::MAX - index as u64;
        let mut blocks = self.path.iter().map(|number| u64::from(*number));
        let mut prefix = Vec::with_capacity(length);
        while prefix.len() < length {
            let name = blocks.next().unwrap_or(own).to_le_bytes();
            let end = (prefix.len() + step).min(length);
            prefix.extend(name.iter().cycle().take(end - prefix.len()));
        }
        prefix
    }
}
