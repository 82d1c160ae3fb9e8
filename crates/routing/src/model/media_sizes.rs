//! Learns the sizes of media items from the prompt tokens in the engines' usage.
//!
//! The items that a prompt has for the first time share the tokens that its text and its other items don't explain. An unseen
//! item gets the recent mean of its sender, or else of its pool. Routers announce to each other what they learn.
//!
//! Prompts with a known item have means of their own. Most of them are later turns, whose many items may be much smaller than
//! those by which the working set admits a conversation.
//!
//! A burst of large items would overfill the caches before any usage arrives. Until then, the engines' load reports stand in.

use std::collections::{HashMap, VecDeque};

use cairn_blocks::BlockKey;

use crate::media::{ASSUMED_TOKENS, Media, MediaItem, Modality, TEXT_ERROR_FACTOR};

/// Maximum number of sizes in a frame: enough for 50 ms at 10,000 new items a second.
pub const MAX_FRAME_MEDIA_SIZES: usize = 2_048;
/// Sizes in each of the two generations of the table, which together take about 2 MB.
const GENERATION_MAX: usize = 50_000;
/// The largest size that is taken from a load report, which is the most that Qwen2-VL makes of an image.
const REPORTED_TOKENS_MAX: u32 = 16_384;
/// A mean follows about this number of requests.
const MEAN_REQUESTS: u32 = 8;
/// A request counts towards a mean with at most this multiple of that mean, so that one wrong usage has a small effect.
const OUTLIER_FACTOR: u32 = 16;
/// The estimate of ordinary text is wrong by at most a third.
const TEXT_ERROR_PARTS: u32 = 3;

/// The size of an item, or a mean size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MediaSize {
    /// A hash of what has the size.
    pub key: BlockKey,
    /// The size in tokens.
    pub tokens: u32,
}

/// The sizes of all pools. A size that no response has used during a whole generation is dropped.
#[derive(Debug, Default)]
pub(crate) struct MediaSizes {
    recent: HashMap<BlockKey, u32>,
    older: HashMap<BlockKey, u32>,
    /// This router's changes since its last frame.
    unsent: VecDeque<MediaSize>,
    /// The requests in flight with an assumed size, and whether the last complete one has taught nothing.
    probes: u32,
    lacks_usage: bool,
    /// The tokens that the items of each such request seem to have together, by the load reports since the last one has ended.
    reported_tokens: u32,
}

/// An item while a usage is divided.
struct Share {
    item: MediaItem,
    tokens: u32,
    is_new: bool,
    /// Whether there isn't even a mean.
    is_assumed: bool,
}

impl MediaSizes {
    /// Gives each item its learned size, or else a mean.
    pub(crate) fn size(&self, media: &mut Media) {
        let shares = self.shares(media);
        let assumed = shares.iter().filter(|share| share.is_assumed).count() as u32;
        let size_of = |share: &Share| match share.is_assumed {
            true => share.tokens.max(self.reported_tokens / assumed),
            false => share.tokens,
        };
        let least_of = |share: &Share| match share.is_new {
            true => share.tokens.min(ASSUMED_TOKENS),
            false => share.tokens,
        };
        media.resize(shares.iter().map(least_of));
        let least = media.prompt_tokens();
        media.resize(shares.iter().map(size_of));
        media.unseen_tokens = media.prompt_tokens() - least;
        media.is_assumed = assumed > 0;
    }

    /// A request with an assumed size was sent.
    pub(crate) fn on_probe(&mut self) {
        self.probes += 1;
    }

    /// Such a request has ended. `lacks_usage` is `None` unless the response was complete.
    pub(crate) fn on_probe_ended(&mut self, lacks_usage: Option<bool>) {
        self.probes = self.probes.saturating_sub(1);
        self.lacks_usage = lacks_usage.unwrap_or(self.lacks_usage);
        self.reported_tokens = 0;
    }

    /// Whether a first usage is awaited, so that only load reports can show a size.
    pub(crate) fn needs_reports(&self) -> bool {
        self.probes > 0 && !self.lacks_usage
    }

    /// A worker with this number of `running` requests uses more KV memory than their sizes explain, by `excess_tokens`.
    pub(crate) fn on_report(&mut self, excess_tokens: u64, running: u32) {
        let each = excess_tokens / u64::from(self.probes.min(running).max(1));
        let tokens = (u64::from(ASSUMED_TOKENS) + each).min(REPORTED_TOKENS_MAX.into());
        self.reported_tokens = self.reported_tokens.max(tokens as u32);
    }

