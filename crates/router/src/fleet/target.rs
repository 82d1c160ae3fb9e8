//! The pools and adapter that a request's model name refers to, and the name to send to each engine.

use std::borrow::Cow;
use std::sync::Arc;

use cairn_index::WorkerId;

use crate::fleet::pool::{Pool, Worker, variants_of};

/// The pool and the adapter for a request.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The workers that serve the model.
    pub pool: &'a Arc<Pool>,
    /// Further pools whose engines know the name.
    pub others: &'a [Arc<Pool>],
    /// The name that engines list; `None` if the request names no model that way.
    pub name: Option<&'a str>,
    /// The adapter; `None` for the base model.
    pub adapter: Option<&'a str>,
    /// Workers of the pool whose engines don't know the name.
    pub unsuitable: &'a [WorkerId],
    /// Whether no engine knows the name, which is the pool's name or stands for any model.
    pub is_pool_name: bool,
}

impl<'a> Target<'a> {
    /// The base model of a pool.
    pub(crate) fn base(pool: &'a Arc<Pool>) -> Self {
        Self {
            pool,
            others: &[],
            name: None,
            adapter: None,
            unsuitable: &[],
            is_pool_name: false,
        }
    }

    /// The base model of a pool, for a request with a name that no engine knows.
    pub(crate) fn pool(pool: &'a Arc<Pool>) -> Self {
        Self {
            is_pool_name: true,
            ..Self::base(pool)
        }
    }

    /// All pools that serve the name.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &'a Arc<Pool>> + use<'a> {
        std::iter::once(self.pool).chain(self.others)
    }

    /// The groups of engines that tokenize prompts alike. Each group costs a tokenization, so groups above the limit
    /// get requests by load alone.
    pub(crate) fn variants(&self) -> impl Iterator<Item = &'a Arc<Pool>> + use<'a> {
        const VARIANTS_MAX: usize = 4;
        self.pools().flat_map(variants_of).take(VARIANTS_MAX)
    }

    /// Longest prompt plus output that any engine of the target accepts, in tokens.
    pub(crate) fn max_model_len(&self) -> Option<u32> {
        self.pools().try_fold(0, |max, pool| Some(pool.max_model_len?.max(max)))
    }

    /// The name for the engine of `worker`. `None`: the name in the request.
    pub(crate) fn name_at(&self, worker: &Worker) -> Option<Cow<'a, str>> {
        match (self.adapter, worker.dialect().names.any_is_base) {
            (Some(adapter), false) => Some(Cow::Borrowed(adapter)),
            (Some(adapter), true) => Some(Cow::Owned(format!("{}:{adapter}", self.base_name(worker)))),
            (None, _) => self.is_pool_name.then(|| Cow::Owned(self.base_name(worker))),
        }
    }

    fn base_name(&self, worker: &Worker) -> String {
        let served = worker.engine.served();
        let own = served.as_ref().and_then(|served| served.models.first());
        own.or(self.pool.models.first()).unwrap_or(&self.pool.name).clone()
    }
}
