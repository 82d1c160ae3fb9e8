//! Whether a router can serve requests.

use std::sync::Arc;

use crate::fleet::cluster::Cluster;
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker};
use crate::pipeline::admit::Admission;

/// Whether the router can serve requests. The error says why not.
pub(crate) fn ready(admission: &Admission, cluster: &Cluster) -> Result<(), String> {
    if admission.is_draining() {
        return Err("draining".into());
    }
    let fleet = cluster.fleet();
    if fleet.workers().next().is_none() {
        return Err("no engine is known yet".into());
    }
    let serves = |(pool, worker): (&Arc<Pool>, &Worker)| pool.is_known() && worker.engine.serves();
    if !fleet.workers().any(serves) {
        if fleet.workers().any(|(_, worker)| worker.engine.refuses_key()) {
            return Err("the engines require an API key; set `engine_api_key_file`".into());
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
/// key.
pub(crate) fn ready_without_engines(admission: &Admission, cluster: &Cluster) -> Result<(), String> {
    if admission.is_draining() {
        return Err("draining".into());
    }
    if cluster.has_started.get().is_none() {
        let view = cluster.view();
        let is_empty = view.applied() > 0
            && view.index().registry().engines().next().is_none()
            && cluster.fleet().workers().next().is_none();
        if !is_empty {
            ready(admission, cluster)?;
        }
        cluster.has_started.get_or_init(|| ());
    }
    Ok(())
}
