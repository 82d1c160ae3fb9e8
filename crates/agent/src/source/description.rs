//! The description with which a source registers: what the engine's API says, what its events have shown, and whether it leaves.

use std::sync::Arc;

use cairn_index::SourceSpec;
use cairn_ingest::EngineReuse;

/// How the engine reuses its caches, and whether it leaves.
type Additions = (EngineReuse, bool);

/// Keeps the last description, so that it is built only when something changes.
#[derive(Default)]
pub(super) struct Description {
    last: Option<(Arc<SourceSpec>, Additions, Arc<SourceSpec>)>,
}

impl Description {
    /// The description of an engine with this API and this way to reuse its caches.
    pub(super) fn of(&mut self, api: &Arc<SourceSpec>, reuse: EngineReuse, is_leaving: bool) -> Arc<SourceSpec> {
        if let Some((old, additions, spec)) = &self.last
            && Arc::ptr_eq(old, api)
            && (&additions.0, additions.1) == (&reuse, is_leaving)
        {
            return spec.clone();
        }
        let mut spec = api.clone();
        if reuse != EngineReuse::default() {
            let spec = Arc::make_mut(&mut spec);
            reuse.describe(spec);
            // That has replaced the parameters of the engine's type.
            if let Some((_, parameters)) = api.worker.engine_kind.split_once(';') {
                spec.worker.engine_kind = format!("{};{parameters}", spec.worker.engine_kind);
            }
        }
        if is_leaving {
            Arc::make_mut(&mut spec).worker.leave();
        }
        self.last = Some((api.clone(), (reuse, is_leaving), spec.clone()));
        spec
    }
}
