//! Reports which configuration a router serves with, and finds a router that doesn't have the cluster's.

use cairn_checks::Check;
use cairn_checks::thresholds::VIEW_AGE_MS_MAX;
use cairn_proto::v1::RouterState;
use cairn_routing::ViewState;

use super::list::{ERROR, Findings};
use crate::access::rule::Clients;
use crate::config::Follow;
use crate::live::document::Fingerprints;
use crate::operator::Operator;
use crate::pages::configuration::{Configuration, Source};

/// The router's state, for the index.
pub(super) fn state(operator: &Operator) -> RouterState {
    let progress = operator.cluster.live.progress.lock().clone();
    let keys = keys_for_index(operator);
    let follows_cluster = operator.config.follow == Follow::Cluster;
    RouterState {
        host: operator.host.clone(),
        release: cairn_telemetry::RELEASE.to_owned(),
        follows_cluster,
        version: progress.stamp.number,
        version_at_ms: progress.stamp.at_ms,
        refused_at_ms: progress.refused.unwrap_or_default().at_ms,
        problem: progress.problem.unwrap_or_default(),
        is_stopping: operator.admission.is_draining(),
        is_training: operator.config.training.enabled,
        revoked_keys: keys.revoked,
        valid_keys: keys.valid,
        keeps_keys: follows_cluster && !operator.cluster.live.departure.has_left(),
        revocations: progress.revocations,
        withheld_at_ms: progress.withheld_at_ms,
    }
}

/// The router's keys, unless the index is known to have their version.
fn keys_for_index(operator: &Operator) -> Fingerprints {
    let view = operator.cluster.view();
    let present = view
        .index()
        .registry()
        .configurations
        .present()
        .map(|(version, _)| version.stamp);
    let (own, keys) = &*operator.cluster.live.kept_keys.lock();
    let is_known = view.state() == ViewState::Current && !own.supersedes(present.unwrap_or_default());
    if is_known {
        Fingerprints::default()
    } else {
        keys.clone()
    }
}

/// The same for operators' pages, with the digests.
pub(crate) fn for_pages(operator: &Operator) -> Configuration {
    let live = &operator.cluster.live;
    let stamp = Some(live.progress.lock().stamp).filter(|stamp| stamp.number > 0);
    Configuration {
        follow: match operator.config.follow {
            Follow::File => Source::File,
            Follow::Cluster => Source::Cluster,
        },
        version: stamp.map(|stamp| stamp.number),
        applied_at_ms: stamp.map(|stamp| stamp.at_ms),
        needs_key: live.tenants.are_required(),
        tenants: live.tenants.count(),
        digests: live.sections().digests.clone(),
    }
}

pub(super) fn check(operator: &Operator, findings: &mut Findings) {
    if operator.config.follow != Follow::Cluster {
        return;
    }
    let (live, view) = (&operator.cluster.live, operator.cluster.view());
    let progress = live.progress.lock().clone();
    let own = progress.stamp.number;
    let kept_at_ms = progress.stamp.at_ms.max(progress.withheld_at_ms);
    let present = view
        .index()
        .registry()
        .configurations
        .present()
        .map(|(version, _)| version.stamp);
    let is_restored = view.index().registry().history.is_restored();
    let is_current = view.state() == ViewState::Current;
    let mut add = |problem: String, change| findings.add(ERROR, Check::ClusterConfiguration, problem, change);

    match (progress.refused, progress.problem) {
        (Some(refused), Some(problem)) => add(
            format!("the router can't use version {}: {problem}", refused.number),
            "correct that on its host, or apply another version",
        ),
        (None, Some(problem)) => add(problem, "give the router a data_dir that it can write to"),
        (_, None) => {}
    }
    if live.tenants.clients() == Clients::Tenants && live.tenants.count() == 0 {
        let problem = "no tenant has a key, so every client gets status 401";
        add(problem.into(), "apply a file with a [[tenant]] and its key");
    }
    if view.age_ms() > VIEW_AGE_MS_MAX {
        let problem = match own {
            0 if live.departure.is_recorded() => {
                "the router has no contact to the index, and keys may have been revoked since it stopped, so it answers with status \
                 503. If none were, you may delete left-cluster in its data_dir"
                    .to_owned()
            }
            0 => {
                "the router has no configuration, and no contact to the index, so it answers with status 503".to_owned()
            }
            _ => format!("the router has lost the index, so it stays at version {own} and misses revoked keys"),
        };
        add(
            problem,
            "let it reach a majority of the index nodes, or take it out of service",
        );
    } else if is_current && present.is_none() && live.tenants.clients() == Clients::Unknown && own == 0 {
        let problem = "the router follows the cluster, which has no configuration yet, so it answers with status 503";
        add(problem.into(), "run `cairn apply FILE`");
    } else if is_current && (is_restored || kept_at_ms > present.unwrap_or_default().at_ms) {
        add(
            "the index may lack revocations, as after a restore, so new routers answer with status 503".into(),
            "run `cairn apply FILE` with the latest file",
        );
    }
}
