//! What the tier knows about LMCache: the key formats and the native client. ADR 10 gives the reasons.

use prometheus_client::metrics::gauge::Gauge;

/// `redis://` stores a chunk as a pair of keys. The key with this suffix is written first and read last.
const CONTENT: &[u8] = b"kv_bytes";
/// Suffix of the other key of a pair. LMCache looks up only this key.
const METADATA: &[u8] = b"metadata";
/// Space that each pair has for metadata. LMCache needs 8 bytes, and 20 for each group of layers.
pub const METADATA_BYTES_MAX: usize = 1 << 10;

/// The content key of a pair, if `name` is the metadata key.
pub fn content_of(name: &[u8]) -> Option<Vec<u8>> {
    stem(name, METADATA).map(|stem| [stem, CONTENT].concat())
}

/// The metadata key of a pair, if `name` is the content key.
pub fn metadata_of(name: &[u8]) -> Option<Vec<u8>> {
    stem(name, CONTENT).map(|stem| [stem, METADATA].concat())
}

/// Whether a key has the content of a pair.
pub fn is_content(name: &[u8]) -> bool {
    stem(name, CONTENT).is_some()
}

fn stem<'a>(name: &'a [u8], suffix: &[u8]) -> Option<&'a [u8]> {
    name.strip_suffix(suffix).filter(|stem| is_from_engine(stem))
}

/// Whether LMCache in an engine's process has made a key: `MODEL@WORKERS@WORKER@HASH@TYPE`, and possibly more.
pub fn is_from_engine(name: &[u8]) -> bool {
    let is_count = |field: &[u8]| (1..=4).contains(&field.len()) && field.iter().all(u8::is_ascii_digit);
    has_fields(name, |[workers, worker, hash, _]| {
        is_count(workers) && is_count(worker) && is_hex(hash.strip_prefix(b"-").unwrap_or(hash))
    })
}

/// Whether a key is one of `resp://` or `valkey://`, which store a chunk under a single key.
fn is_single_from_engine(name: &[u8]) -> bool {
    !name.ends_with(CONTENT) && !name.ends_with(METADATA) && is_from_engine(name)
}

/// Whether LMCache's server has made a key: `MODEL@RANK@GROUP@HASH`, and possibly more.
fn is_from_server(name: &[u8]) -> bool {
    has_fields(name, |[rank, group, hash]| {
        rank.len() >= 8 && is_hex(rank) && is_hex(group) && is_hex(hash)
    })
}

/// Whether `N` adjacent fields after the model fit. The model's name may contain the separator.
fn has_fields<const N: usize>(name: &[u8], fit: impl Fn([&[u8]; N]) -> bool) -> bool {
    let mut last: [&[u8]; N] = [b""; N];
    name.split(|byte| *byte == b'@').skip(1).any(|field| {
        last.rotate_left(1);
        last[N - 1] = field;
        fit(last)
    })
}

fn is_hex(field: &[u8]) -> bool {
    !field.is_empty() && field.iter().all(u8::is_ascii_hexdigit)
}

/// Who is at the other end of a connection.
///
/// LMCache's native client parses no reply, and reads as many bytes as a successful reply has. The client never
/// reconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// A client that parses replies.
    Ordinary,
    /// `resp://` or `valkey://` in an engine's process. If a `GET` fails, the first uses what was in its buffer before. If a `SET`
    /// fails, the second reuses the buffers of a batch that it still sends. So the tier stores and finds nothing for them. An error
    /// would make the native client misread all further replies.
    RespUrl,
    /// The native client in LMCache's server (the L2 adapter `resp`). If a `GET` fails, the chunk is a miss.
    RespAdapter,
}

impl Client {
    /// Recognises a client by its first key. Only the native client begins without a handshake.
    pub fn by_first_key(name: &[u8], has_handshake: bool) -> Self {
        if is_single_from_engine(name) {
            Self::RespUrl
        } else if !has_handshake && !is_from_engine(name) && is_from_server(name) {
            Self::RespAdapter
        } else {
            Self::Ordinary
        }
    }

    /// Whether the client is LMCache's native client.
    pub fn is_native(self) -> bool {
        self != Self::Ordinary
    }
}

/// The open connections of LMCache's native client.
pub struct NativeClients {
    /// Connections of [`Client::RespUrl`].
    pub resp_url: Gauge,
    /// Connections of [`Client::RespAdapter`].
    pub resp_adapter: Gauge,
}

impl NativeClients {
    /// Counts a connection, and warns if no other connection of that kind is open.
    pub fn opened(&self, client: Client) {
        let (open, problem) = match client {
            Client::Ordinary => return,
            Client::RespUrl => (
                &self.resp_url,
                "an engine uses LMCache with resp:// or valkey://, which can load or store the KV cache of another prompt, so this tier stores and finds nothing for it",
            ),
            Client::RespAdapter => (
                &self.resp_adapter,
                "an LMCache server uses the L2 adapter \"resp\", which doesn't reconnect when this tier restarts",
            ),
        };
        if open.inc() == 0 {
            tracing::warn!("{problem}; use LMCache's server with the L2 adapter \"valkey\" (docs/lmcache.md)");
        }
    }

    /// A connection has ended.
    pub fn closed(&self, client: Client) {
        match client {
            Client::Ordinary => return,
            Client::RespUrl => self.resp_url.dec(),
            Client::RespAdapter => self.resp_adapter.dec(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_recognised_by_their_keys() {
        for (key, client) in [
            ("org/model@1@0@7f3a@bfloat16", Client::RespUrl),
            ("/models/a@v2@8@7@-7f3a@half@3@tag%x", Client::RespUrl),
            ("org/model@01000100@0@7f3a", Client::RespAdapter),
            ("org/model@01000100@0@7f3a@tenant", Client::RespAdapter),
            ("org/model@1@0@7f3a@bfloat16metadata", Client::Ordinary),
            ("someone@example.org", Client::Ordinary),
            ("@@@@@", Client::Ordinary),
            ("", Client::Ordinary),
        ] {
            assert_eq!(Client::by_first_key(key.as_bytes(), false), client, "{key}");
        }
    }
}
