//! Whether a router can serve requests.

use std::sync::Arc;

use cairn_index::Role;

use crate::config::Config;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker};
use crate::pipeline::admit::Admission;
use crate::pipeline::choose::policies::passes_through;

/// Whether the router can serve requests for at least one model. The error says why not.
pub(crate) fn ready(config: &Config, admission: &Admission, cluster: &Cluster) -> Result<(), String> {
    if admission.is_draining() {
        return Err("draining".into());
    }
    has_configuration(cluster)?;
    let fleet = cluster.fleet();
    has_engine(&fleet)?;
    let mut reason = String::new();
    for pool in fleet.pools.iter().filter(|pool| pool.is_known()) {
        match can_respond(config, pool) {
            Ok(()) => return Ok(()),
            Err(lack) => reason = format!("pool {} has {lack}", pool.name),
        }
    }
    Err(reason)
}

fn has_configuration(cluster: &Cluster) -> Result<(), String> {
    let known = cluster.live.tenants.check_known();
    known.map_err(|_| "the router follows the cluster, and has no configuration yet; run `cairn apply`".into())
}

/// Whether the pool has a healthy engine that serves whole requests, or a healthy pair of a prefill and a decode engine.
///
/// Engines that drain or sleep count: the first keep their conversations, and requests wait for the second.
fn can_respond(config: &Config, pool: &Pool) -> Result<(), &'static str> {
    let healthy = || pool.workers.iter().filter(|worker| worker.engine.serves());
    let is_whole = |worker: &Worker| worker.spec.role == Role::Both || worker.dialect().halves_serve_whole();
    // Another router has its own rules for pairs.
    if healthy().any(|worker| is_whole(worker) || passes_through(config, pool)) {
        return Ok(());
    }
    let with_role = |role| healthy().filter(move |worker| worker.spec.role == role);
    let has_partner = |prefill: &Worker| with_role(Role::Decode).any(|decode| decode.can_exchange_kv(prefill));
    match (with_role(Role::Prefill).next(), with_role(Role::Decode).next()) {
        (None, None) => Err("no healthy engine"),
        (None, Some(_)) => Err("no healthy prefill engine"),
        (Some(_), None) => Err("no healthy decode engine"),
        (Some(_), Some(_)) if !config.disaggregation => {
            Err("only prefill and decode engines; remove `disaggregation = false`")
        }
        (Some(_), Some(_)) if with_role(Role::Prefill).any(has_partner) => Ok(()),
        (Some(_), Some(_)) => Err("no prefill and decode engine of one revision and transfer domain"),
    }
}

/// Whether the router can use any engine, in any role.
fn has_engine(fleet: &Fleet) -> Result<(), String> {
    if fleet.workers().next().is_none() {
        return Err("no engine is known yet".into());
    }
    let serves = |(pool, worker): (&Arc<Pool>, &Worker)| pool.is_known() && worker.engine.serves();
    if !fleet.workers().any(serves) {
        if fleet.workers().any(|(_, worker)| worker.engine.refuses_key()) {
            return Err("the engines require an API key, and the router has none that they accept; put only that key into `engine_api_key_file`".into());
        }
        if fleet
            .workers()
            .all(|(_, worker)| worker.engine.health() == Health::Unhealthy)
        {
            return Err("no engine passes its health checks; the router's log names them".into());
        }
        return Err("no engine is healthy and has a known model".into());
    }
    Ok(())
}

/// Whether the router should get requests, even if only to tell clients that there is no engine.
///
/// A new router first has to be able to use an engine, or to know from the index that there is none. Otherwise a
/// rolling upgrade would replace working routers with routers that haven't loaded the index yet, or that have a wrong
/// key. Half a P/D pair is enough: the other half may only start when a router gets requests.
pub(crate) fn ready_without_engines(admission: &Admission, cluster: &Cluster) -> Result<(), String> {
    if admission.is_draining() {
        return Err("draining".into());
    }
    has_configuration(cluster)?;
    if cluster.has_started.get().is_none() {
        let view = cluster.view();
        let is_empty = view.applied() > 0
            && view.index().registry().engines().next().is_none()
            && cluster.fleet().workers().next().is_none();
        if !is_empty {
            has_engine(&cluster.fleet())?;
        }
        cluster.has_started.get_or_init(|| ());
    }
    Ok(())
}
