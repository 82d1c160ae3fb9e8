//! The salts of a pool's workers, and the paths at which each ignores `cache_salt`.

use cairn_facts::SaltGaps;
use cairn_index::EngineType;

use super::Worker;
use crate::body::Endpoint;

impl Worker {
    /// Whether the worker's agent asks for a salt, because the engine may share a folder with other weights.
    pub(crate) fn has_own_salt(&self) -> bool {
        cairn_facts::salt(&self.spec).is_some()
    }
}

/// Sets the gaps of a pool's workers. An engine that hasn't answered yet is taken to be like the others, unless a mistake could give a
/// wrong answer.
pub(super) fn find_gaps(workers: &mut [Worker]) {
    let reported = Vec::from_iter(workers.iter().map(reported_gaps));
    let usual = EngineType::ALL.map(|engine_type| {
        let all = workers.iter().zip(&reported);
        all.filter(|(worker, _)| worker.spec.engine_type() == engine_type)
            .find_map(|(_, gaps)| *gaps)
    });
    for (worker, reported) in workers.iter_mut().zip(reported) {
        let engine_type = worker.spec.engine_type();
        let known = reported.or(usual[engine_type as usize].filter(|_| !worker.has_own_salt()));
        worker.salt_gaps = known.unwrap_or_else(|| SaltGaps::of(engine_type, None));
    }
}

/// Equal for workers whose block keys have the same salt in each request that is routed by cache.
pub(super) fn key_rule(worker: &Worker) -> (Option<u64>, [bool; 5]) {
    let by_cache = [
        Endpoint::Chat,
        Endpoint::Completions,
        Endpoint::Responses,
        Endpoint::Messages,
        Endpoint::Generate,
    ];
    let is_gap = |endpoint: Endpoint| endpoint.uri().is_some_and(|uri| worker.salt_gaps.contains(uri.path()));
    (cairn_facts::salt(&worker.spec), by_cache.map(is_gap))
}

/// See [`super::Pool::salt`].
pub(super) fn common_salt(workers: &[Worker]) -> Option<u64> {
    let salt_of = |worker: &Worker| cairn_facts::salt(&worker.spec);
    let (first, salt) = workers.iter().find_map(|worker| Some((worker, salt_of(worker)?)))?;
    let suits = |worker: &Worker| salt_of(worker).map_or(worker.revision == first.revision, |own| own == salt);
    workers.iter().all(suits).then_some(salt)
}

/// `None` if neither the engine nor its agent has named the release.
fn reported_gaps(worker: &Worker) -> Option<SaltGaps> {
    let engine_type = worker.spec.engine_type();
    let settings = worker.engine.settings();
    let settings = settings.as_deref();
    // An engine with a salt of its own may load files also without a prefix cache.
    let lacks_cache = settings.is_some_and(|settings| settings.cache.prefix_caching == Some(false));
    // Cairn knows nothing of a generic server's cache.
    if worker.is_generic() || (lacks_cache && !worker.has_own_salt()) {
        return Some(SaltGaps::default());
    }
    let registered = || {
        let engine = worker.revision.as_ref()?.text.split(", ").next()?;
        engine.strip_prefix(engine_type.as_str())?.strip_prefix(' ')
    };
    let version = settings
        .and_then(|settings| settings.version.as_deref())
        .or_else(registered);
    (settings.is_some() || version.is_some()).then(|| SaltGaps::of(engine_type, version))
}
