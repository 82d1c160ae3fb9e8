//! Encodes cache events as the msgpack payload of a given engine version.

use cairn_fleet::engine_model::{CacheEvent, EngineHash, Medium};
use rmp::encode as mp;
use serde::{Deserialize, Serialize};

use super::format::EventFormat;

/// Encoding of block hashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HashFormat {
    /// 64-bit integers.
    #[default]
    Int,
    /// 32 bytes.
    Bytes,
}

/// Encodes event batches in the format of one engine version.
pub struct Encoder {
    format: EventFormat,
    hashes: HashFormat,
    self_describing: bool,
    block_size: u32,
    rank: u32,
    /// Window of the sliding-window layers, which are the first cache group; 0 if there are none.
    sliding_window: u32,
    /// Blocks per chunk of the host-memory tier.
    cpu_chunk: usize,
    /// Adapter names in order of first appearance. The index plus 1 is the adapter id, as in vLLM.
    adapters: Vec<String>,
}

/// Msgpack marker of a map with a 16-bit length.
const MAP_16: u8 = 0xde;

/// Panic message of writes to a vector, which can't fail.
const INFALLIBLE: &str = "writing to memory can't fail";

type Out = Vec<u8>;

fn text(out: &mut Out, value: &str) {
    mp::write_str(out, value).expect(INFALLIBLE);
}

fn nil(out: &mut Out) {
    mp::write_nil(out).expect(INFALLIBLE);
}

fn uint(out: &mut Out, value: u64) {
    mp::write_uint(out, value).expect(INFALLIBLE);
}

fn array(out: &mut Out, len: usize) {
    mp::write_array_len(out, len as u32).expect(INFALLIBLE);
}

impl Encoder {
    /// Creates the encoder of one rank.
    #[must_use]
    pub fn new(format: EventFormat, hashes: HashFormat, self_describing: bool, block_size: u32, rank: u32) -> Self {
        Self {
            format,
            hashes,
            self_describing,
            block_size,
            rank,
            sliding_window: 0,
            cpu_chunk: 1,
            adapters: Vec::new(),
        }
    }

    /// Sets the window of the model's sliding-window layers, and the blocks per chunk of the host-memory tier.
    #[must_use]
    pub fn with_groups(mut self, sliding_window: u32, cpu_chunk: u32) -> Self {
        self.sliding_window = sliding_window;
        self.cpu_chunk = cpu_chunk.max(1) as usize;
        self
    }

    /// Number of the cache group that an event belongs to.
    fn group(&self, medium: Medium) -> u64 {
        u64::from(self.sliding_window > 0 && medium != Medium::GpuWindow)
    }

    /// Whether events of this medium identify chunks by their last block only.
    fn is_placeholder(&self, medium: Medium) -> bool {
        medium == Medium::Cpu && !self.self_describing && !self.format.is_sglang()
    }

