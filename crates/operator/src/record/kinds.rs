//! Sorts the engines of a recording into kinds.

use std::array::from_fn;

use cairn_fleet::engine_model::Timing;
use cairn_replay::EngineKind;

use super::costs::{self, CONTEXT, EXPERT, HANDOVER, LOAD, Mean, PAIR, PARTS, Parts, SEQUENCE, STEP, TOKEN, TRANSFER};
use super::fit::Fit;

/// Engines are of one kind if speeds and cache sizes differ by less than this factor.
const ALIKE_BELOW: f64 = 1.1;
/// The corresponding factor for tiers, which needn't be full.
const TIERS_ALIKE_BELOW: f64 = 2.0;
/// The work by which engines without a fit are compared: a prompt of 2,000 tokens, and a share of 100 steps.
const USUAL_WORK: Parts = [0.0, 10.0, 2e3, 2e6, 100.0, 2e5, 2e3, 0.0, 0.0, 0.0];

/// The measurements of an engine.
pub struct Measured {
    /// The engine's facts, without costs.
    pub kind: EngineKind,
    /// The share of the requests during which the engine has served.
    pub presence: f64,
    /// The mean of the costs that routers have learned; `None` if routers saw too few responses.
    pub learned: Option<Parts>,
    pub fit: Option<Fit>,
}

impl Measured {
    pub fn costs(&self) -> Option<Parts> {
        self.fit.map(|fit| fit.costs).or(self.learned)
    }

    fn is_like(&self, other: &Self) -> bool {
        let are_near = |a: f64, b: f64, factor: f64| a.max(b) <= factor * a.min(b);
        let facts = |kind: &EngineKind| (kind.role, kind.ranks, kind.slots, kind.adapter_slots, kind.step_tokens);
        let capacity = |engine: &Self| engine.kind.capacity_tokens.unwrap_or(0) as f64;
        // Each cost alone may be far off where the load hardly depends on that cost.
        let work = self.fit.map_or(USUAL_WORK, |fit| fit.work);
        let is_as_fast = |parts: &[usize; 3]| {
            let time_s = |costs: Parts| parts.iter().map(|at| work[*at] * costs[*at]).sum::<f64>();
            let times = self.costs().map(time_s).zip(other.costs().map(time_s));
            times.is_none_or(|(own, others)| are_near(own, others, ALIKE_BELOW))
        };
        facts(&self.kind) == facts(&other.kind)
            && are_near(capacity(self), capacity(other), ALIKE_BELOW)
            && are_near(
                self.kind.cpu_tokens as f64,
                other.kind.cpu_tokens as f64,
                TIERS_ALIKE_BELOW,
            )
            && [[TOKEN, PAIR, EXPERT], [STEP, SEQUENCE, CONTEXT]]
                .iter()
                .all(is_as_fast)
    }
}

/// The kinds by role, and then the slowest and smallest first. An engine that came or went counts in part.
pub fn kinds(engines: &[Measured], has_store: bool) -> Vec<EngineKind> {
    // The engines that have done the most are measured best, and so serve as the references.
    let mut engines: Vec<&Measured> = engines.iter().collect();
    let steps = |engine: &Measured| engine.fit.map_or(0.0, |fit| fit.work[STEP]);
    engines.sort_by(|a, b| steps(b).total_cmp(&steps(a)));
    let mut groups: Vec<Vec<&Measured>> = Vec::new();
    for engine in engines {
        match groups.iter_mut().find(|group| engine.is_like(group[0])) {
            Some(group) => group.push(engine),
            None => groups.push(vec![engine]),
        }
    }
    // Rounding the running sum keeps the number of engines of each role, also if kinds have replaced each other.
    let presence = |group: &[&Measured]| group.iter().map(|engine| engine.presence).sum::<f64>();
    groups.sort_by(|a, b| {
        a[0].kind
            .role
            .cmp(&b[0].kind.role)
            .then(presence(b).total_cmp(&presence(a)))
    });
    let (mut kinds, mut sum) = (Vec::new(), 0f64);
    for group in &groups {
        let before = sum.round();
        sum += presence(group);
        let engines = (sum.round() - before) as u32;
        kinds.extend((engines > 0).then(|| kind_of(group, engines, has_store)));
    }
    let time_s = |kind: &EngineKind| {
        kind.timing
            .map_or(0.0, |it| it.prefill_s(0, 2_000) + 10.0 * it.step_base_s)
    };
    kinds.sort_by_key(|kind| (kind.capacity_tokens, kind.cpu_tokens));
    kinds.sort_by(|a, b| a.role.cmp(&b.role).then(time_s(b).total_cmp(&time_s(a))));
    kinds
}

