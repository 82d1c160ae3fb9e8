//! Gives a revision to the workers that no agent reports, from the model's path, the version of the weights and their name.

use std::collections::{HashMap, HashSet};

use super::worker::Worker;
use crate::fleet::revision::Revision;

/// The weights that an engine reports, and their name in a configuration.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Weights {
    path: String,
    version: String,
    name: String,
}

impl Weights {
    /// `None` without a path, a version and a name.
    fn of(worker: &Worker) -> Option<Self> {
        let registered = worker.revision_parts().map(|revision| &revision.name);
        let name = registered
            .or(worker.engine.revision_name.get())
            .cloned()
            .unwrap_or_default();
        let served = worker.engine.served()?;
        let settings = worker.engine.settings().unwrap_or_default();
        let present = settings.complete(&served.present);
        let path = present.model_path.as_ref().or(served.root.as_ref());
        (path.is_some() || present.weights.is_some() || !name.is_empty()).then(|| Self {
            path: path.map_or("", |path| path.trim_end_matches('/')).to_owned(),
            version: settings.weights(present.weights.as_deref()),
            name,
        })
    }

    fn unnamed(&self) -> Self {
        Self {
            name: String::new(),
            ..self.clone()
        }
    }

    fn revision(self) -> Revision {
        let revision = cairn_index::Revision {
            model: self.path,
            weights: self.version,
            name: self.name,
            ..Default::default()
        };
        Revision::new(&revision.to_string())
    }
}

/// Names the revisions if they tell anything: the engines report different weights, or a version, or have a name or a store. A worker
/// takes the revision of the registered workers with its weights, if these agree. Without a name, it ignores their names.
pub(super) fn assign(workers: &mut [Worker], has_stores: bool) {
    if workers.iter().all(|worker| worker.revision.is_some()) {
        return;
    }
    let reported = Vec::from_iter(workers.iter().map(Weights::of));
    let distinct: HashSet<Weights> = reported.iter().flatten().map(Weights::unnamed).collect();
    let has_version = distinct.iter().any(|weights| !weights.version.is_empty());
    let tells = |worker: &Worker| {
        let has_name = worker.revision.is_none() && worker.engine.revision_name.get().is_some();
        has_name || worker.spec.description.caching.store.is_some()
    };
    if distinct.len() < 2 && !has_version && !has_stores && !workers.iter().any(tells) {
        return;
    }

    let mut registered: HashMap<Weights, Option<Revision>> = HashMap::new();
    for (worker, weights) in workers.iter().zip(&reported) {
        let Some((revision, weights)) = worker.revision.as_ref().zip(weights.as_ref()) else {
            continue;
        };
        for weights in [weights.clone(), weights.unnamed()] {
            let known = registered.entry(weights).or_insert_with(|| Some(revision.clone()));
            known.take_if(|known| *known != *revision);
        }
    }
    for (worker, weights) in workers.iter_mut().zip(&reported) {
        if let (None, Some(weights)) = (&worker.revision, weights) {
            let of_others = registered.get(weights).cloned().flatten();
            worker.revision = Some(of_others.unwrap_or_else(|| weights.clone().revision()));
        }
    }
}
