//! What remains when the engines of a drain stop, against what is needed. With `--host`, its index nodes and routers stop too.

use std::collections::{BTreeMap, BTreeSet};

use cairn_cli::output;
use cairn_proto::v1::{Role, StatusReply, WorkerStatus};
use cairn_router::pages::queue::NeededByRole;
use cairn_router::pages::status::Status;
use serde::Serialize;

use super::DrainArgs;
use super::last_engine::lost_and_rest;
use super::target::{Target, host_in, is_same_host};
use crate::inspect::majority;

/// One kind of thing that the drain takes some of.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Supply {
    /// `engines`, `prefill engines`, `decode engines`, `index nodes` or `routers`.
    kind: &'static str,
    pool: Option<String>,
    remaining: usize,
    needed: usize,
    /// If not set, no router has reported the demand, and one is assumed to be needed.
    is_need_known: bool,
}

/// The prefill and decode engines that each pool needs. The index knows only their sum.
#[derive(Default)]
pub(super) struct NeedsByRole(BTreeMap<String, NeededByRole>);

impl NeedsByRole {
    /// Asks a router, if the fleet has such roles. Without one, these needs are unknown.
    pub(super) async fn read(args: &DrainArgs, status: &StatusReply) -> Self {
        if status.workers.iter().all(|worker| worker.role() == Role::Both) {
            return Self::default();
        }
        let access = &args.access.access;
        let page = async {
            let router = access.live_routers(&args.router).await?.up.swap_remove(0);
            access.page::<Status>(&router, "status").await
        };
        let pools = page.await.map(|page| page.pools).unwrap_or_else(|error| {
            output::note(format!(
                "warning: the need of each role is unknown without a router ({error:#})"
            ));
            Vec::new()
        });
        let needs = pools
            .into_iter()
            .filter_map(|pool| Some((pool.pool, pool.queue.engines_needed_by_role?)));
        Self(needs.collect())
    }
}

/// Everything that the drain takes some of.
pub(super) fn supplies(
    status: &StatusReply,
    target: &Target,
    host: Option<&str>,
    by_role: &NeedsByRole,
) -> Vec<Supply> {
    let mut supplies = of_engines(status, target, by_role);
    if let Some(host) = host {
        // An agent may report another name than the one in the host's addresses.
        let of_agents = target.workers(status).map(|worker| worker.host.clone());
        let of_urls = target.engines.iter().map(|url| host_in(url));
        let names = Vec::from_iter(of_urls.chain(of_agents).chain([host.to_owned()]));
        supplies.extend(of_host(status, &names));
    }
    supplies
}

fn of_engines(status: &StatusReply, target: &Target, by_role: &NeedsByRole) -> Vec<Supply> {
    let (lost, mut rest) = lost_and_rest(status, target);
    rest.retain(|worker| !worker.asleep);
    // The servers of a DP group are one engine.
    let engine_of = |worker: &WorkerStatus| {
        let group = status
            .groups
            .iter()
            .find(|group| group.workers.contains(&worker.worker));
        group.map_or(worker.engine_url.clone(), |group| group.name.clone())
    };

    let mut supplies = Vec::new();
    for pool in BTreeSet::from_iter(lost.iter().map(|worker| &worker.pool)) {
        let mut add = |kind, role: Option<Role>, needed: Option<f64>| {
            let fits = |worker: &&&WorkerStatus| {
                worker.pool == *pool && role.is_none_or(|role| [role, Role::Both].contains(&worker.role()))
            };
            supplies.push(Supply {
                kind,
                pool: Some(pool.clone()),
                remaining: BTreeSet::from_iter(rest.iter().filter(fits).map(|worker| engine_of(worker))).len(),
                needed: needed.map_or(1, |engines| engines.ceil().max(1.0) as usize),
                is_need_known: needed.is_some(),
            });
        };
        let summary = status.pools.iter().find(|summary| summary.pool == *pool);
        add(
            "engines",
            None,
            summary.and_then(|summary| summary.engines_needed).map(f64::from),
        );

        let needs = by_role.0.get(pool);
        let loses = |role| lost.iter().any(|worker| worker.pool == *pool && worker.role() == role);
        if loses(Role::Prefill) {
            add("prefill engines", Some(Role::Prefill), needs.map(|needs| needs.prefill));
        }
        if loses(Role::Decode) {
            add("decode engines", Some(Role::Decode), needs.map(|needs| needs.decode));
        }
    }
    supplies
}