    /// Encodes one batch. `unix_s` is the timestamp in Unix seconds.
    pub fn batch(&mut self, unix_s: f64, events: &[CacheEvent]) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + events.len() * 64);
        array(&mut out, 3);
        mp::write_f64(&mut out, unix_s).expect(INFALLIBLE);
        array(&mut out, self.count(events));
        let mut rest = events;
        while let Some((event, after)) = rest.split_first() {
            rest = after;
            match event {
                CacheEvent::Cleared => self.cleared(&mut out),
                CacheEvent::Removed { hashes, medium } => {
                    let mut all = hashes.clone();
                    while let Some((CacheEvent::Removed { hashes, medium: next }, after)) = rest.split_first()
                        && self.format.is_sglang()
                        && next == medium
                    {
                        all.extend_from_slice(hashes);
                        rest = after;
                    }
                    self.removed(&mut out, &all, *medium);
                }
                CacheEvent::Stored { .. } => self.stored(&mut out, event),
            }
        }
        uint(&mut out, u64::from(self.rank));
        out
    }

    /// The number of events in the payload. SGLang merges adjacent removals from the same medium.
    fn count(&self, events: &[CacheEvent]) -> usize {
        if !self.format.is_sglang() {
            return events.len();
        }
        let merged = events.windows(2).filter(|pair| match (&pair[0], &pair[1]) {
            (CacheEvent::Removed { medium: a, .. }, CacheEvent::Removed { medium: b, .. }) => a == b,
            _ => false,
        });
        events.len() - merged.count()
    }

    fn cleared(&self, out: &mut Out) {
        if self.format.is_map() {
            mp::write_map_len(out, 1).expect(INFALLIBLE);
            text(out, "type");
        } else {
            array(out, 1);
        }
        text(out, "AllBlocksCleared");
    }

    fn removed(&self, out: &mut Out, hashes: &[EngineHash], medium: Medium) {
        let published = self.published(hashes, medium);
        let grouped = self.has_group();
        if !self.format.is_map() {
            let fields = 2 + usize::from(self.has_medium()) + usize::from(grouped);
            array(out, fields);
            text(out, "BlockRemoved");
            self.hash_list(out, &published);
            if self.has_medium() {
                text(out, self.medium(medium));
            }
            if grouped {
                uint(out, self.group(medium));
            }
            return;
        }
        mp::write_map_len(out, 2 + u32::from(self.has_medium()) + u32::from(grouped)).expect(INFALLIBLE);
        text(out, "type");
        text(out, "BlockRemoved");
        text(out, "block_hashes");
        self.hash_list(out, &published);
        if self.has_medium() {
            text(out, "medium");
            text(out, self.medium(medium));
        }
        if grouped {
            text(out, "group_idx");
            uint(out, self.group(medium));
        }
    }

    fn stored(&mut self, out: &mut Out, event: &CacheEvent) {
        let CacheEvent::Stored {
            hashes,
            parent,
            tokens,
            medium,
            adapter,
            salt,
        } = event
        else {
            return;
        };
        let placeholder = self.is_placeholder(*medium);
        let published = self.published(hashes, *medium);
        let parent = parent.filter(|_| !placeholder);
        let adapter_id = adapter
            .as_deref()
            .filter(|_| *medium != Medium::Cpu)
            .map(|name| self.adapter_id(name));
        let fields = Stored {
            hashes: &published,
            parent,
            tokens: if placeholder { &[] } else { tokens },
            block_size: if placeholder { 0 } else { self.block_size },
            adapter_id,
            adapter: adapter.as_deref().filter(|_| *medium != Medium::Cpu),
            salt: salt.as_deref(),
            medium: *medium,
            placeholder,
        };
        if self.format.is_map() {
            self.stored_map(out, &fields)
        } else {
            self.stored_array(out, &fields)
        }
    }

    fn stored_array(&self, out: &mut Out, event: &Stored<'_>) {
        let fields = match self.format {
            EventFormat::Vllm0_9 => 6,
            EventFormat::Vllm0_10_2 => 7,
            EventFormat::Vllm0_14 => 8,
            EventFormat::Vllm0_17 => 9,
            EventFormat::Vllm0_20 => 10,
            _ => 12,
        };
        array(out, fields);
        text(out, "BlockStored");
        self.common_fields(out, event, false);
        if fields > 6 {
            text(out, self.medium(event.medium));
        }
        if fields > 7 {
            optional_text(out, event.adapter);
        }
        if fields > 8 {
            self.extra_keys(out, event);
        }
        if fields > 9 {
            uint(out, self.group(event.medium));
        }
        if fields > 10 {
            let (kind, window) = self.spec(event.medium);
            optional_text(out, (!event.placeholder).then_some(kind));
            match window {
                Some(window) => uint(out, window),
                None => nil(out),
            }
        }
    }

    fn stored_map(&self, out: &mut Out, event: &Stored<'_>) {
        let (vllm, dynamo) = (!self.format.is_sglang(), self.format == EventFormat::Dynamo1_6_1);
        let extra = vllm && !dynamo && event.medium != Medium::Cpu;
        let kind = vllm && !dynamo && !event.placeholder;
        let salt = event.salt.filter(|_| !vllm);
        let name = if vllm { !dynamo } else { event.adapter.is_some() };
        let (spec_kind, window) = self.spec(event.medium);
        let window = window.filter(|_| kind);
        let mut fields = 5 + u32::from(vllm) + u32::from(extra) + u32::from(kind) + u32::from(window.is_some());
        fields += u32::from(salt.is_some()) + u32::from(name) + if dynamo { 0 } else { 2 };
        if self.format == EventFormat::Vllm0_33 {
            // vLLM 0.33 chooses the map header by the number of declared fields, which exceeds 15, not of the fields
            // written.
            out.extend_from_slice(&[MAP_16, 0, fields as u8]);
        } else {
            mp::write_map_len(out, fields).expect(INFALLIBLE);
        }
        text(out, "type");
        text(out, "BlockStored");
        self.common_fields(out, event, true);
        if !dynamo {
            text(out, "medium");
            text(out, self.medium(event.medium));
        }
        if let Some(salt) = salt {
            text(out, "cache_salt");
            text(out, salt);
        }
        if name {
            text(out, "lora_name");
            optional_text(out, event.adapter);
        }
        if extra {
            text(out, "extra_keys");
            self.extra_keys(out, event);
        }
        if vllm {
            text(out, "group_idx");
            uint(out, self.group(event.medium));
        }
        if kind {
            text(out, "kv_cache_spec_kind");
            text(out, spec_kind);
        }
        if let Some(window) = window {
            text(out, "kv_cache_spec_sliding_window");
            uint(out, window);
        }
    }

    /// Kind of the layers that an event belongs to, and their window.
    fn spec(&self, medium: Medium) -> (&'static str, Option<u64>) {
        match medium {
            Medium::GpuWindow => ("sliding_window", Some(self.sliding_window.into())),
            Medium::Gpu | Medium::Cpu => ("full_attention", None),
        }
    }

    /// Writes the fields that all versions have, in this order: hashes, parent, tokens, block size, adapter id.
    /// Dynamo's mocker has no adapter id.
    fn common_fields(&self, out: &mut Out, event: &Stored<'_>, named: bool) {
        let name = |out: &mut Out, name: &str| {
            if named {
                text(out, name);
            }
        };
        name(out, "block_hashes");
        self.hash_list(out, event.hashes);
        name(out, "parent_block_hash");
        match event.parent {
            Some(parent) => self.hash(out, parent),
            None => nil(out),
        }
        name(out, "token_ids");
        array(out, event.tokens.len());
        for token in event.tokens {
            uint(out, u64::from(*token));
        }
        name(out, "block_size");
        uint(out, u64::from(event.block_size));
        if named && self.format == EventFormat::Dynamo1_6_1 {
            return;
        }
        name(out, "lora_id");
        match event.adapter_id {
            Some(id) => uint(out, id),
            None => nil(out),
        }
    }

    /// Writes one entry per block: nil, or a list of the adapter name and, in the first block of a prompt, the salt.
    fn extra_keys(&self, out: &mut Out, event: &Stored<'_>) {
        array(out, event.hashes.len());
        for index in 0..event.hashes.len() {
            let salt = event.salt.filter(|_| index == 0 && event.parent.is_none());
            let keys = usize::from(event.adapter.is_some()) + usize::from(salt.is_some());
            if keys == 0 {
                nil(out);
                continue;
            }
            array(out, keys);
            for key in [event.adapter, salt].into_iter().flatten() {
                text(out, key);
            }
        }
    }

    fn hash_list(&self, out: &mut Out, hashes: &[EngineHash]) {
        array(out, hashes.len());
        for hash in hashes {
            self.hash(out, *hash);
        }
    }

    fn hash(&self, out: &mut Out, hash: EngineHash) {
        match self.hashes {
            HashFormat::Bytes => mp::write_bin(out, &hash.to_bytes()).expect(INFALLIBLE),
            HashFormat::Int if self.format.is_sglang() => {
                mp::write_sint(out, i64::from_ne_bytes(hash.0.to_ne_bytes())).expect(INFALLIBLE);
            }
            HashFormat::Int => uint(out, hash.0),
        }
    }

    fn has_medium(&self) -> bool {
        self.format >= EventFormat::Vllm0_10_2 && self.format != EventFormat::Dynamo1_6_1
    }

    fn has_group(&self) -> bool {
        self.format >= EventFormat::Vllm0_20 && !self.format.is_sglang()
    }

    fn medium(&self, medium: Medium) -> &'static str {
        match medium {
            Medium::Gpu | Medium::GpuWindow => "GPU",
            Medium::Cpu if self.format.is_sglang() => "CPU_PINNED",
            Medium::Cpu => "CPU",
        }
    }

    fn adapter_id(&mut self, name: &str) -> u64 {
        let at = self.adapters.iter().position(|known| known == name).unwrap_or_else(|| {
            self.adapters.push(name.to_owned());
            self.adapters.len() - 1
        });
        at as u64 + 1
    }

    /// The hashes that events name: all, or the last hash of each chunk.
    fn published(&self, hashes: &[EngineHash], medium: Medium) -> Vec<EngineHash> {
        if self.is_placeholder(medium) {
            return hashes
                .chunks(self.cpu_chunk)
                .filter_map(|chunk| chunk.last())
                .copied()
                .collect();
        }
        hashes.to_vec()
    }
}

fn optional_text(out: &mut Out, value: Option<&str>) {
    match value {
        Some(value) => text(out, value),
        None => nil(out),
    }
}

/// Field values of a `BlockStored` event.
struct Stored<'a> {
    hashes: &'a [EngineHash],
    parent: Option<EngineHash>,
    tokens: &'a [u32],
    block_size: u32,
    adapter_id: Option<u64>,
    adapter: Option<&'a str>,
    salt: Option<&'a str>,
    medium: Medium,
    placeholder: bool,
}
