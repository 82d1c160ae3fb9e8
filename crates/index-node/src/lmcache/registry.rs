//! What the index knows of LMCache's instances, and of the models and hosts that the events name.

use std::collections::BTreeMap;

use cairn_blocks::ChunkRule;
use cairn_index::{
    HolderId, HolderSpec, Incarnation, Packed, PoolSpec, Reach, Registry, Role, Seq, SourceId, SourceSpec, SyncState,
    Tier, WorkerSpec,
};

use super::messages::Registration;
use super::names::{self, AGENT, Cache};

/// A source in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct KnownSource {
    pub(super) id: SourceId,
    pub(super) incarnation: Incarnation,
    pub(super) holder: HolderId,
    /// The last batch of this source.
    pub(super) seq: Seq,
    /// The state that was reported last.
    pub(super) state: SyncState,
}

/// The sources of an instance, by cache and pool.
pub(super) type Sources = BTreeMap<(Cache, String), KnownSource>;

/// Finds the sources of an instance.
pub(super) fn sources(registry: &Registry, instance: &str) -> Sources {
    let mut found = Sources::new();
    for (id, source) in registry.sources.iter().filter(|(_, source)| source.agent == AGENT) {
        let Some((of, cache)) = names::parse(&source.name) else {
            continue;
        };
        let (Some(worker), Some(holder)) = (registry.workers.get(&source.worker), source.holders.first()) else {
            continue;
        };
        if of == instance {
            let known = KnownSource {
                id: *id,
                incarnation: source.incarnation,
                holder: *holder,
                seq: source.seq,
                state: source.sync_state,
            };
            found.insert((cache, worker.pool.clone()), known);
        }
    }
    found
}

/// The registration of an instance, reconstructed from the index, for a node that didn't receive the original.
pub(super) fn registration(registry: &Registry, instance: &str) -> Option<Registration> {
    let source = registry
        .sources
        .values()
        .find(|source| source.agent == AGENT && names::parse(&source.name).is_some_and(|(of, _)| of == instance))?;
    let url = &registry.workers.get(&source.worker)?.spec.engine_url;
    let (ip, http_port) = host_and_port(url)?;
    Some(Registration {
        instance_id: instance.to_owned(),
        ip: ip.to_owned(),
        http_port,
        metadata: BTreeMap::new(),
        p2p_advertised_url: String::new(),
        mq_port: 0,
    })
}

/// Host and port of a URL; an IPv6 address is without brackets.
fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let (_, rest) = url.split_once("://")?;
    let authority = rest.split(['/', '#']).next()?;
    let (host, port) = authority.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// The pool whose engines run a model. `model` is the value of the engines' option `--model`.
pub(super) fn pool_of<'r>(registry: &'r Registry, model: &str) -> Option<&'r PoolSpec> {
    let pools = || registry.pools.values().map(|pool| &pool.spec);
    let by_root = pools().find(|pool| pool.model_root.as_deref() == Some(model));
    let by_name = || pools().find(|pool| pool.models.iter().any(|name| name == model));
    by_root.or_else(by_name)
}

/// Name of the host with this address: that of an engine at the address, or the only host of the pool.
pub(super) fn host_of(registry: &Registry, pool: &str, ip: &str) -> Option<String> {
    let engines = || registry.engines().map(|(_, worker)| worker);
    let at_address = engines().find(|worker| {
        worker.spec.host == ip || host_and_port(&worker.spec.engine_url).is_some_and(|(host, _)| host == ip)
    });
    if let Some(worker) = at_address {
        return Some(worker.spec.host.clone());
    }
    let mut hosts: Vec<&str> = engines()
        .filter(|worker| worker.pool == pool)
        .map(|worker| &*worker.spec.host)
        .collect();
    hosts.sort_unstable();
    hosts.dedup();
    match hosts[..] {
        [host] => Some(host.to_owned()),
        _ => None,
    }
}

/// Whether an agent follows a store that the server at `ip` can read.
pub(super) fn has_followed_store(registry: &Registry, pool: &str, ip: &str) -> bool {
    let own = host_of(registry, pool, ip).map(Reach::Host);
    let is_store = |worker| {
        registry
            .workers
            .get(worker)
            .is_some_and(|worker| worker.is_store() && worker.pool == pool)
    };
    let stores = registry
        .sources
        .values()
        .filter(|source| source.agent != AGENT && is_store(&source.worker));
    stores
        .flat_map(|source| &source.holders)
        .filter_map(|holder| registry.holders.get(holder))
        .any(|holder| holder.spec.reach == Reach::Pool || own.as_ref() == Some(&holder.spec.reach))
}

/// The description of a cache of an instance.
pub(super) fn spec(of: &Registration, cache: Cache, pool: PoolSpec, host: String, rule: ChunkRule) -> SourceSpec {
    let ip = if of.ip.contains(':') {
        format!("[{}]", of.ip)
    } else {
        of.ip.clone()
    };
    let (tier, reach) = match cache {
        Cache::L1 { .. } => (Tier::Cpu, Reach::Host(host.clone())),
        Cache::L2 => (Tier::Shared, Reach::Host(host.clone())),
        Cache::SharedL2 => (Tier::Shared, Reach::Pool),
    };
    SourceSpec {
        name: cache.source(&of.instance_id, &pool.name),
        agent: AGENT.to_owned(),
        worker: WorkerSpec {
            engine_url: format!("http://{ip}:{}/{}#{}", of.http_port, cache.path(), pool.name),
            rank: 0,
            ranks: 1,
            host,
            role: Role::Store,
            description: Packed::of_chunks(rule),
            engine_block_size: rule.tokens,
            capacity_blocks: 0,
            max_num_seqs: 0,
            max_batched_tokens: 0,
            adapters: Vec::new(),
        },
        pool,
        holders: vec![HolderSpec {
            tier,
            fetch_unit: rule.tokens,
            reach,
        }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_urls_are_found() {
        assert_eq!(host_and_port("http://10.0.0.5:8000"), Some(("10.0.0.5", 8000)));
        assert_eq!(
            host_and_port("http://[fd00::9]:8080/l1#pool:1"),
            Some(("fd00::9", 8080))
        );
        assert_eq!(host_and_port("http://host"), None);
    }
}
