//! The block ids of a file's requests, and the block size. A trace can do without ids, so ids that are unusable are
//! only a note.

use serde_json::Value;

use super::Builder;
use super::builder::hash_text;
use super::reading::Reading;

/// Block sizes to try if the file gives no size, most common first.
const BLOCKS: [u32; 4] = [512, 64, 16, 128];
/// Block size of a trace without blocks.
pub(super) const BLOCK_DEFAULT: u32 = BLOCKS[0];

impl Reading<'_> {
    /// The ids in a list of whole numbers or of texts, as JSON.
    pub(super) fn parse_ids(&mut self, line: usize, text: &str) -> Vec<u64> {
        serde_json::from_str(text).unwrap_or_else(|_| {
            let value = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
            self.ids(line, &value)
        })
    }

    /// The same for a parsed value.
    pub(super) fn ids(&mut self, line: usize, value: &Value) -> Vec<u64> {
        let id = |id: &Value| match id {
            Value::String(text) => Some(hash_text(0, text)),
            number => number.as_u64().or(number.as_i64().map(i64::cast_unsigned)),
        };
        let ids = value.as_array().and_then(|ids| ids.iter().map(id).collect());
        if ids.is_none() && !value.is_null() && value != "" {
            self.note(
                "values of hash_ids that aren't a list like \"[1, 2]\" are ignored",
                || format!("line {line}"),
            );
        }
        ids.unwrap_or_default()
    }

    /// The size of the blocks that the ids stand for. Drops all ids if no size fits.
    pub(super) fn infer_block(&mut self) -> u32 {
        // Requests without ids help to tell sizes apart, unless the ids were lost.
        let block = infer(&self.builder, true).or_else(|_| infer(&self.builder, false));
        block.unwrap_or_else(|at| {
            let row = self.builder.rows[at];
            let (ids, input) = (self.builder.chains.depth(row.last), row.input);
            self.note(
                "the values of hash_ids are ignored, because they fit no block size of 512, 128, 64 or 16; set the size with --trace-block-size",
                || format!("request {} has {ids} ids for {input} prompt tokens", at + 1),
            );
            self.builder.rows.iter_mut().for_each(|row| row.last = 0);
            self.origin.prefixes_known = false;
            BLOCK_DEFAULT
        })
    }
}

/// Finds the block size at which every row has one id per full block, or also one for a partial last block. The error is the first row
/// that the best size doesn't fit.
fn infer(builder: &Builder, all_have_ids: bool) -> Result<u32, usize> {
    let (rows, chains) = (builder.rows(), builder.chains());
    let misfit = |size: u32, up: bool| {
        rows.iter().position(|row| {
            let blocks = if up { row.input.div_ceil(size) } else { row.input / size };
            let ids = chains.depth(row.last);
            // A row of length 0 was raised to 1.
            ids != blocks && (ids > 0 || (all_have_ids && row.input > 1))
        })
    };
    let mut latest = 0;
    for size in BLOCKS {
        for up in [true, false] {
            match misfit(size, up) {
                None => return Ok(size),
                Some(at) => latest = latest.max(at),
            }
        }
    }
    Err(latest)
}