fn kind_of(group: &[&Measured], engines: u32, has_store: bool) -> EngineKind {
    let (first, mut mean) = (group[0], Mean::default());
    let mut work = [0.0; PARTS];
    for engine in group
        .iter()
        .filter(|engine| engine.fit.is_some() == first.fit.is_some())
    {
        engine.costs().iter().for_each(|costs| mean.add(costs, engine.presence));
        work = from_fn(|at| work[at] + engine.fit.map_or(0.0, |fit| fit.work[at]));
    }
    let cpu_tokens = group.iter().map(|engine| engine.kind.cpu_tokens).max().unwrap_or(0);
    let timing = |costs: Parts| {
        let measured =
            |at: usize, applies: bool, assumed: f64| if applies && work[at] > 0.0 { costs[at] } else { assumed };
        let plain = costs::timing(&costs);
        Timing {
            ranks: first.kind.ranks,
            expert_token_s: costs[EXPERT].min(1.0),
            host_load_token_s: measured(LOAD, cpu_tokens > 0, plain.host_load_token_s),
            shared_load_token_s: measured(LOAD, has_store, plain.shared_load_token_s),
            transfer_base_s: measured(HANDOVER, true, plain.transfer_base_s),
            transfer_token_s: measured(TRANSFER, true, plain.transfer_token_s),
            ..plain
        }
    };
    EngineKind {
        engines,
        timing: mean.get().map(timing),
        cpu_tokens,
        ..first.kind
    }
}

#[cfg(test)]
mod tests {
    use cairn_replay::EngineRole;
    use cairn_routing::DEFAULT_SPEEDS;

    use super::*;

    fn engine(slowdown: f64, capacity_tokens: u64, presence: f64) -> Measured {
        Measured {
            kind: EngineKind {
                engines: 1,
                role: EngineRole::Both,
                ranks: 1,
                timing: None,
                capacity_tokens: Some(capacity_tokens),
                slots: None,
                cpu_tokens: 0,
                adapter_slots: None,
                step_tokens: None,
            },
            presence,
            learned: Some(costs::learned(&DEFAULT_SPEEDS).map(|cost| cost * slowdown)),
            fit: None,
        }
    }

    fn counts(engines: &[Measured]) -> Vec<u32> {
        kinds(engines, false).iter().map(|kind| kind.engines).collect()
    }

    #[test]
    fn only_clear_differences_make_kinds() {
        let usual = || engine(1.0, 100, 1.0);
        assert_eq!(counts(&[usual(), engine(1.05, 103, 1.0)]), [2]);
        assert_eq!(counts(&[usual(), engine(1.2, 100, 1.0), usual()]), [1, 2]);
        assert_eq!(counts(&[usual(), engine(1.0, 50, 1.0), usual()]), [1, 2]);
    }

    #[test]
    fn engines_that_replace_each_other_count_once() {
        assert_eq!(counts(&[engine(1.0, 100, 0.6), engine(1.0, 100, 0.4)]), [1]);
        assert_eq!(counts(&[engine(1.0, 100, 0.5), engine(2.0, 100, 0.5)]), [1]);
    }
}
