//! The description with which a source registers: what the engine's API says, what the events have shown, and whether
//! the engine is leaving.

use std::sync::Arc;

use cairn_index::SourceSpec;
use cairn_ingest::EngineReuse;

/// The engine's cache reuse, and whether the engine is leaving.
type Additions = (EngineReuse, bool);

/// Keeps the last description, to rebuild only when something changes.
#[derive(Default)]
pub(super) struct SpecCache {
    last: Option<(Arc<SourceSpec>, Additions, Arc<SourceSpec>)>,
}

impl SpecCache {
    /// The description of an engine with this API and this cache reuse.
    pub(super) fn of(&mut self, api: &Arc<SourceSpec>, reuse: EngineReuse, is_leaving: bool) -> Arc<SourceSpec> {
        if let Some((old, additions, spec)) = &self.last
            && Arc::ptr_eq(old, api)
            && (&additions.0, additions.1) == (&reuse, is_leaving)
        {
            return spec.clone();
        }
        let mut spec = api.clone();
        if reuse != EngineReuse::default() {
            reuse.describe(Arc::make_mut(&mut spec));
        }
        if is_leaving {
            Arc::make_mut(&mut spec)
                .worker
                .describe(|description| description.is_leaving = true);
        }
        self.last = Some((api.clone(), (reuse, is_leaving), spec.clone()));
        spec
    }
}
