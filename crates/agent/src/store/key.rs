//! The keys under which LMCache stores chunks.
//!
//! There are two forms (LMCache 0.5.6, `lmcache/utils.py` and `v1/distributed/l2_adapters`):
//!
//! - from an engine's process: `MODEL@WORKERS@WORKER@HASH@TYPE`, with `@LAYER` if each layer is stored separately, and
//!   `@TAG%VALUE` for the tags of a request. The connector for `redis://` writes two values for each chunk, whose keys
//!   end in `kv_bytes` and `metadata`; the connectors for `resp://` and `valkey://` write one.
//! - from a multiprocess server: `MODEL@RANK@GROUP@HASH`, with `@SALT` for the cache salt of a request, and `PREFIX@` if one is
//!   configured.

use cairn_blocks::{ChunkHash, parse_chunk_hash};
use xxhash_rust::xxh3::xxh3_64;

/// Longest key. Names of models have at most some hundred bytes.
const KEY_BYTES_MAX: usize = 4096;
/// Most workers of one engine.
const WORKERS_MAX: u16 = 8192;
/// Length of a server's rank: four numbers of two hexadecimal digits. The first one can be longer.
const RANK_DIGITS_MIN: usize = 8;
/// Length of a digest of 256 bits.
const DIGEST_DIGITS: usize = 64;

/// What a key says about its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreKey<'a> {
    /// The model, as named by the engine's `--model`.
    pub model: &'a str,
    /// The first eight bytes of the chunk's hash, big endian.
    pub hash: u64,
    /// Cache salt of the request.
    pub salt: Option<&'a str>,
    /// Differs between engines that can't read each other's chunks: other data types or another number of workers.
    pub layout: u64,
    /// Position among the keys of the chunk.
    pub position: u16,
    /// Number of keys of a complete chunk.
    pub count: u16,
    form: Form,
}

/// Who wrote a key, and the form of the hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Form {
    Engine,
    ServerWithDigest,
    ServerWithNumber,
}

impl StoreKey<'_> {
    /// Whether LMCache in an engine's process has written the key, which then has no salt.
    pub(super) fn is_from_engine(&self) -> bool {
        self.form == Form::Engine
    }

    /// The default hash function of the key's writer with the function's name, if the `configured` function can't have
    /// made the key.
    pub(super) fn other_hash(&self, configured: ChunkHash) -> Option<(ChunkHash, &'static str)> {
        match (self.form, configured) {
            (Form::ServerWithDigest, ChunkHash::Builtin { .. }) => Some((ChunkHash::Blake3, "blake3")),
            (Form::Engine, ChunkHash::Blake3) => Some((ChunkHash::Builtin { seed: 0 }, "builtin")),
            _ => None,
        }
    }
}

/// Why a key isn't followed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unused {
    /// The key isn't one of LMCache's.
    Foreign,
    /// Only requests with the same tags can use the chunk, and routers don't know the tags.
    Tagged,
    /// Another key of the same chunk says enough: that of the first layer or of the first group of layers.
    OtherLayers,
}

/// Reads a key.
///
/// # Errors
/// `Unused` if the index needn't know the key.
pub fn parse(key: &[u8]) -> Result<StoreKey<'_>, Unused> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Unused::Foreign);
    }
    let key = std::str::from_utf8(key).map_err(|_| Unused::Foreign)?;
    from_engine(key)
        .or_else(|| from_server(key))
        .unwrap_or(Err(Unused::Foreign))
}

/// A key that an engine's process wrote; `None` for another form.
fn from_engine(key: &str) -> Option<Result<StoreKey<'_>, Unused>> {
    let (key, value, values) = match (key.strip_suffix("kv_bytes"), key.strip_suffix("metadata")) {
        (Some(key), _) => (key, 0, 2),
        (None, Some(key)) => (key, 1, 2),
        (None, None) => (key, 0, 1),
    };
    let mut fields = key.split('@');
    let model = fields.next().filter(|model| !model.is_empty())?;
    let workers: u16 = decimal(fields.next()?)?;
    let worker: u16 = decimal(fields.next()?)?;
    let hash = parse_chunk_hash(fields.next()?)?;
    let data_type = fields.next().filter(|name| !name.is_empty())?;
    if worker >= workers || workers > WORKERS_MAX {
        return None;
    }
    for field in fields {
        if field.contains('%') {
            return Some(Err(Unused::Tagged));
        }
        // LMCache looks up the first layer only.
        if decimal(field)? != 0 {
            return Some(Err(Unused::OtherLayers));
        }
    }
    Some(Ok(StoreKey {
        model,
        hash,
        salt: None,
        layout: xxh3_64(format!("{workers} {values} {data_type}").as_bytes()),
        position: worker * values + value,
        count: workers * values,
        form: Form::Engine,
    }))
}

