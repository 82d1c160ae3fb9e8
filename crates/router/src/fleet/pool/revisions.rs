//! Gives a revision to the workers that no agent reports, from the model's path and the version of the weights.

use std::collections::{HashMap, HashSet};

use super::worker::Worker;
use crate::fleet::revision::Revision;

/// The weights that an engine reports.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Weights {
    path: String,
    version: String,
}

impl Weights {
    /// `None` if the engine reports neither a path nor a version.
    fn of(worker: &Worker) -> Option<Self> {
        let served = worker.engine.served()?;
        let settings = worker.engine.settings().unwrap_or_default();
        let present = settings.complete(&served.present);
        let path = present.model_path.as_ref().or(served.root.as_ref());
        (path.is_some() || present.weights.is_some()).then(|| Self {
            path: path.map_or("", |path| path.trim_end_matches('/')).to_owned(),
            version: settings.weights(present.weights.as_deref()),
        })
    }

    fn revision(self) -> Revision {
        let revision = cairn_index::Revision {
            model: self.path,
            weights: self.version,
            ..Default::default()
        };
        Revision::new(&revision.to_string())
    }
}

/// Names the revisions if they tell anything: the engines report different weights, or a version, or have a store. A worker takes the
/// revision of the registered workers with its weights, if these agree.
pub(super) fn assign(workers: &mut [Worker], has_stores: bool) {
    if workers.iter().all(|worker| worker.revision.is_some()) {
        return;
    }
    let reported = Vec::from_iter(workers.iter().map(Weights::of));
    let distinct: HashSet<&Weights> = reported.iter().flatten().collect();
    let has_version = distinct.iter().any(|weights| !weights.version.is_empty());
    let shows_store = workers
        .iter()
        .any(|worker| worker.spec.description.caching.store.is_some());
    if distinct.len() < 2 && !has_version && !has_stores && !shows_store {
        return;
    }

    let mut registered: HashMap<&Weights, Option<Revision>> = HashMap::new();
    for (worker, weights) in workers.iter().zip(&reported) {
        if let Some((revision, weights)) = worker.revision.as_ref().zip(weights.as_ref()) {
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
