//! Finds the models that can't do without the engines of a drain.

use std::collections::BTreeSet;

use cairn_proto::v1::{LockstepGroup, Role, StatusReply, WorkerStatus};

use super::target::Target;
use crate::inspect::status::unreachable_servers;

/// The workers that stop with the target, and the others that serve.
pub(super) fn lost_and_rest<'a>(
    status: &'a StatusReply,
    target: &Target,
) -> (Vec<&'a WorkerStatus>, Vec<&'a WorkerStatus>) {
    let stopped_groups = Vec::from_iter(
        status
            .groups
            .iter()
            .filter(|group| has_whole_server(status, group, |worker| target.includes(worker))),
    );
    let stops = |worker: &WorkerStatus| {
        target.includes(worker)
            || stopped_groups
                .iter()
                .any(|group| group.workers.contains(&worker.worker))
    };
    // An engine whose agent is silent may still serve, so it counts here.
    let lost = Vec::from_iter(
        status
            .workers
            .iter()
            .filter(|worker| stops(worker) && !is_down(status, worker)),
    );
    let rest = Vec::from_iter(
        status
            .workers
            .iter()
            .filter(|worker| !stops(worker) && serves(status, worker)),
    );
    (lost, rest)
}

/// What the fleet loses when the target stops, in words. `None` if other engines serve each of its models.
pub(super) fn loss(status: &StatusReply, target: &Target) -> Option<String> {
    let (lost, rest) = lost_and_rest(status, target);
    let pools = BTreeSet::from_iter(lost.iter().map(|worker| &worker.pool));
    let losses = Vec::from_iter(pools.into_iter().filter_map(|pool| {
        let has = |workers: &[&WorkerStatus], role| {
            let mut of_pool = workers.iter().filter(|worker| worker.pool == *pool);
            of_pool.any(|worker| worker.role() == role || worker.role() == Role::Both)
        };
        let kind = match [Role::Prefill, Role::Decode].map(|role| has(&lost, role) && !has(&rest, role)) {
            [true, true] => "engine",
            [true, false] => "prefill engine",
            [false, true] => "decode engine",
            [false, false] => return None,
        };
        Some(format!("no other {kind} serves the model {pool}"))
    }));
    (!losses.is_empty()).then(|| losses.join(", and "))
}

/// Whether a worker is known to take requests.
fn serves(status: &StatusReply, worker: &WorkerStatus) -> bool {
    // Routers report a group's drain only after seconds, so the workers decide.
    let is_stopped = |group: &LockstepGroup| {
        !unreachable_servers(group, &status.workers).is_empty() || has_whole_server(status, group, |rank| rank.draining)
    };
    let mut groups = status
        .groups
        .iter()
        .filter(|group| group.workers.contains(&worker.worker));
    worker.lease_live && !worker.draining && !is_down(status, worker) && !groups.any(is_stopped)
}

fn is_down(status: &StatusReply, worker: &WorkerStatus) -> bool {
    let mut groups = status.groups.iter();
    worker.reason == "unreachable" || groups.any(|group| group.down_urls.contains(&worker.engine_url))
}

/// Whether a condition holds for all ranks of one running API server. A group stops with any of its servers.
fn has_whole_server(status: &StatusReply, group: &LockstepGroup, holds: impl Fn(&WorkerStatus) -> bool) -> bool {
    group.engine_urls.iter().any(|url| {
        let mut ranks = status.workers.iter().filter(|rank| rank.engine_url == *url).peekable();
        ranks.peek().is_some() && ranks.all(|rank| holds(rank) && !is_down(status, rank))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each worker is its engine's name, followed by its properties.
    #[track_caller]
    fn check(workers: &[&str], target: &str, lacking: Option<&str>) {
        let (mut status, mut group) = (StatusReply::default(), LockstepGroup::default());
        for (id, text) in (0..).zip(workers) {
            let has = |word: &str| text.split(' ').any(|own| own == word);
            let roles = [("prefill", Role::Prefill), ("decode", Role::Decode)];
            let role = roles.into_iter().find(|(name, _)| has(name));
            status.workers.push(WorkerStatus {
                worker: id,
                engine_url: text[..1].into(),
                rank: has("rank-1").into(),
                pool: if has("other-model") { "other" } else { "m" }.into(),
                role: role.map_or(Role::Both, |(_, role)| role).into(),
                reason: if has("down") { "unreachable" } else { "" }.into(),
                lease_live: !has("lapsed"),
                draining: has("draining"),
                ..WorkerStatus::default()
            });
            if has("grouped") {
                group.workers.push(id);
                group.engine_urls.push(text[..1].into());
            }
        }
        status.groups.push(group);
        let target = match target.contains('#') {
            true => Target::of_engine(target, None).unwrap(),
            false => Target {
                engines: target.split(' ').map(str::to_owned).collect(),
                rank: None,
            },
        };
        let expected = lacking.map(|kind| format!("no other {kind} serves the model m"));
        assert_eq!(loss(&status, &target), expected);
    }

    #[test]
    fn only_an_engine_that_is_known_to_serve_replaces_one() {
        check(&["a", "b"], "a", None);
        check(&["a", "b"], "a b", Some("engine"));
        for other in ["b draining", "b down", "b lapsed", "b other-model"] {
            check(&["a", other], "a", Some("engine"));
        }
    }

    #[test]
    fn last_engine_may_stop_only_if_it_is_down() {
        check(&["a down"], "a", None);
        for own in ["a", "a draining", "a lapsed"] {
            check(&[own], "a", Some("engine"));
        }
    }

    #[test]
    fn each_role_needs_an_engine() {
        let fleet = ["a prefill", "b decode", "c decode"];
        check(&fleet, "a", Some("prefill engine"));
        check(&fleet, "b", None);
        check(&fleet, "b c", Some("decode engine"));
        check(&["a prefill", "b decode", "c"], "a b", None);
        check(&["a", "b decode"], "a", Some("prefill engine"));
    }

    #[test]
    fn group_stops_with_any_of_its_running_servers() {
        check(&["a grouped", "b grouped"], "a", Some("engine"));
        check(&["a grouped", "b grouped", "c"], "a", None);
        check(&["a grouped down", "b grouped"], "a", None);
        check(&["a grouped", "a grouped rank-1"], "a#1", None);
        check(&["a grouped", "b grouped"], "a#0", Some("engine"));
        for stopped in ["b grouped draining", "b grouped down"] {
            check(&["a", stopped, "c grouped"], "a", Some("engine"));
        }
    }
}
