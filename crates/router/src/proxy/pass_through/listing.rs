//! Asks other routers whether a client may see Cairn's own list of models.

use http::{HeaderMap, Uri};

use super::key_check::KeyCheck;
use crate::api::Endpoint;
use crate::api::routes::Route;
use crate::proxy::Proxy;

impl Proxy {
    /// The ids of the other routers that serve this client's chats, if `route` lists models. Each router is queried with
    /// the first model behind it.
    pub(crate) async fn approvers_of(&self, route: Route, headers: &HeaderMap) -> Vec<u64> {
        let mut approvers = Vec::new();
        if route != Route::Own {
            return approvers;
        }

        let fleet = self.preparer.cluster.fleet();
        let mut asked = Vec::new();
        for pool in &fleet.pools {
            let Some(router) = self.preparer.key_checker_of(Some(pool)) else {
                continue;
            };
            if asked.contains(&router.id()) {
                continue;
            }
            asked.push(router.id());

            let chat = Uri::from_static(Endpoint::Chat.api().paths[0]);
            let model = pool.models.first().map(String::as_str);
            let check = KeyCheck::new(router, Endpoint::Chat, chat, model, headers);
            if check.passes(&self.sender()).await {
                approvers.push(router.id());
            }
        }
        approvers
    }
}
