//! Turns the rows of a trace into the requests that clients send.

use cairn_blocks::BlockKey;
use cairn_fleet::Request;
use cairn_routing::{Claim, Micros, PolicyConfig};

use crate::options::Options;
use crate::trace::Trace;

/// Bytes of text per token; about right for English with a large vocabulary.
const BYTES_PER_TOKEN: u32 = 4;
/// Longest wait in the queue of a request that isn't streamed: the default `max_silent_wait_ms` of live routers.
const SILENT_WAIT_MAX: Micros = Micros(45_000_000);

pub(super) struct Requests<'a> {
    trace: &'a Trace,
    options: &'a Options,
    claim: Claim,
    /// Number of leading prompt bytes that the policy reads.
    prefix_bytes: usize,
    /// Whether requests carry their session's name.
    has_sessions: bool,
    /// The numbers in the trace of the latest prompt's blocks.
    path: Vec<u32>,
}

impl<'a> Requests<'a> {
    pub(super) fn new(trace: &'a Trace, options: &'a Options, policy: &PolicyConfig) -> Self {
        let usual = Claim::default();
        Self {
            trace,
            options,
            claim: Claim {
                target: options.target,
                token_target: options.target_tpot,
                deadline: options.deadline,
                max_wait: if options.streamed {
                    usual.max_wait
                } else {
                    SILENT_WAIT_MAX
                },
                ..usual
            },
            prefix_bytes: policy.text_bytes() as usize,
            has_sessions: options.session_ids || matches!(policy, PolicyConfig::Session(_)),
            path: Vec::new(),
        }
    }

    /// The request of a row. Its `client` is the row's index.
    pub(super) fn of_row(&mut self, index: usize) -> Request {
        let (row, block_size) = (&self.trace.rows[index], self.options.block_size);
        self.trace.chains.path(row.last, &mut self.path);
        let mut hashes = Vec::with_capacity((row.input / block_size) as usize);
        self.trace.block_hashes(index, block_size, &self.path, &mut hashes);
        let session = if self.has_sessions { self.trace.session(row) } else { "" };
        Request {
            client: index,
            keys: hashes.into_iter().map(|hash| BlockKey(hash.0)).collect(),
            tokens: row.input,
            output: self.options.output_tokens(row),
            streamed: self.options.streamed,
            claim: self.claim,
            affinity: session.into(),
            prefix: self.prefix(index),
            ..Request::default()
        }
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
