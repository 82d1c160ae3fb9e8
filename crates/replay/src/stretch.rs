//! A part of a trace that a replay simulates instead of the whole trace, with the caches and the load of that moment.

use std::ops::Range;

use cairn_fleet::engine_model::Micros;

use crate::options::Options;
use crate::trace::Trace;

/// The minimum lead time before the judged requests, as a share of the judged period. Queues and batches fill during
/// the lead.
const LEAD_SHARE: f64 = 0.4;
/// The time after the judged requests, as a share of the judged period. The last judged responses thus still run under
/// load.
const TAIL_SHARE: f64 = 0.1;
/// Longest lead in seconds. Long responses extend the lead up to this limit.
const LEAD_S_MAX: f64 = 1_800.0;

/// Some consecutive requests of a trace, and the other requests that set up caches and load.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stretch {
    /// The rows that count in the results.
    pub judged: Range<usize>,
    /// The rows that are sent: the judged rows, the lead and the tail.
    pub sent: Range<usize>,
    /// In the order of the trace.
    primers: Vec<Primer>,
}

/// An earlier request that was the last to use blocks which the stretch uses again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Primer {
    row: usize,
    /// Tokens of all other blocks that were used between the two uses. A smaller cache has evicted the blocks.
    distance_tokens: u64,
}

impl Stretch {
    /// The stretch for the `judged` rows, which must not be empty.
    #[must_use]
    pub fn new(trace: &Trace, judged: Range<usize>, options: &Options) -> Self {
        let rows = &trace.rows;
        let (from, to) = (rows[judged.start].at, rows[judged.end - 1].at);
        let length_s = to.since(from).as_seconds();
        let timing = options.for_trace(trace).model_config(1).timing;
        let mut outputs: Vec<u32> = rows[judged.clone()]
            .iter()
            .map(|row| options.output_tokens(row))
            .collect();
        outputs.sort_unstable();
        // A step of a busy engine takes about twice that of an idle engine.
        let long = cairn_numbers::quantile_of_sorted(&outputs, 0.95).unwrap_or(1);
        let response_s = f64::from(long) * 2.0 * timing.step_base_s / timing.accepted;
        let lead = Micros::from_seconds((LEAD_SHARE * length_s).max(response_s.min(LEAD_S_MAX)));
        let end = to.plus(Micros::from_seconds(TAIL_SHARE * length_s));
        let sent = rows.partition_point(|row| row.at.plus(lead) < from)..rows.partition_point(|row| row.at <= end);
        Self {
            judged,
            primers: primers(trace, &sent),
            sent,
        }
    }

    /// The earlier rows that a cache of `capacity_tokens` still holds when needed by the stretch, oldest first.
    pub(crate) fn primers(&self, capacity_tokens: u64) -> impl DoubleEndedIterator<Item = usize> {
        let kept = self
            .primers
            .iter()
            .filter(move |primer| primer.distance_tokens <= capacity_tokens);
        kept.map(|primer| primer.row)
    }
}

fn primers(trace: &Trace, sent: &Range<usize>) -> Vec<Primer> {
    const UNUSED: u32 = u32::MAX;
    let (rows, mut path) = (&trace.rows, Vec::new());
    // For each block the last earlier row that used the block, and for each such row the blocks that later rows used.
    let (mut last_use, mut later_blocks) = (vec![UNUSED; trace.chains.len() + 1], vec![0u32; sent.start]);
    let mut blocks = 0;
    for row in (0..sent.start).rev() {
        later_blocks[row] = blocks;
        trace.chains.path(rows[row].last, &mut path);
        for block in path.iter().rev() {
            if last_use[*block as usize] != UNUSED {
                break;
            }
            last_use[*block as usize] = row as u32;
            blocks += 1;
        }
    }
    let (mut primers, mut is_used, mut blocks) = (Vec::new(), vec![false; last_use.len()], 0);
    for row in &rows[sent.clone()] {
        trace.chains.path(row.last, &mut path);
        path.retain(|block| !std::mem::replace(&mut is_used[*block as usize], true));
        // The row that has the longest prefix also has the shorter prefixes.
        let mut earlier = path.iter().rev().map(|block| last_use[*block as usize]);
        primers.extend(earlier.find(|row| *row != UNUSED).map(|row| Primer {
            row: row as usize,
            distance_tokens: (u64::from(later_blocks[row as usize]) + blocks) * u64::from(trace.block),
        }));
        blocks += path.iter().filter(|block| last_use[**block as usize] == UNUSED).count() as u64;
    }
    primers.sort_by_key(|primer| primer.row);
    primers.dedup_by_key(|primer| primer.row);
    primers
}
