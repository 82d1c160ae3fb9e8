//! Selects a prefill and a decode worker by a policy's own scores, for every policy except `kv`.
//!
//! These policies imitate other routers, which disaggregate every request. So no cost has a say.

use cairn_index::WorkerId;

use super::policy::{Candidate, Leg, Reason};
use super::ranking::Pick;
use super::selection::{PAIR_WIDTH, Selection, best_pair};

/// Whether the candidates have both a prefill and a decode worker.
pub(crate) fn has_both_roles(candidates: &[Candidate]) -> bool {
    candidates.iter().any(|c| c.prefill_leg) && candidates.iter().any(|c| c.decode_leg)
}

/// The policy's best prefill worker that has a usable path, and the best decode worker on such a path. `None` if no
/// pair is usable.
pub(super) fn policy_pair(
    candidates: &[Candidate],
    path: &impl Fn(WorkerId, &Candidate) -> Option<u64>,
    pick_for: &mut impl FnMut(Leg, &[Candidate]) -> (Pick, Reason),
) -> Option<Selection> {
    if !has_both_roles(candidates) {
        return None;
    }
    if let Some(selection) = aggregated(candidates, pick_for) {
        return Some(selection);
    }
    let mut prefills = Vec::from_iter(candidates.iter().filter(|c| c.prefill_leg).copied());
    for _ in 0..PAIR_WIDTH.min(prefills.len()) {
        let (picked, _) = pick_for(Leg::Prefill, &prefills);
        let runner_up = picked.runner_up.map(|at| prefills[at].worker);
        let prefill = prefills.remove(picked.chosen);
        let decoders = candidates.iter().filter(|c| c.decode_leg);
        let (decoders, extra_us): (Vec<_>, Vec<_>) =
            decoders.filter_map(|c| Some((*c, path(prefill.worker, c)?))).unzip();
        if !decoders.is_empty() {
            let at = pick_for(Leg::Decode, &decoders).0.chosen;
            // The cost model only predicts the times of the chosen pair.
            let pair = best_pair(
                &[prefill, decoders[at]],
                &|_, _| Some(extra_us[at]),
                &|_| 0,
                &mut |only| pick_for(Leg::Prefill, only),
            );
            return pair.map(|pair| Selection { runner_up, ..pair });
        }
    }
    None
}

/// The best aggregated worker for the prompt, if the policy would give the response to an aggregated worker. Such workers
/// compete with the decode workers, which hold requests equally long. Prefill workers would always seem less busy.
fn aggregated(
    candidates: &[Candidate],
    pick_for: &mut impl FnMut(Leg, &[Candidate]) -> (Pick, Reason),
) -> Option<Selection> {
    let responds = |c: &&Candidate| c.decode_leg || c.ineligible_reason.is_none();
    if candidates.iter().filter(responds).all(|c| c.decode_leg) {
        return None;
    }
    let mut set = Vec::from_iter(candidates.iter().filter(responds).copied());
    if set[pick_for(Leg::Decode, &set).0.chosen].decode_leg {
        return None;
    }
    set.retain(|c| !c.decode_leg);
    let (picked, reason) = pick_for(Leg::Prefill, &set);
    Some(Selection::whole(&set, picked, reason))
}
