//! Forms the groups of a pool: ranks that make each step together, and fail and stop together.
//!
//! Each worker has evidence from the configuration, the engine and the Pod ([`Lockstep`]). vLLM usually says nothing.
//! vLLM's ranks are in lockstep exactly if the model has experts, and the rank numbers show which API servers may
//! belong together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_index::{Lockstep, Role};
use sha2::{Digest, Sha256};

use super::pool::{Group, Pool, Worker};

/// Positions of workers in the pool, by engine name.
type ByName = BTreeMap<String, Vec<usize>>;

/// Assigns the workers of a pool to groups. `has_experts` is `None` if the model's configuration is unknown.
pub(super) fn form(pool: &mut Pool, has_experts: Option<bool>) {
    let is_alone = |worker: &Worker| worker.spec.ranks < 2 && worker.lockstep == Lockstep::default();
    if pool.workers.iter().all(is_alone) {
        return;
    }
    for (name, mut members) in engines(pool) {
        members.sort_by_key(|at| (pool.workers[*at].number(), &pool.workers[*at].engine.url));
        let ranks: Vec<&Worker> = members.iter().map(|at| &pool.workers[*at]).collect();
        if !are_in_lockstep(&ranks, has_experts) {
            continue;
        }
        let (group, is_draining) = (
            Arc::new(Group::new(&pool.name, name, &ranks)),
            has_drained_server(&ranks),
        );
        for at in members {
            pool.workers[at].group = Some(Arc::clone(&group));
            pool.workers[at].draining |= is_draining;
        }
    }
}

/// Whether the groups of a pool depend on whether the model has experts.
pub(crate) fn depend_on_model(pool: &Pool) -> bool {
    pool.workers.iter().any(|worker| {
        let has_siblings = worker.spec.ranks > 1 || worker.lockstep.first_rank > 0;
        hides_its_group(worker) && has_siblings && worker.lockstep.is_on.is_none()
    })
}

impl Group {
    fn new(pool: &str, name: String, ranks: &[&Worker]) -> Self {
        let (mut seen, urls) = (BTreeSet::new(), ranks.iter().map(|rank| &rank.engine.url));
        let hash = Sha256::digest(format!("{pool}\n{name}")).into_iter().take(8);
        Self {
            id: match ranks.first().filter(|first| first.engine.url == name) {
                Some(first) => first.engine.tag,
                None => hash.fold(0, |number, byte| number << 8 | u64::from(byte)),
            },
            workers: ranks.iter().map(|rank| rank.id).collect(),
            servers: urls.filter(|url| seen.insert(*url)).cloned().collect(),
            name,
        }
    }
}

/// The ranks of each engine, except ranks that are known to be independent.
fn engines(pool: &Pool) -> ByName {
    let workers = &pool.workers;
    let mut named = ByName::new();
    for (at, worker) in workers.iter().enumerate() {
        if worker.lockstep.is_on != Some(false) {
            named.entry(worker.lockstep.group.clone()).or_default().push(at);
        }
    }
    let mut rest = named.remove("").unwrap_or_default();
    // The Pods of a LeaderWorkerSet's group may also run several engines.
    named.retain(|_, members| {
        let is_certain = members.iter().any(|at| workers[*at].lockstep.is_on == Some(true));
        let is_one = is_certain || have_distinct_numbers(members.iter().map(|at| &workers[*at]));
        rest.extend(members.iter().filter(|_| !is_one));
        is_one
    });
    // No rank number occurs twice in an engine. So servers without a name belong together if their rank numbers are
    // consecutive.
    let scopes: [&dyn Fn(&Worker) -> String; 2] = [&|_| String::new(), &|worker| {
        format!(" on {}", worker.engine.origin.hostname())
    }];
    for scope in scopes {
        let mut found = ByName::new();
        for at in rest.extract_if(.., |at| hides_its_group(&workers[*at])) {
            let name = format!("{}{}", servers_of(workers[at].spec.role), scope(&workers[at]));
            found.entry(name).or_default().push(at);
        }
        for (name, members) in found {
            let ranks = members.iter().map(|at| &workers[*at]);
            if ranks.clone().any(|rank| rank.lockstep.first_rank > 0) && have_distinct_numbers(ranks) {
                named.insert(name, members);
            } else {
                rest.extend(members);
            }
        }
    }
    for at in rest.into_iter().filter(|at| workers[*at].spec.ranks > 1) {
        named.entry(workers[at].engine.url.clone()).or_default().push(at);
    }
    named
}

/// A name that no setting can have.
fn servers_of(role: Role) -> &'static str {
    match role {
        Role::Prefill => "prefill servers",
        Role::Decode => "decode servers",
        Role::Both | Role::Store => "all servers",
    }
}

fn hides_its_group(worker: &Worker) -> bool {
    worker.dialect().ranks.hide_their_group
}

fn have_distinct_numbers<'a>(mut ranks: impl Iterator<Item = &'a Worker>) -> bool {
    let mut seen = BTreeSet::new();
    ranks.all(|rank| seen.insert(rank.number()))
}

fn are_in_lockstep(ranks: &[&Worker], has_experts: Option<bool>) -> bool {
    let shows_it = |rank: &&Worker| {
        let is_part = rank.lockstep.first_rank > 0;
        // vLLM refuses an API server for each rank unless the model has experts. Other models have no use for a LeaderWorkerSet
        // with several API servers either.
        let (is_external, is_in_set) = (rank.spec.ranks == 1, !rank.lockstep.group.is_empty());
        has_experts == Some(true) || (is_part && (is_external || (is_in_set && has_experts.is_none())))
    };
    let is_on = |rank: &&Worker| {
        rank.lockstep
            .is_on
            .unwrap_or_else(|| hides_its_group(rank) && shows_it(rank))
    };
    ranks.iter().any(is_on)
}

