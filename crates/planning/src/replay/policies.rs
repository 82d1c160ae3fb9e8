//! The engines that each policy of a replay needs.

use cairn_replay::{Options, Report, Run};
use serde_json::Value;

use super::answer::Needs;
use super::args::PolicyArg;
use super::assumptions::{Assumptions, Forecast};
use super::choice::Choice;
use super::cost::Costs;
use super::document::Part;
use super::need::Need;
use super::scope::Sample;
use super::simulator::Simulator;
use super::sizing::{self, Search};

/// In the order of the policies.
pub struct Policies(pub Vec<Need>);

impl Needs for Policies {
    fn best(&self) -> Option<&Need> {
        self.0.iter().find(|need| need.found().is_some())
    }
}

impl Policies {
    /// Sizes each policy with the parameters of that policy's runs, which `--tune` may have chosen.
    pub fn search(
        simulator: &Simulator,
        samples: &[Sample],
        report: &Report,
        (options, fixes_prefill): (&Options, bool),
        full_load: f64,
    ) -> anyhow::Result<Self> {
        let firsts: Vec<_> = report.runs.iter().filter(|run| run.seed == 1).collect();
        let size = |simulator: &Simulator, run: &&Run| {
            let (label, config) = (run.policy.clone(), run.parameters.clone());
            let choice = Choice {
                fixes_prefill,
                ..Choice::of(PolicyArg { label, config }, options)
            };
            Search::new(simulator, choice, samples)
                .knowing(run)
                .need(options.engines, full_load)
        };
        simulator.each(&firsts, |_| sizing::RUNS, size).map(Self)
    }

    pub fn add_doubts(&self, assumptions: &mut Assumptions) {
        assumptions.doubts.extend(self.0.iter().filter_map(Need::smaller_fleet));
        self.0.iter().for_each(|need| need.add_doubts(assumptions));
        self.best().into_iter().for_each(|best| assumptions.advise(best));
    }

    /// A sentence for each policy.
    pub fn answer(&self, assumptions: &Assumptions, costs: &Costs) -> Vec<Part> {
        let sentence = |need: &Need| {
            let cost = need.cost(costs).map(|cost| format!(": {cost}"));
            need.sentence(assumptions) + &cost.unwrap_or_default()
        };
        let mut parts = Part::answer(assumptions.caveat(), self.0.iter().map(sentence));
        parts.extend(
            assumptions
                .forecast
                .as_ref()
                .and_then(Forecast::sentence)
                .map(Part::Verdict),
        );
        parts
    }

    /// Adds the same to a JSON object.
    pub fn add_to(&self, value: &mut Value, policies: &[PolicyArg], costs: &Costs) {
        let engines = |policy: &PolicyArg| self.0.iter().find(|need| need.choice.name == policy.label)?.engines();
        value["engines_needed"] = policies.iter().map(|policy| (&policy.label, engines(policy))).collect();
        value["sizing"] = self.0.iter().map(|need| need.json(costs)).collect();
    }
}
