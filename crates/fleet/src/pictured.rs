//! What a router sees of a prompt with images: content keys, and no sizes.

use std::ops::Range;

use cairn_blocks::BlockKey;
use cairn_numbers::mix;
use cairn_routing::{Media, MediaContext, MediaItem, Modality};

use crate::{Request, keys};

/// A router's form of a prompt with images.
#[derive(Debug)]
pub(crate) struct Pictured {
    /// The block keys before the first image, and then content keys, which the index never has.
    pub(crate) keys: Vec<BlockKey>,
    pub(crate) media: Media,
}

impl Pictured {
    /// `None` if the request has no images.
    pub(crate) fn of(request: &Request, block_tokens: u32) -> Option<Box<Self>> {
        let mut at = request.images.first()?.start;
        let mut seen = request.keys[..at].to_vec();
        let text = |blocks: Range<usize>| request.keys[blocks].iter().map(|key| BlockKey(mix(key.0)));
        let mut items = Vec::new();
        for image in &request.images {
            seen.extend(text(at..image.start));
            let id = request.keys[image.end - 1].0;
            items.push(MediaItem {
                id,
                modality: Modality::Image,
                start: seen.len() as u32 * block_tokens,
            });
            seen.extend(keys(id, Media::span(block_tokens) / block_tokens));
            at = image.end;
        }
        seen.extend(text(at..request.keys.len()));
        let context = MediaContext {
            pool: request.pool.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte))),
            sender: request.claim.owner,
            keyed_tokens: seen.len() as u32 * block_tokens + request.tokens % block_tokens,
            estimated_tokens: 0,
            block_tokens,
            max_model_len: None,
            is_counted: true,
        };
        Some(Box::new(Self {
            keys: seen,
            media: Media::new(context, items),
        }))
    }
}
