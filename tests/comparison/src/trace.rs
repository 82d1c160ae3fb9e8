//! Requests in blocks of 16 tokens: from public traces, or a generated agentic workload.

use std::io::{BufRead, BufReader};
use std::path::Path;

use anyhow::Context;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::log::BLOCK_TOKENS;

/// One request.
pub struct Request {
    /// Token seed of each block of the prompt.
    pub words: Vec<u64>,
    /// Number of full output blocks.
    pub output_blocks: u32,
}

/// Reads the first `limit` requests of a gzipped trace: JSON lines with `input_length`, `output_length` and `hash_ids`, with one id
/// per `id_tokens` tokens.
pub fn read(path: &Path, id_tokens: usize, limit: usize) -> anyhow::Result<Vec<Request>> {
    let file = std::fs::File::open(path).with_context(|| format!("cannot open the trace {}", path.display()))?;
    let per_id = (id_tokens / BLOCK_TOKENS) as u64;
    let mut requests = Vec::new();
    for (n, line) in BufReader::new(flate2::read::GzDecoder::new(file))
        .lines()
        .take(limit)
        .enumerate()
    {
        let at = || format!("line {} of {}", n + 1, path.display());
        let row: serde_json::Value = serde_json::from_str(&line.with_context(at)?).with_context(at)?;
        let field = |name: &str| {
            row[name]
                .as_u64()
                .with_context(|| format!("{name} is not a number in {}", at()))
        };
        let (input, output) = (field("input_length")?, field("output_length")?);
        let ids = row["hash_ids"]
            .as_array()
            .with_context(|| format!("hash_ids is not a list in {}", at()))?;
        let words = ids
            .iter()
            .filter_map(serde_json::Value::as_u64)
            .flat_map(|id| (0..per_id).map(move |part| id * per_id + part))
            .take(input as usize / BLOCK_TOKENS)
            .collect();
        requests.push(Request {
            words,
            output_blocks: output as u32 / BLOCK_TOKENS as u32,
        });
    }
    Ok(requests)
}

/// Generates requests of coding agents. A session starts with one of six system prompts (1,000-2,000 blocks) and has 10-120 turns,
/// each of which appends tool results to the previous prompt. Some turns start a sub-agent, which has the system prompt but not the
/// conversation.
pub fn agentic(rng: &mut SmallRng, count: usize) -> Vec<Request> {
    const PROMPTS: u64 = 6;
    /// Sessions that are open at a time.
    const OPEN: usize = 150;
    /// Prompt length in blocks at which a session ends: 128k tokens.
    const BLOCKS_MAX: usize = 8_192;
    let system_prompts: Vec<Vec<u64>> = (0..PROMPTS)
        .map(|p| (0..1_000 + p * 200).map(|i| 1 << 48 | p << 32 | i).collect())
        .collect();
    let mut new_blocks = 0u64;
    let mut extend = |words: &mut Vec<u64>, blocks: usize| {
        words.extend((0..blocks as u64).map(|i| 2 << 48 | (new_blocks + i)));
        new_blocks += blocks as u64;
    };
    let mut open: Vec<(Vec<u64>, u32)> = Vec::new();
    (0..count)
        .map(|_| {
            let output_blocks = rng.random_range(2..60);
            let (mut words, turns) = if open.len() < OPEN {
                let start = system_prompts[rng.random_range(0..system_prompts.len())].clone();
                (start, rng.random_range(10..120))
            } else {
                let at = rng.random_range(0..open.len());
                if rng.random_bool(0.08) {
                    // A sub-agent: the same system prompt without the conversation.
                    let start = system_prompts.iter().find(|s| s[0] == open[at].0[0]);
                    let start = start.unwrap_or(&system_prompts[0]);
                    (start.clone(), rng.random_range(3..12))
                } else {
                    open.swap_remove(at)
                }
            };
            extend(&mut words, rng.random_range(4..80));
            if turns > 1 && words.len() < BLOCKS_MAX {
                open.push((words.clone(), turns - 1));
                if open.len() > 2 * OPEN {
                    open.swap_remove(0);
                }
            }
            Request { words, output_blocks }
        })
        .collect()
}
