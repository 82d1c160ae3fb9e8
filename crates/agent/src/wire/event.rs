//! Decodes one event. Depending on the engine version an event is a positional array or a map with field names.

use cairn_ingest::{BlockExtra, EngineEvent, EngineHash, ExtraValue, Medium, RefusalReason, Removed, SpecKind, Stored};
use xxhash_rust::xxh3::xxh3_128;

use super::cursor::{Cursor, Value, token};

/// Maximum number of tokens per message: four prompts of a million tokens.
const MAX_TOKENS: usize = 4 << 20;
/// Maximum number of block hashes per message: the same prompts with 4 tokens per block.
const MAX_HASHES: usize = 1 << 20;
/// Maximum number of extra keys per message.
const MAX_EXTRAS: usize = 1 << 16;
/// Maximum length of an adapter name, cache salt or multimodal identity in bytes.
const MAX_TEXT: usize = 16 << 10;
/// Maximum size of an engine block in tokens. Hybrid models pad blocks to some thousands.
const MAX_BLOCK_SIZE: u64 = 1 << 16;
/// The medium of SGLang's HiCache, which has one copy of a page. SGLang announces the page again whenever it backs up a
/// state or a window for it (`finish_write_through`), so a removal ends the page however often it was stored.
const SGLANG_HOST: &[u8] = b"CPU_PINNED";
/// The medium of vLLM's `MooncakeStoreConnector`. An engine can also have a CPU cache of its own, whose medium is `CPU`. LMCache
/// uses this medium too, but names no cache group.
const MOONCAKE_STORE: &[u8] = b"cpu";

/// The owner and the media of vLLM's KVCR tier. vLLM loads blocks from there, and announces each copy and its removal.
const VLLM_TIER_OWNER: &[u8] = b"kvcr";
const VLLM_TIER_MEDIA: [&[u8]; 2] = [b"CPU", b"STORAGE"];

type Read<T> = Result<T, RefusalReason>;

/// What may still be allocated for the current message.
#[derive(Debug)]
pub(super) struct Budget {
    tokens: usize,
    hashes: usize,
    extras: usize,
}

impl Budget {
    pub(super) fn new() -> Self {
        Self {
            tokens: MAX_TOKENS,
            hashes: MAX_HASHES,
            extras: MAX_EXTRAS,
        }
    }
}

fn spend(budget: &mut usize, n: usize) -> Read<()> {
    *budget = budget.checked_sub(n).ok_or(RefusalReason::TooLarge)?;
    Ok(())
}

/// All fields that Cairn uses, over all engine versions.
#[derive(Default)]
struct Fields<'a> {
    tag: Option<&'a [u8]>,
    hashes: Option<Vec<EngineHash>>,
    parent: Option<EngineHash>,
    tokens: Option<Vec<u32>>,
    block_size: Option<u64>,
    lora_id: Option<i64>,
    medium: Option<&'a [u8]>,
    owner: Option<&'a [u8]>,
    adapter: Option<Box<str>>,
    extra_keys: Vec<BlockExtra>,
    has_extra_keys: bool,
    has_lookahead: bool,
    group: Option<u32>,
    spec_name: Option<&'a [u8]>,
    sliding_window: Option<u32>,
    cache_salt: Option<Box<str>>,
    remaining_copies: Option<Vec<u32>>,
}

/// Field names of positional events, in order after the tag, as in vLLM up to 0.23.
const STORED_POSITIONS: [&[u8]; 11] = [
    b"block_hashes",
    b"parent_block_hash",
    b"token_ids",
    b"block_size",
    b"lora_id",
    b"medium",
    b"lora_name",
    b"extra_keys",
    b"group_idx",
    b"kv_cache_spec_kind",
    b"kv_cache_spec_sliding_window",
];
const REMOVED_POSITIONS: [&[u8]; 3] = [b"block_hashes", b"medium", b"group_idx"];

