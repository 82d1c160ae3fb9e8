//! What the models of one process share: the tables of equal tokenizers, and the cache of encoded segments.

use crate::cache::{Cache, CacheStats, IdCache};
use crate::digest::Digest;
use crate::encoder::{Configured, Encoder};
use crate::files::Files;
use crate::segments::Splitter;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Models that are loaded with the same value share their vocabularies and one cache.
#[derive(Debug)]
pub struct Shared {
    /// By the digest of their files, and by that of the tokens which these files add. Locked while one is built: equal ones are
    /// then built once, and only one file is parsed at a time.
    vocabularies: Mutex<HashMap<Digest, Weak<Vocabulary>>>,
    built: AtomicU64,
    /// The ids of segments, by tenant, vocabulary and text.
    pub(crate) segments: Arc<dyn IdCache>,
}

/// The part of a model's tokenizer that doesn't depend on chat templates.
#[derive(Debug)]
pub(crate) struct Vocabulary {
    pub encoder: Encoder,
    pub splitter: Splitter,
    /// Names the vocabulary in the cache. One that is built again gets a new number, and so none of the old ids.
    pub number: u64,
    /// Whether a sample had other ids than the reference encoder gives.
    pub has_mismatch: AtomicBool,
}

impl Shared {
    /// The cache of segments takes at most `cache_bytes_max`; 0 turns it off.
    pub fn new(cache_bytes_max: usize) -> Arc<Self> {
        Self::with_cache(Arc::new(Cache::<()>::new(cache_bytes_max)))
    }

    /// The ids of segments share a cache, and so its memory, with the caller's own values.
    pub fn with_cache<V: Debug + Send + 'static>(cache: Arc<Cache<V>>) -> Arc<Self> {
        Arc::new(Self {
            vocabularies: Mutex::default(),
            built: AtomicU64::new(0),
            segments: cache,
        })
    }

    /// The counters of the cache of segments.
    pub fn cache_stats(&self) -> CacheStats {
        self.segments.id_stats()
    }

    /// The number of vocabularies that were ever built.
    pub fn built(&self) -> u64 {
        self.built.load(Ordering::Relaxed)
    }

    /// The number of different vocabularies in use.
    pub fn vocabularies(&self) -> usize {
        let all = self.vocabularies.lock();
        HashSet::<u64>::from_iter(all.values().filter_map(|known| Some(known.upgrade()?.number))).len()
    }

    /// The vocabulary of these files. First applies the tokenizer's class to them, if `by_class` is set.
    pub(crate) fn vocabulary(&self, files: &mut Files, by_class: bool, fast: bool) -> Result<Arc<Vocabulary>, String> {
        let mut all = self.vocabularies.lock();
        if by_class {
            files.follow_class();
        }
        // The tokens' own `Hash` ignores their flags.
        let file = Digest::default().then(&files.tokenizer).then_value(&fast);
        let key = file.then(format!("{:?}", (&files.added, &files.special)).as_bytes());
        if let Some(known) = all.get(&key).and_then(Weak::upgrade) {
            return Ok(known);
        }

        // Fine-tunes often give another role to a token that is special anyway.
        let configured = Configured::new(files)?;
        let effect = file.then(format!("{:?}", configured.added).as_bytes());
        if let Some(known) = all.get(&effect).and_then(Weak::upgrade) {
            all.insert(key, Arc::downgrade(&known));
            return Ok(known);
        }

        let (encoder, splitter) = Encoder::new(configured, files, fast)?;
        let vocabulary = Arc::new(Vocabulary {
            encoder,
            splitter,
            number: self.built.fetch_add(1, Ordering::Relaxed),
            has_mismatch: AtomicBool::new(false),
        });
        all.retain(|_, known| known.strong_count() > 0);
        all.extend([key, effect].map(|key| (key, Arc::downgrade(&vocabulary))));
        Ok(vocabulary)
    }
}
