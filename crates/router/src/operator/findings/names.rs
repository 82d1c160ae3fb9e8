//! Findings about names: pools without engines, and settings that match nothing.

use std::collections::BTreeSet;

use cairn_checks::Check;

use super::list::{ERROR, Findings, NOTE, WARNING};
use crate::config::{Config, IgnoredSalt, QueueConfig, TenantConfig};
use crate::fleet::Fleet;
use crate::live::Sections;
use crate::operator::Operator;

/// Maximum number of findings about tenants. A retired model would otherwise displace all other findings.
const OF_TENANTS_MAX: usize = 10;

pub(super) fn check(operator: &Operator, fleet: &Fleet, findings: &mut Findings) {
    let config = &operator.config;
    let sections = operator.cluster.live.sections();
    // An engine that hasn't named its model yet may have any name.
    let knows_all = !fleet.has_unknown() && fleet.workers().next().is_some();
    let mut of_tenants = Findings::default();
    for tenant in operator.preparer.tenants.all() {
        of_tenant(&tenant, fleet, (config, &sections), knows_all, &mut of_tenants);
        if of_tenants.all.len() >= OF_TENANTS_MAX {
            break;
        }
    }
    findings.all.extend(of_tenants.all.into_iter().take(OF_TENANTS_MAX));
    // Such a section is how tenants get a model that only the other router has.
    let accepting = sections
        .pools
        .iter()
        .filter(|pool| pool.ignored_salt == IgnoredSalt::Accept);
    let hosted = accepting.filter(|_| !config.pass_through_url.is_empty());
    let hosted = BTreeSet::from_iter(hosted.map(|pool| pool.name.as_str()));
    of_absent_pools(fleet, &fate(config, &sections.queue), &hosted, findings);
    of_sections(fleet, &sections, knows_all, &hosted, findings);
    for (alias, name) in &sections.aliases {
        let (Some(served), Some(meant)) = (fleet.meaning(alias), fleet.meaning(name)) else {
            continue;
        };
        if served.adapter != meant.adapter || !served.pools.contains(&meant.pools[0]) {
            findings.pool.clone_from(name);
            let problem = format!(
                "the alias {alias} has no effect, because engines of {} serve that name",
                served.pools[0]
            );
            findings.add(
                WARNING,
                Check::UnmatchedSetting,
                problem,
                "remove the name from those engines, or from `aliases`",
            );
        }
    }
}

/// What happens to the requests of a pool without engines.
pub(super) fn fate(config: &Config, queue: &QueueConfig) -> String {
    let [streamed, silent] = [queue.max_wait_ms, queue.max_silent_wait_ms].map(|ms| ms.min(queue.wait_for_engine_ms));
    if streamed.max(silent) == 0 {
        return "its requests get status 503".into();
    }
    if (1..queue.wait_for_engine_ms).contains(&queue.deadline_ms) {
        return "its requests get status 429, because queue.deadline_ms is below wait_for_engine_ms".into();
    }
    let mut text = format!("its requests wait for up to {} s", streamed.div_ceil(1_000));
    if silent != streamed {
        text += &format!(
            ", or {} s without a stream (queue.max_silent_wait_ms)",
            silent.div_ceil(1_000)
        );
    }
    if !config.picker.listen.is_empty() && config.picker.max_wait_ms < streamed.max(silent) {
        let seconds = config.picker.max_wait_ms.div_ceil(1_000);
        text += &format!(", but at most {seconds} s with the endpoint picker (picker.max_wait_ms)");
    }
    text + ", and then get status 503"
}

fn of_absent_pools(fleet: &Fleet, fate: &str, hosted: &BTreeSet<&str>, findings: &mut Findings) {
    let has_engines = |name: &str| fleet.model(name).is_some_and(|target| !target.pool.workers.is_empty());
    let absent = fleet
        .known
        .iter()
        .filter(|(name, pool)| name == pool && !has_engines(name))
        .filter(|(name, _)| !hosted.contains(name.as_str()) || fleet.workers().next().is_none());
    // Next to other models, a model may be retired or scaled to zero.
    let severity = if fleet.workers().next().is_none() { ERROR } else { NOTE };
    for pool in absent.map(|(_, pool)| pool).collect::<BTreeSet<_>>() {
        findings.pool.clone_from(pool);
        let problem = format!("it has no engine, so {fate}");
        findings.add(
            severity,
            Check::NoEngine,
            problem,
            "start an engine and its agent, or forget the model with `cairn retire`",
        );
    }
}

fn of_sections(fleet: &Fleet, sections: &Sections, knows_all: bool, hosted: &BTreeSet<&str>, findings: &mut Findings) {
    for section in &fleet.sections {
        let (name, keys) = (
            &section.name,
            Vec::from_iter(section.ignored.iter().copied()).join(", "),
        );
        findings.pool.clone_from(&section.pools[0]);
        if !section.was_served && !hosted.contains(name.as_str()) && fleet.workers().next().is_some() {
            let may_start = sections.queue.wait_for_engine_ms > 0 || !knows_all;
            findings.add(
                if may_start { NOTE } else { WARNING },
                Check::UnmatchedSetting,
                format!("[[pool]] {name} matches no model that this router has seen"),
                "correct the name, unless the model is scaled to zero",
            );
        }
        if !keys.is_empty() {
            let cause = match section.is_adapter {
                true => "names an adapter",
                false => "contradicts another section of this pool",
            };
            let problem = format!("[[pool]] {name} {cause}, so these keys are ignored: {keys}");
            findings.add(
                WARNING,
                Check::UnmatchedSetting,
                problem,
                "set each key once, under the model's name",
            );
        }
    }
    for section in &sections.pools {
        findings.pool.clone_from(&section.name);
        for name in section.adapters.iter().filter(|name| fleet.meaning(name).is_none()) {
            let problem = format!("`adapters` has {name}, which no engine lists");
            findings.add(
                NOTE,
                Check::UnmatchedSetting,
                problem,
                "correct the name, unless engines load the adapter on demand",
            );
        }
    }
}

fn of_tenant(
    tenant: &TenantConfig,
    fleet: &Fleet,
    (config, sections): (&Config, &Sections),
    knows_all: bool,
    findings: &mut Findings,
) {
    let TenantConfig { name, class, .. } = tenant;
    if !class.is_empty() && !sections.queue.classes.contains_key(class) {
        // A gateway's objectives are classes too.
        let severity = if config.picker.inference_pools.is_empty() {
            WARNING
        } else {
            NOTE
        };
        let problem = format!("tenant {name} has the class {class}, which queue.classes lacks");
        findings.add(
            severity,
            Check::UnmatchedSetting,
            problem,
            "correct the name, or add the class",
        );
    }
    for model in tenant
        .models
        .iter()
        .flatten()
        .filter(|model| fleet.meaning(model).is_none())
    {
        let is_expected = sections.pools.iter().any(|section| section.adapters.contains(model));
        findings.add(
            if knows_all && !is_expected { WARNING } else { NOTE },
            Check::UnmatchedSetting,
            format!("tenant {name} has the model {model}, which matches no model, alias or adapter"),
            "correct the name in `models`, or give the model a [[pool]]",
        );
    }
}