/// The index nodes and the routers, if the host with these `names` has one that works.
fn of_host(status: &StatusReply, names: &[String]) -> impl Iterator<Item = Supply> {
    let is_there = |host: &str| names.iter().any(|name| is_same_host(name, host));
    let supply = |kind, stops: Vec<bool>, needed| {
        let remaining = stops.iter().filter(|stops| !**stops).count();
        (remaining < stops.len()).then_some(Supply {
            kind,
            pool: None,
            remaining,
            needed,
            is_need_known: true,
        })
    };
    let voters = majority::voters(status);
    let nodes = voters.iter().filter(|member| majority::works(member));
    // A router's URL has an IP address, also if the other roles use names.
    let routers = status.routers.iter().filter(|router| router.silent_ms == 0);
    let routers = routers.map(|router| {
        is_there(&host_in(&router.url)) || router.state.as_ref().is_some_and(|state| is_there(&state.host))
    });
    [
        supply(
            "index nodes",
            nodes.map(|member| is_there(&host_in(&member.address))).collect(),
            majority::needed(voters.len()),
        ),
        supply("routers", routers.collect(), 1),
    ]
    .into_iter()
    .flatten()
}

impl Supply {
    pub(super) fn is_of_engines(&self) -> bool {
        self.pool.is_some()
    }

    pub(super) fn is_short(&self) -> bool {
        self.remaining < self.needed
    }

    /// Such as `engines of llama: 3 remain, 12 needed`.
    pub(super) fn describe(&self) -> String {
        let pool = self.pool.as_ref().map(|pool| format!(" of {pool}")).unwrap_or_default();
        let need = match (self.is_need_known, self.kind) {
            (false, _) => "at least 1 needed; the demand is unknown".to_owned(),
            (true, "index nodes") => format!(
                "{} needed for a majority, without which no key can be revoked",
                self.needed
            ),
            (true, _) => format!("{} needed", self.needed),
        };
        format!("{}{pool}: {} remaining, {need}", self.kind, self.remaining)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::v1::{Member, PoolSummary, RouterState, RouterStatus};

    use super::*;

    /// Three hosts with an index node each. The first has the prefill engine, and each has a decode engine.
    fn fleet(third_node: &str) -> StatusReply {
        let worker = |(id, (host, role)): (u32, (u32, Role))| WorkerStatus {
            worker: id,
            engine_url: format!("http://h{host}:800{id}"),
            host: format!("gpu-{host}"),
            pool: "m".into(),
            role: role.into(),
            lease_live: true,
            ..WorkerStatus::default()
        };
        let member = |(id, role): (u64, &str)| Member {
            id,
            address: format!("h{id}:7400"),
            role: role.into(),
            ..Member::default()
        };
        let engines = [
            (1, Role::Prefill),
            (1, Role::Decode),
            (2, Role::Decode),
            (3, Role::Decode),
        ];
        StatusReply {
            workers: (0..).zip(engines).map(worker).collect(),
            members: (1..).zip(["leader", "follower", third_node]).map(member).collect(),
            pools: vec![PoolSummary {
                pool: "m".into(),
                engines_needed: Some(3),
                ..PoolSummary::default()
            }],
            ..StatusReply::default()
        }
    }

    fn short(status: &StatusReply, host: &str, decode: f64) -> Vec<(&'static str, usize, usize)> {
        let needs = NeedsByRole([("m".to_owned(), NeededByRole { prefill: 0.4, decode })].into());
        let target = Target::of_host(host, status, false).unwrap();
        let all = supplies(status, &target, Some(host), &needs).into_iter();
        all.filter(Supply::is_short)
            .map(|one| (one.kind, one.remaining, one.needed))
            .collect()
    }

    #[test]
    fn each_role_is_held_against_its_own_need() {
        let status = fleet("follower");
        assert_eq!(short(&status, "gpu-2", 2.0), []);
        assert_eq!(short(&status, "gpu-2", 2.1), [("decode engines", 2, 3)]);
        assert_eq!(
            short(&status, "h1", 2.0),
            [("engines", 2, 3), ("prefill engines", 0, 1)]
        );
    }

    #[test]
    fn sleeping_engine_replaces_none() {
        let mut status = fleet("follower");
        status.workers[3].asleep = true;
        assert_eq!(
            short(&status, "gpu-2", 2.0),
            [("engines", 2, 3), ("decode engines", 1, 2)]
        );
    }

    #[test]
    fn router_is_found_by_each_name_of_its_host() {
        let mut status = fleet("follower");
        status.routers.push(RouterStatus {
            url: "https://10.0.0.2:8080".into(),
            state: Some(RouterState {
                host: "gpu-2".into(),
                ..RouterState::default()
            }),
            ..RouterStatus::default()
        });
        for host in ["gpu-2", "h2"] {
            assert_eq!(short(&status, host, 1.0), [("routers", 0, 1)]);
        }
        assert_eq!(short(&status, "gpu-3", 1.0), []);
    }

    #[test]
    fn host_of_one_of_the_last_two_nodes_is_needed() {
        let status = fleet("unreachable");
        assert_eq!(short(&status, "gpu-2", 1.0), [("index nodes", 1, 2)]);
        assert_eq!(short(&status, "gpu-3", 1.0), []);
    }
}
