//! The report of an autoscaler's decisions in a replay.

use serde::{Deserialize, Serialize};

/// The fleet of one run over time.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Scaling {
    /// Engine hours from order to stop, including start and drain.
    pub engine_hours: f64,
    /// The same, divided by the time of the run.
    pub mean_engines: f64,
    /// Share of the time in which the routers said that a target can't be met.
    pub unreachable_share: f64,
    /// The decisions for each role.
    pub roles: Vec<RoleScaling>,
}

/// The decisions for the engines of one role.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RoleScaling {
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// A decision for each period.
    pub steps: Vec<ScalingStep>,
}

/// One decision of the autoscaler.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct ScalingStep {
    /// Seconds since the start of the trace.
    pub at_s: f64,
    /// The routers' number of needed engines.
    pub needed: f64,
    /// Engines that took requests.
    pub serving: u32,
    /// The decision: engines that serve or are starting.
    pub replicas: u32,
}

impl RoleScaling {
    /// Each change of the replicas: positive for a scale-out.
    pub fn changes(&self) -> impl Iterator<Item = i64> {
        let first = self.steps.first().map(|step| step.serving);
        let before = first.into_iter().chain(self.steps.iter().map(|step| step.replicas));
        let changes = before.zip(&self.steps);
        changes
            .map(|(before, step)| i64::from(step.replicas) - i64::from(before))
            .filter(|change| *change != 0)
    }
}

impl Scaling {
    /// A table with the means over the runs of each policy; empty without an autoscaler. `width` is that of the policies' names.
    pub(crate) fn table(policies: &[(&str, Vec<&crate::Run>)], width: usize) -> String {
        let line = |name: &str, cells: [String; 6], remark: &str| {
            let cells: String = cells.iter().map(|cell| format!(" {cell:>12}")).collect();
            format!("{name:<width$}{cells}{remark}\n")
        };
        let mut text = String::new();
        for (policy, runs) in policies {
            let scalings: Vec<&Self> = runs.iter().filter_map(|run| run.scaling.as_ref()).collect();
            if scalings.is_empty() {
                return text;
            }
            let mean = |of: &dyn Fn(&Self) -> f64| scalings.iter().map(|one| of(one)).sum::<f64>() / runs.len() as f64;
            let changes = |sign: i64| {
                let of_role = |role: &RoleScaling| role.changes().filter(|change| change.signum() == sign).count();
                format!(
                    "{:.0}",
                    mean(&|one| one.roles.iter().map(of_role).sum::<usize>() as f64)
                )
            };
            let good: Option<f64> = runs.iter().map(|run| Some(run.goodput?.request_share)).sum();
            let cells = [
                format!("{:.1}", mean(&|one| one.engine_hours)),
                good.map_or("-".to_owned(), |sum| format!("{:.1}", sum * 100.0 / runs.len() as f64)),
                format!("{:.1}", mean(&|one| one.mean_engines)),
                format!("{:.0}", mean(&|one| one.most_engines().into())),
                changes(1),
                changes(-1),
            ];
            let remark = match mean(&|one| one.unreachable_share * 100.0) {
                ..1.0 => String::new(),
                percent => format!("  an SLO is out of reach for {percent:.0} % of the time"),
            };
            text += &line(policy, cells, &remark);
        }
        let head = [
            "engine hours",
            "SLOs met %",
            "mean engines",
            "most engines",
            "scale-outs",
            "scale-ins",
        ];
        match text.is_empty() {
            true => text,
            false => line("policy", head.map(str::to_owned), "") + &text + "\n",
        }
    }

    /// The most replicas at one time, of all roles.
    pub(crate) fn most_engines(&self) -> u32 {
        let steps = self.roles.first().map_or(0, |role| role.steps.len());
        let at = |step: usize| self.roles.iter().filter_map(move |role| role.steps.get(step));
        let sums = (0..steps).map(|step| at(step).map(|step| step.replicas).sum());
        sums.max().unwrap_or(self.mean_engines.round() as u32)
    }
}
