//! Reports the fields that the router adds and an engine refuses.

use cairn_checks::Check;

use super::list::{ERROR, Findings, WARNING};
use crate::config::IgnoredSalt;
use crate::fleet::edits::{Edit, EditAt};
use crate::fleet::pool::{Pool, Worker};

pub(super) fn check(pool: &Pool, worker: &Worker, findings: &mut Findings) {
    let may_share = pool.settings.ignored_salt == IgnoredSalt::Accept && worker.caches.salt.is_none();
    for (EditAt { edit, endpoint }, message) in worker.engine.edits.refusals() {
        let (severity, effect, change) = match edit {
            Edit::Rank(rank) if rank != worker.spec.rank => continue,
            Edit::Rank(_) => (
                WARNING,
                "it chooses a rank itself",
                "check that `ranks` is the engine's number of data-parallel ranks",
            ),
            Edit::Usage => (
                WARNING,
                "the router learns no usage of its streams",
                "upgrade the engine",
            ),
            Edit::Priority(_) => (
                WARNING,
                "it gets no classes",
                "start it with priority scheduling, give the classes numbers that it accepts, or set engine_priorities = false",
            ),
            Edit::Salt if may_share => (WARNING, "tenants share its cache there", "upgrade the engine"),
            Edit::Salt => (
                ERROR,
                "it fails all requests of tenants there",
                "upgrade the engine. If tenants may share a cache, set ignored_salt = \"accept\" under the router's [[pool]]",
            ),
            Edit::TokenIds => (
                WARNING,
                "its broken streams can't be continued",
                "upgrade the engine, or set continue_streams = false",
            ),
            Edit::ResponseId => (WARNING, "routers can't find its stored responses", "upgrade the engine"),
            Edit::Transfer => (
                WARNING,
                "it exchanges no KV blocks with other engines",
                "give it a KV connector, or the role `both` and no `bootstrap`",
            ),
        };
        let what = edit
            .member()
            .map_or_else(|| "the header of this rank".to_owned(), |key| format!("`{key}`"));
        let uri = endpoint.and_then(|endpoint| endpoint.uri());
        let place = uri.map(|uri| format!(" at {uri}")).unwrap_or_default();
        let problem = format!("it refuses {what}{place}, so {effect} ({message})");
        findings.add(severity, Check::EditRefused, problem, change);
    }
}
