//! The peer fetch of one attempt: the peer's name in the engine's request, and what the response shows of the pair.

use std::sync::Arc;
use std::time::Instant;

use cairn_index::WorkerId;
use serde_json::Value;

use crate::body::EditPlan;
use crate::fleet::peer_links::PeerLinks;
use crate::pages::explanation::PeerFetch;

/// A fetch as operators see it.
#[derive(Clone)]
pub(crate) struct FetchSummary {
    /// The name of the worker that sends the blocks.
    pub peer: Arc<str>,
    /// The tokens that the peer has beyond those of the reader.
    pub tokens: u32,
    /// Whether the pair has no session, so that no tokens are expected.
    pub is_first: bool,
}

impl FetchSummary {
    pub(crate) fn page(&self) -> PeerFetch {
        PeerFetch {
            worker: self.peer.to_string(),
            tokens: self.tokens,
            opens_session: self.is_first,
        }
    }
}

/// A fetch that a request asks for.
pub(crate) struct Fetch {
    pub summary: FetchSummary,
    pub(super) links: Arc<PeerLinks>,
    pub(super) reader: WorkerId,
    pub(super) source: WorkerId,
    /// The tokens in the reader's own caches.
    pub(super) own_tokens: u32,
    /// The key and the value of the member of `kv_transfer_params` that names the source.
    pub(super) member: (&'static str, Value),
}

impl Fetch {
    /// Names the source in the request to the reader. The other members of `kv_transfer_params` stay as they are.
    pub(crate) fn add_to(&self, edits: &mut EditPlan) {
        let (key, value) = &self.member;
        let others = edits.kv_transfer_params.as_deref();
        let start = others.and_then(|others| others.strip_suffix('}'));
        let start = start.map_or_else(|| "{".to_owned(), |start| format!("{start},"));
        edits.kv_transfer_params = Some(format!("{start}\"{key}\":{value}}}"));
    }

    /// The reader has computed the prompt.
    pub(crate) fn on_prefilled(&self) {
        self.links.on_named(self.reader, self.source);
    }

    /// The response is complete. The reader has reused `cached` tokens, if it says so.
    pub(crate) fn on_done(&self, cached: Option<u32>) {
        self.on_prefilled();
        let Self { reader, source, .. } = *self;
        match cached {
            Some(cached) if cached > self.own_tokens => self.links.on_fetched(reader, source),
            Some(_) => self
                .links
                .on_missed(Instant::now(), reader, source, self.summary.is_first),
            None => {}
        }
    }
}
