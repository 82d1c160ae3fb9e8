//! The conversion between keys and blocks, and prompts for other tests.

use super::*;

pub(crate) const CONTEXT: MediaContext = MediaContext {
    pool: 1,
    sender: 0,
    keyed_tokens: 0,
    estimated_tokens: 0,
    block_tokens: 16,
    max_model_len: Some(100_000),
    is_counted: true,
};

/// A prompt with `text` tokens before each item, and after the last one.
pub(crate) fn prompt(context: MediaContext, text: u32, items: &[(u64, Modality)]) -> Media {
    let step = text + Media::span(context.block_tokens);
    let item = |(&(id, modality), at): (_, u32)| MediaItem {
        id,
        modality,
        start: text + at * step,
    };
    let keyed_tokens = text + step * items.len() as u32;
    let context = MediaContext {
        keyed_tokens,
        ..context
    };
    Media::new(context, items.iter().zip(0..).map(item).collect())
}

#[test]
fn key_within_an_item_stands_for_the_whole_item() {
    let mut media = prompt(CONTEXT, 160, &[(0, Modality::Image); 2]);
    media.resize([3_200, 64]);
    assert_eq!(media.prompt_tokens(), 3 * 160 + 3_200 + 64);
    let blocks = [10, 11, 42, 43, 52, 53, 94].map(|depth| media.blocks_at(depth));
    assert_eq!(blocks, [10, 210, 210, 211, 220, 224, 234]);
}

#[test]
fn depth_is_the_deepest_key_within_the_blocks() {
    for (block_tokens, text, size) in [(16, 37, 2_701), (16, 0, 1), (1, 5, 70), (528, 900, 300), (64, 3, 9_000)] {
        let context = MediaContext {
            block_tokens,
            ..CONTEXT
        };
        let mut media = prompt(context, text, &[(0, Modality::Image); 3]);
        media.resize([size; 3]);
        for blocks in 0..=media.prompt_tokens() / block_tokens {
            let depth = media.depth_of(blocks);
            assert!(media.blocks_at(depth) <= blocks && media.blocks_at(depth + 1) > blocks);
        }
    }
}

#[test]
fn estimate_stays_below_the_context_limit() {
    let mut media = prompt(CONTEXT, 10, &[(0, Modality::Video); 3]);
    media.resize([u32::MAX; 3]);
    assert_eq!(media.prompt_tokens(), 99_999);
    assert_eq!(media.blocks_at(u32::MAX), 99_999 / 16);
}
