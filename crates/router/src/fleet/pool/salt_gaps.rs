//! Finds the paths at which each worker of a pool ignores `cache_salt`.

use cairn_facts::SaltGaps;
use cairn_index::EngineType;

use super::worker::Worker;

/// Sets the gaps of a pool's workers. An engine that hasn't answered yet is taken to be like the others, unless a mistake could give a
/// wrong answer.
pub(super) fn assign(workers: &mut [Worker]) {
    let reported = Vec::from_iter(workers.iter().map(reported_gaps));
    let usual = EngineType::ALL.map(|engine_type| {
        let all = workers.iter().zip(&reported);
        let known = all.filter(|(worker, gaps)| worker.protocols() == engine_type && gaps.is_some());
        // An engine without a cache shows nothing of its release's gaps.
        let typical = known.min_by_key(|(worker, _)| worker.reuses_no_blocks());
        typical.and_then(|(_, gaps)| *gaps)
    });
    for (worker, reported) in workers.iter_mut().zip(reported) {
        let engine_type = worker.protocols();
        let known = reported.or(usual[engine_type as usize].filter(|_| !worker.has_own_salt()));
        let of_type = known.unwrap_or_else(|| SaltGaps::of(engine_type, None));
        worker.salt_gaps = of_type.union(gaps_of_named_type(worker).unwrap_or_default());
    }
}

/// The gaps of the family that an engine names, if it is registered as the fallback: by its `kind`, or by an agent that doesn't
/// know the family yet.
fn gaps_of_named_type(worker: &Worker) -> Option<SaltGaps> {
    let named = worker.named_type()?;
    let is_mistaken = worker.protocols() == EngineType::FALLBACK && named.registered_as() != EngineType::FALLBACK;
    let version = || worker.engine.settings()?.version.clone();
    is_mistaken.then(|| of_model(worker, SaltGaps::of(named, version().as_deref())))
}

/// Those of a family's `gaps` that a worker's model may have.
fn of_model(worker: &Worker, gaps: SaltGaps) -> SaltGaps {
    match worker
        .engine
        .settings()
        .is_some_and(|settings| settings.model_obeys_salt)
    {
        true => gaps.of_all_models(),
        false => gaps,
    }
}

/// `None` if neither the engine nor its agent has named the release.
fn reported_gaps(worker: &Worker) -> Option<SaltGaps> {
    let engine_type = worker.spec.engine_type();
    let settings = worker.engine.settings();
    let settings = settings.as_deref();
    if !worker.dialect().salt.has_gaps() || worker.reuses_no_blocks() {
        return Some(SaltGaps::default());
    }
    let registered = || {
        let engine = worker.revision.as_ref()?.text.split(", ").next()?;
        engine.strip_prefix(engine_type.as_str())?.strip_prefix(' ')
    };
    let version = settings
        .and_then(|settings| settings.version.as_deref())
        .or_else(registered);
    (settings.is_some() || version.is_some()).then(|| of_model(worker, SaltGaps::of(engine_type, version)))
}