/// Reads one event; `None` if the event is about the blocks of an unknown owner.
pub(super) fn read(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Option<EngineEvent>> {
    let mut fields = Fields::default();
    match cursor.value()? {
        Value::Map(pairs) => {
            for _ in 0..pairs {
                match cursor.value()? {
                    Value::Text(b"type") => fields.tag = Some(text(cursor)?.ok_or(RefusalReason::MissingField)?),
                    Value::Text(name) => fields.read(name, cursor, budget)?,
                    Value::Unsigned(_) | Value::Negative(_) | Value::Bytes(_) => cursor.skip()?,
                    _ => return Err(RefusalReason::BadField),
                }
            }
        }
        Value::Array(0) => return Err(RefusalReason::MissingField),
        Value::Array(values) => {
            let tag = text(cursor)?.ok_or(RefusalReason::MissingField)?;
            fields.tag = Some(tag);
            let names: &[&[u8]] = match tag {
                b"BlockStored" => &STORED_POSITIONS,
                b"BlockRemoved" => &REMOVED_POSITIONS,
                _ => &[],
            };
            for at in 0..values - 1 {
                match names.get(at) {
                    Some(name) => fields.read(name, cursor, budget)?,
                    None => cursor.skip()?,
                }
            }
        }
        _ => return Err(RefusalReason::BadField),
    }
    if fields.has_unknown_owner() {
        return Ok(None);
    }
    fields.event().map(Some)
}

impl<'a> Fields<'a> {
    fn read(&mut self, name: &[u8], cursor: &mut Cursor<'a>, budget: &mut Budget) -> Read<()> {
        match name {
            b"block_hashes" => self.hashes = hashes(cursor, budget)?,
            b"parent_block_hash" => self.parent = hash(cursor.value()?)?,
            b"token_ids" => {
                self.has_lookahead |= is_list_of_lists(*cursor);
                self.tokens = tokens(cursor, budget)?;
            }
            b"lookahead_token_ids" => {
                self.has_lookahead |= is_list_of_lists(*cursor);
                cursor.skip()?;
            }
            b"block_size" => self.block_size = unsigned(cursor)?,
            b"lora_id" => self.lora_id(cursor.value()?)?,
            b"medium" => self.medium = text(cursor)?,
            b"ownership" => self.owner = text(cursor)?,
            b"lora_name" => {
                if let Some(name) = short_text(cursor)? {
                    self.adapter = Some(name);
                }
            }
            b"extra_keys" => {
                self.extra_keys = extra_keys(cursor, budget)?;
                self.has_extra_keys = true;
            }
            b"group_idx" => self.group = small(cursor)?,
            b"kv_cache_spec_kind" => self.spec_name = text(cursor)?,
            b"kv_cache_spec_sliding_window" => self.sliding_window = small(cursor)?,
            b"cache_salt" => self.cache_salt = short_text(cursor)?,
            b"remaining_copy_counts" => self.remaining_copies = counts(cursor, budget)?,
            _ => cursor.skip()?,
        }
        Ok(())
    }

    /// Normally a number. Some engines send the adapter's name in this field.
    fn lora_id(&mut self, value: Value<'_>) -> Read<()> {
        match value {
            Value::Nil => {}
            Value::Unsigned(n) => self.lora_id = Some(i64::try_from(n).map_err(|_| RefusalReason::BadField)?),
            Value::Negative(n) => self.lora_id = Some(n),
            Value::Text(name) => {
                if self.adapter.is_none() {
                    self.adapter = Some(owned(name)?);
                }
            }
            _ => return Err(RefusalReason::BadField),
        }
        Ok(())
    }

    /// Whether a storage backend names itself. SGLang demands that consumers skip such an event (`kv_events.py`), because
    /// the backend uses the media and hashes of the engine's own copies.
    fn has_unknown_owner(&self) -> bool {
        let is_vllm_medium = self.medium.is_some_and(|medium| VLLM_TIER_MEDIA.contains(&medium));
        self.owner
            .is_some_and(|owner| owner != VLLM_TIER_OWNER || !is_vllm_medium)
    }

    fn event(self) -> Read<EngineEvent> {
        let medium = match self.medium {
            None => Medium::Gpu,
            Some(MOONCAKE_STORE) if self.group.is_some() => Medium::Shared,
            Some(name) => Medium::parse(name).ok_or(RefusalReason::UnknownMedium)?,
        };
        match self.tag {
            Some(b"BlockStored") => {
                let block_size = self.block_size.unwrap_or(0);
                if block_size > MAX_BLOCK_SIZE {
                    return Err(RefusalReason::BadField);
                }
                let spec_kind = self.spec_name.map_or(SpecKind::Unsaid, SpecKind::parse);
                let unknown = self.spec_name.filter(|_| spec_kind == SpecKind::Other);
                let hashes = self.hashes.ok_or(RefusalReason::MissingField)?;
                let mut tokens = self.tokens.unwrap_or_default();
                // LMCache in the engine's process adds the token after a chunk (`convert_tokens_to_list`, up to 0.5.7).
                let is_chunk = medium != Medium::Gpu && self.group.is_none() && hashes.len() == 1 && block_size > 0;
                if is_chunk && tokens.len() as u64 == block_size + 1 {
                    tokens.pop();
                }
                Ok(EngineEvent::Stored(Stored {
                    hashes,
                    parent: self.parent,
                    tokens,
                    block_size: u32::try_from(block_size).map_err(|_| RefusalReason::BadField)?,
                    medium,
                    adapter: self.adapter,
                    lora_id: self.lora_id,
                    has_extra_keys: self.has_extra_keys,
                    has_lookahead: self.has_lookahead,
                    extra_keys: self.extra_keys,
                    group: self.group,
                    spec_kind,
                    spec_name: unknown.and_then(|name| owned(name).ok()),
                    sliding_window: self.sliding_window,
                    cache_salt: self.cache_salt,
                    remaining_copies: self.remaining_copies,
                }))
            }
            Some(b"BlockRemoved") => {
                let hashes = self.hashes.ok_or(RefusalReason::MissingField)?;
                let none_left = (self.medium == Some(SGLANG_HOST)).then(|| vec![0; hashes.len()]);
                Ok(EngineEvent::Removed(Removed {
                    hashes,
                    medium,
                    group: self.group,
                    cache_salt: self.cache_salt,
                    remaining_copies: self.remaining_copies.or(none_left),
                }))
            }
            Some(b"AllBlocksCleared") => Ok(EngineEvent::Cleared),
            Some(_) => Err(RefusalReason::UnknownTag),
            None => Err(RefusalReason::MissingField),
        }
    }
}

fn array(cursor: &mut Cursor<'_>) -> Read<Option<usize>> {
    match cursor.value()? {
        Value::Array(n) => Ok(Some(n)),
        Value::Nil => Ok(None),
        _ => Err(RefusalReason::BadField),
    }
}

fn hashes(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Option<Vec<EngineHash>>> {
    let Some(n) = array(cursor)? else { return Ok(None) };
    spend(&mut budget.hashes, n)?;
    let mut hashes = Vec::with_capacity(n);
    for _ in 0..n {
        hashes.push(hash(cursor.value()?)?.ok_or(RefusalReason::BadField)?);
    }
    Ok(Some(hashes))
}

fn hash(value: Value<'_>) -> Read<Option<EngineHash>> {
    match value {
        Value::Unsigned(n) => Ok(Some(EngineHash(n))),
        Value::Negative(n) => Ok(Some(EngineHash::from_signed(n))),
        Value::Bytes(bytes) | Value::Text(bytes) => Ok(Some(EngineHash::from_bytes(bytes))),
        Value::Nil => Ok(None),
        _ => Err(RefusalReason::BadField),
    }
}

fn is_list_of_lists(mut cursor: Cursor<'_>) -> bool {
    matches!(cursor.value(), Ok(Value::Array(1..))) && matches!(cursor.value(), Ok(Value::Array(_)))
}

fn tokens(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Option<Vec<u32>>> {
    let has_pairs = is_list_of_lists(*cursor);
    let Some(n) = array(cursor)? else { return Ok(None) };
    spend(&mut budget.tokens, n)?;
    if has_pairs {
        return first_of_pairs(cursor, n).map(Some);
    }
    cursor.tokens(n).map(Some)
}

/// SGLang with EAGLE sends each token together with the next token.
fn first_of_pairs(cursor: &mut Cursor<'_>, n: usize) -> Read<Vec<u32>> {
    let mut tokens = Vec::with_capacity(n);
    for _ in 0..n {
        let (Value::Array(2), first, Value::Unsigned(_)) = (cursor.value()?, cursor.value()?, cursor.value()?) else {
            return Err(RefusalReason::BadField);
        };
        tokens.push(token(first)?);
    }
    Ok(tokens)
}

fn counts(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Option<Vec<u32>>> {
    match cursor.value()? {
        Value::Nil => Ok(None),
        Value::Unsigned(n) => Ok(Some(vec![u32::try_from(n).unwrap_or(u32::MAX)])),
        Value::Array(n) => {
            spend(&mut budget.hashes, n)?;
            let counts = (0..n).map(|_| small(cursor)?.ok_or(RefusalReason::BadField));
            counts.collect::<Read<_>>().map(Some)
        }
        _ => Err(RefusalReason::BadField),
    }
}

fn unsigned(cursor: &mut Cursor<'_>) -> Read<Option<u64>> {
    match cursor.value()? {
        Value::Unsigned(n) => Ok(Some(n)),
        Value::Nil => Ok(None),
        _ => Err(RefusalReason::BadField),
    }
}

fn small(cursor: &mut Cursor<'_>) -> Read<Option<u32>> {
    unsigned(cursor)?
        .map(|n| u32::try_from(n).map_err(|_| RefusalReason::BadField))
        .transpose()
}

fn text<'a>(cursor: &mut Cursor<'a>) -> Read<Option<&'a [u8]>> {
    match cursor.value()? {
        Value::Text(text) => Ok(Some(text)),
        Value::Nil => Ok(None),
        _ => Err(RefusalReason::BadField),
    }
}

fn short_text(cursor: &mut Cursor<'_>) -> Read<Option<Box<str>>> {
    text(cursor)?.map(owned).transpose()
}

fn owned(text: &[u8]) -> Read<Box<str>> {
    if text.len() > MAX_TEXT {
        return Err(RefusalReason::TooLarge);
    }
    std::str::from_utf8(text)
        .map(Box::from)
        .map_err(|_| RefusalReason::BadField)
}

/// The field has one list or nil per block, or is nil itself.
fn extra_keys(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Vec<BlockExtra>> {
    let mut extras = Vec::new();
    for block in 0..array(cursor)?.unwrap_or(0) {
        let n = match cursor.value()? {
            Value::Nil | Value::Array(0) => continue,
            Value::Array(n) => n,
            _ => return Err(RefusalReason::BadField),
        };
        spend(&mut budget.extras, n)?;
        let mut values = Vec::with_capacity(n);
        for _ in 0..n {
            if let Some(value) = extra_value(cursor, budget)? {
                values.push(value);
            }
        }
        let block = u32::try_from(block).map_err(|_| RefusalReason::TooLarge)?;
        extras.push(BlockExtra { block, values });
    }
    Ok(extras)
}

fn extra_value(cursor: &mut Cursor<'_>, budget: &mut Budget) -> Read<Option<ExtraValue>> {
    let value = cursor.value()?;
    if let Value::Array(n) = value {
        spend(&mut budget.extras, n)?;
        let mut identity = None;
        for _ in 0..n {
            match cursor.value()? {
                Value::Array(_) | Value::Map(_) => return Err(RefusalReason::TooDeep),
                part => {
                    if identity.is_none() {
                        identity = scalar_text(part)?;
                    }
                }
            }
        }
        return Ok(identity.map(ExtraValue::Tuple));
    }
    // Raw bytes are always content such as prompt embeddings, never a salt or a name.
    let bare = !matches!(value, Value::Bytes(_));
    Ok(scalar_text(value)?.map(if bare { ExtraValue::Bare } else { ExtraValue::Tuple }))
}

/// A scalar as text: numbers in decimal, raw bytes as a hash.
fn scalar_text(value: Value<'_>) -> Read<Option<Box<str>>> {
    Ok(match value {
        Value::Text(text) => Some(owned(text)?),
        Value::Bytes(bytes) => Some(format!("bytes:{:032x}", xxh3_128(bytes)).into()),
        Value::Unsigned(n) => Some(n.to_string().into()),
        Value::Negative(n) => Some(n.to_string().into()),
        Value::Nil => None,
        _ => return Err(RefusalReason::BadField),
    })
}
