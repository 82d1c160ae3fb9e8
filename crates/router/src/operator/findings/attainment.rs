//! Finds pools whose SLO attainment is too low.

use cairn_checks::Check;
use cairn_checks::thresholds::MISSED_SLOS_MIN;

use super::list::{Findings, WARNING};
use crate::fleet::Fleet;
use crate::fleet::pool::Pool;
use crate::operator::{Operator, demand, pool_summaries};

pub(super) fn check(operator: &Operator, fleet: &Fleet, pool: &Pool, findings: &mut Findings) {
    let (judged, missed) = pool_summaries::judged_and_missed(operator, &pool.name);
    let share = fleet.targets_of(&pool.name).share;
    if missed < MISSED_SLOS_MIN || missed as f64 <= share.late() * judged as f64 {
        return;
    }

    let demand = demand::of(operator, &pool.name);
    let out_of_reach = demand::targets_out_of_reach(&demand, &operator.cluster.live.queue(), pool);
    let change = match (out_of_reach.first(), demand::engines_to_add(&demand, pool)) {
        (Some(slo), _) => format!("raise the SLO, or use faster engines: {slo}"),
        (None, Some(add)) => add,
        (None, None) => "the pool has enough engines for its demand; `cairn report` names the classes and tenants that miss their SLOs, \
            and `cairn explain --request ID` shows where a request's time went"
            .to_owned(),
    };
    let (met, wanted) = (
        100 * (judged - missed) / judged,
        (1e4 * f64::from(share)).round() / 100.0,
    );
    let problem = format!("{met} % of the last minute's {judged} requests met their SLOs, instead of {wanted} %");
    findings.add(WARNING, Check::SlosMissed, problem, &change);
}