/// A key that a multiprocess server wrote; `None` for another form.
fn from_server(key: &str) -> Option<Result<StoreKey<'_>, Unused>> {
    let mut fields = key.split('@');
    let first = fields.next()?;
    let second = fields.next()?;
    let (model, rank) = match rank(second) {
        Some(rank) => (first, rank),
        None => (second, rank(fields.next()?)?),
    };
    let group = u32::from_str_radix(fields.next()?, 16).ok()?;
    let digits = fields.next()?;
    let hash = parse_chunk_hash(digits)?;
    let salt = fields.next().filter(|salt| !salt.is_empty());
    let (position, count) = rank;
    if fields.next().is_some() || model.is_empty() {
        return None;
    }
    if group != 0 {
        return Some(Err(Unused::OtherLayers));
    }
    Some(Ok(StoreKey {
        model,
        hash,
        salt,
        layout: u64::from(count),
        position,
        count,
        form: match digits.len() {
            DIGEST_DIGITS => Form::ServerWithDigest,
            _ => Form::ServerWithNumber,
        },
    }))
}

/// Number of the worker, and of all workers.
fn rank(text: &str) -> Option<(u16, u16)> {
    if text.len() < RANK_DIGITS_MIN || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let rank = u64::from_str_radix(text, 16).ok()?;
    let workers = u16::try_from(rank >> 24)
        .ok()
        .filter(|workers| *workers <= WORKERS_MAX)?;
    let worker = (rank >> 16 & 0xff) as u16;
    (worker < workers).then_some((worker, workers))
}

/// A number without sign or leading zeros, as written by Python.
fn decimal(text: &str) -> Option<u16> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text.len() == 1 || !text.starts_with('0'));
    text.parse().ok().filter(|_| is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn read(key: &str) -> (&str, u64, Option<&str>, u16, u16) {
        let key = parse(key.as_bytes()).unwrap();
        (key.model, key.hash, key.salt, key.position, key.count)
    }

    #[test]
    fn keys_of_engines_name_worker_and_value() {
        let model = "meta-llama/Llama-3.1-8B";
        let key = |rest: &str| format!("{model}@{rest}");
        assert_eq!(read(&key("1@0@1f@bfloat16")), (model, 0x1f, None, 0, 1));
        assert_eq!(read(&key("4@3@-2@half")), (model, u64::MAX - 1, None, 3, 4));
        assert_eq!(read(&key("4@3@a@halfkv_bytes")), (model, 0xa, None, 6, 8));
        assert_eq!(read(&key("4@3@a@halfmetadata")), (model, 0xa, None, 7, 8));
        assert_eq!(read(&key("1@0@a@half@0")), (model, 0xa, None, 0, 1));
        assert_eq!(parse(key("1@0@a@half@7").as_bytes()), Err(Unused::OtherLayers));
        assert_eq!(parse(key("1@0@a@half@user%7").as_bytes()), Err(Unused::Tagged));
        let layout = |rest: &str| parse(key(rest).as_bytes()).unwrap().layout;
        assert_ne!(layout("1@0@a@half"), layout("1@0@a@float"));
        assert_ne!(layout("1@0@a@half"), layout("2@0@a@half"));
        assert_eq!(layout("2@0@a@half"), layout("2@1@b@half"));
    }

    #[test]
    fn keys_of_servers_name_rank_and_salt() {
        let digest = "00000000000000ff".to_owned() + &"ab".repeat(24);
        assert_eq!(read(&format!("m@01000100@0@{digest}")), ("m", 0xff, None, 0, 1));
        assert_eq!(
            read(&format!("m@08050401@0@{digest}@tenant")),
            ("m", 0xff, Some("tenant"), 5, 8)
        );
        assert_eq!(read(&format!("prefix@m@02010201@0@{digest}")), ("m", 0xff, None, 1, 2));
        assert_eq!(
            parse(format!("m@01000100@1@{digest}").as_bytes()),
            Err(Unused::OtherLayers)
        );
    }

    #[test]
    fn other_keys_are_foreign() {
        for key in [
            "",
            "session:42",
            "m@1@1@a@half",
            "m@0@0@a@half",
            "m@1@0@xyz@half",
            "m@1@0@a@",
            "a@b@c@d",
            "m@01@0@a@half",
        ] {
            assert_eq!(parse(key.as_bytes()), Err(Unused::Foreign), "{key}");
        }
        assert_eq!(parse(&[0xff; 20]), Err(Unused::Foreign));
        assert_eq!(parse(&[b'm'; 5000]), Err(Unused::Foreign));
    }
}