/// Whether a whole API server drains. The server's exit would stop the group, so all ranks drain. A server that is
/// already down doesn't count, as it may be left over from the group's previous run.
fn has_drained_server(ranks: &[&Worker]) -> bool {
    let mut drains: BTreeMap<&str, bool> = BTreeMap::new();
    for rank in ranks.iter().filter(|rank| !rank.engine.is_down()) {
        *drains.entry(&rank.engine.url).or_insert(true) &= rank.draining;
    }
    drains.into_values().any(|all| all)
}

#[cfg(test)]
mod tests {
    use cairn_index::{SyncState, WorkerId, WorkerSpec};

    use super::*;
    use crate::access::engine_keys::EngineKey;
    use crate::fleet::engines::Engine;

    /// An API server of vLLM: host, first rank, number of ranks, and the Pod's group.
    type Server = (&'static str, u32, u32, &'static str);

    fn pool_of(servers: &[Server]) -> Pool {
        let mut pool = Pool::new("m".into());
        for (port, &(host, first_rank, ranks, group)) in (1..).zip(servers) {
            let engine = Arc::new(Engine::new(&format!("http://{host}:{port}"), EngineKey::default()).unwrap());
            for rank in 0..ranks {
                let spec = WorkerSpec {
                    engine_url: engine.url.clone(),
                    rank,
                    ranks,
                    host: host.into(),
                    role: Role::Both,
                    description: cairn_index::Packed::default(),
                    engine_block_size: 16,
                    capacity_blocks: 0,
                    max_num_seqs: 0,
                    max_batched_tokens: 0,
                    adapters: Vec::new(),
                };
                pool.workers.push(Worker {
                    id: WorkerId(pool.workers.len() as u32),
                    engine: Arc::clone(&engine),
                    spec: Arc::new(spec),
                    revision: None,
                    transfer_domain: None,
                    lockstep: Lockstep {
                        is_on: None,
                        group: group.into(),
                        first_rank,
                        is_numbered: true,
                    },
                    group: None,
                    caches: Default::default(),
                    draining: false,
                    sync_state: SyncState::Exact,
                    source: String::new(),
                    incarnation: 0,
                    adapters: Vec::new(),
                });
            }
        }
        pool
    }

    fn check(servers: &[Server], has_experts: Option<bool>, expected: &[(&str, usize)]) {
        let mut pool = pool_of(servers);
        form(&mut pool, has_experts);
        let found: Vec<_> = pool.groups().map(|group| (&*group.name, group.workers.len())).collect();
        assert_eq!(found, expected, "{servers:?}");
    }

    #[test]
    fn pods_of_a_set_are_a_group_if_they_continue_their_ranks() {
        let hybrid = [("a", 0, 2, "x"), ("b", 2, 2, "x"), ("c", 0, 2, "y"), ("d", 2, 2, "y")];
        check(&hybrid, None, &[("x", 4), ("y", 4)]);
        check(&hybrid, Some(false), &[]);
        check(&[("a", 0, 1, "x"), ("b", 0, 1, "x")], Some(true), &[]);
        let two_engines = [("a", 0, 2, "x"), ("b", 0, 2, "x")];
        check(&two_engines, Some(true), &[("http://a:1", 2), ("http://b:2", 2)]);
        check(&[("a", 0, 8, "x")], None, &[]);
    }

    #[test]
    fn servers_without_a_name_join_only_if_that_is_unambiguous() {
        check(&[("a", 0, 1, ""), ("b", 1, 1, "")], None, &[("all servers", 2)]);
        let on_hosts = [("a", 0, 1, ""), ("a", 1, 1, ""), ("b", 0, 1, ""), ("b", 1, 1, "")];
        check(&on_hosts, None, &[("all servers on a", 2), ("all servers on b", 2)]);
        check(
            &[("a", 0, 1, ""), ("b", 1, 1, ""), ("c", 0, 1, ""), ("d", 1, 1, "")],
            None,
            &[],
        );
        let hybrid = [("a", 0, 2, ""), ("b", 2, 2, "")];
        check(&hybrid, None, &[]);
        check(&hybrid, Some(true), &[("all servers", 4)]);
    }

    #[test]
    fn siblings_are_the_other_ranks_of_an_api_server() {
        let mut fleet = crate::fleet::Fleet {
            pools: vec![Arc::new(pool_of(&[("a", 0, 3, ""), ("a", 0, 1, ""), ("b", 0, 2, "")]))],
            ..Default::default()
        };
        fleet.index_workers();
        let siblings = |(_, rank)| fleet.siblings_of(rank).map(|id| id.0).collect();
        let found: Vec<Vec<u32>> = fleet.workers().map(siblings).collect();
        assert_eq!(found, [&[1, 2][..], &[0, 2], &[0, 1], &[], &[5], &[4]]);
    }

    #[test]
    fn group_drains_with_a_whole_server_that_still_runs() {
        let draining = |drained: &[usize], is_down: bool| {
            let mut pool = pool_of(&[("a", 0, 2, "x"), ("b", 2, 2, "x")]);
            drained.iter().for_each(|at| pool.workers[*at].draining = true);
            if is_down {
                pool.workers[0].engine.mark_unreachable();
            }
            form(&mut pool, Some(true));
            pool.workers.iter().filter(|worker| worker.draining).count()
        };
        assert_eq!(draining(&[0, 1], false), 4);
        assert_eq!(draining(&[0], false), 1);
        assert_eq!(draining(&[0, 1], true), 2);
    }
}