    /// Learns from the prompt tokens that an engine has `counted`. Returns the new estimate of the prompt's length; `None` if the
    /// count can't be that of the prompt.
    pub(crate) fn learn(&mut self, media: &Media, counted: u64) -> Option<u32> {
        let text = media.text_tokens();
        let plausible = (text / TEXT_ERROR_FACTOR).max(1)..=media.context_limit();
        let counted = u32::try_from(counted).ok()?;
        if !media.is_counted() || !plausible.contains(&counted) {
            return None;
        }
        let mut shares = self.shares(media);
        let known = shares.iter().filter(|share| !share.is_new);
        let known: i64 = known.map(|share| i64::from(share.tokens)).sum();
        let rest = i64::from(counted) - i64::from(text) - known;
        let has_new = shares.iter().any(|share| share.is_new);

        // A size that is too high does more harm than one that is too low. So it rises only if no text explains the count.
        let text_error = text / TEXT_ERROR_PARTS;
        let is_too_high = -rest > i64::from(text_error);
        let is_too_low = !has_new && rest > i64::from(text_error.max(media.text_excess_max()));
        if is_too_high || is_too_low {
            // A known size is wrong. For example, a URL has another content by now.
            divide(known + rest, shares.iter_mut().collect());
        } else {
            divide(rest, shares.iter_mut().filter(|share| share.is_new).collect());
        }

        self.add_to_means(media, &shares);
        for share in &shares {
            self.set(media.key_of(&share.item), share.tokens);
        }
        let mut media = media.clone();
        media.resize(shares.iter().map(|share| share.tokens));
        Some(media.prompt_tokens())
    }

    /// Takes a size from another router.
    pub(crate) fn adopt(&mut self, size: MediaSize) {
        if self.recent.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(size.key, size.tokens.max(1));
    }

    /// The changes since the last frame.
    pub(crate) fn take_unsent(&mut self) -> Vec<MediaSize> {
        self.unsent.drain(..).collect()
    }

    fn shares(&self, media: &Media) -> Vec<Share> {
        let known = Vec::from_iter(media.items().iter().map(|item| self.get(media.key_of(item))));
        let has_known = known.iter().any(Option::is_some);
        let share = |(item, known): (&MediaItem, Option<u32>)| {
            let mean = || {
                let [alike, other] = [has_known, !has_known].map(|has_known| media.mean_keys(item.modality, has_known));
                [alike[0], other[0], alike[1], other[1]]
                    .into_iter()
                    .find_map(|key| self.get(key))
            };
            let learned = known.or_else(mean);
            Share {
                item: *item,
                tokens: learned.unwrap_or(ASSUMED_TOKENS),
                is_assumed: learned.is_none(),
                is_new: known.is_none(),
            }
        };
        media.items().iter().zip(known).map(share).collect()
    }

    /// A request counts once for each modality, however many new items it has.
    fn add_to_means(&mut self, media: &Media, shares: &[Share]) {
        let has_known = shares.iter().any(|share| !share.is_new);
        let mut seen = Vec::<Modality>::new();
        for Share { item, tokens, .. } in shares.iter().filter(|share| share.is_new) {
            if seen.contains(&item.modality) {
                continue;
            }
            seen.push(item.modality);
            for key in media.mean_keys(item.modality, has_known) {
                let mean = self.get(key);
                let most = mean.unwrap_or(0).max(ASSUMED_TOKENS).saturating_mul(OUTLIER_FACTOR);
                let tokens = most.min(*tokens);
                let moved = |mean: u32| (mean - mean / MEAN_REQUESTS).saturating_add(tokens / MEAN_REQUESTS);
                self.set(key, mean.map_or(tokens, moved));
            }
        }
    }

    fn get(&self, key: BlockKey) -> Option<u32> {
        self.recent.get(&key).or_else(|| self.older.get(&key)).copied()
    }

    fn set(&mut self, key: BlockKey, tokens: u32) {
        let size = MediaSize { key, tokens };
        if self.get(key) != Some(tokens) {
            if self.unsent.len() == MAX_FRAME_MEDIA_SIZES {
                self.unsent.pop_front();
            }
            self.unsent.push_back(size);
        }
        self.adopt(size);
    }
}

/// Divides `tokens` in proportion to the present sizes. Each item gets at least one token.
fn divide(tokens: i64, shares: Vec<&mut Share>) {
    let mut tokens = u64::try_from(tokens).unwrap_or(0);
    let mut weights: u64 = shares.iter().map(|share| u64::from(share.tokens)).sum();
    for share in shares {
        let weight = u64::from(share.tokens);
        let part = tokens * weight / weights;
        share.tokens = (part as u32).max(1);
        tokens -= part;
        weights -= weight;
    }
}

#[cfg(test)]
mod tests;
