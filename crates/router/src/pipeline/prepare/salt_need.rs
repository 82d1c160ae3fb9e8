//! Decides whether a request must be kept apart from other clients.

use super::{Parsed, Preparer, RequestHead, stored_responses};
use crate::body::ScannedBody;
use crate::config::TenantConfig;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::last_tenants::{Author, TenantUse};
use crate::fleet::names::Meaning;
use crate::fleet::salts::SaltNeed;
use crate::fleet::target::Target;

impl Preparer {
    /// A request is private if its client sent a salt, or if a tenant with another secret may use its model. Fails if no salt can keep
    /// the tenants apart.
    pub(crate) fn salt_need(
        &self,
        fleet: &Fleet,
        target: &Target<'_>,
        head: &RequestHead,
        body: &ScannedBody,
        parsed: &Parsed,
    ) -> Result<SaltNeed, ApiError> {
        let adapter = parsed.adapter(target);
        let mut need = SaltNeed::at(parsed.endpoint, &head.method, head.uri.path()).with_adapter(target, adapter);
        let mut doubted = target.pools().flat_map(move |pool| need.doubted(pool));
        if let Some(guard) = doubted.find_map(|worker| worker.caches.support.guard) {
            need.sheds_salt = body.members().iter().any(|member| {
                guard.known_causes.contains(&&*member.key) && body.strict()[member.value.clone()] != *b"false"
            });
        }
        let Some(tenant) = &parsed.tenant else {
            need.is_private = !parsed.salt.is_empty();
            return Ok(need);
        };
        let grants = |models: &[String]| {
            target.pools().any(|pool| {
                let wants = Meaning {
                    pools: vec![pool.name.as_str()],
                    name: target.name,
                    adapter,
                };
                fleet.permits(models, &wants)
            })
        };

        let mut dialects = target.pools().flat_map(|pool| pool.dialects());
        if let Some(member) = dialects.find_map(|dialect| dialect.names.adapter_member)
            && !body.value(member).is_null()
            && self.tenants.has_rival(tenant, grants)
        {
            let message = "this model's engines find an adapter by a number that all tenants share, so another tenant's adapter could \
                           answer. Have the operator limit the tenants to different models";
            return Err(ApiError::invalid("name_not_allowed", message).at(member));
        }

        let author = || Author::new(&tenant.name, &parsed.salt);
        need.author = parsed.endpoint.api().stores_responses.then(author);
        let is_unowned = parsed
            .own_names
            .as_ref()
            .is_some_and(|names| names.has_unowned_response);
        if is_unowned && self.shares_servers(fleet, target, tenant, author()) {
            return Err(stored_responses::not_found());
        }

        // Where all engines obey the salt, the search among the tenants would change nothing.
        let is_met = target
            .pools()
            .all(|pool| !pool.workers.is_empty() && need.is_met_by(pool));
        need.is_private =
            (is_met && self.tenants.are_several()) || has_salt(body) || self.tenants.has_rival(tenant, grants);
        if !is_met {
            let pool = target.pool;
            let model = target.name.filter(|_| pool.has_several_models);
            let model = model.or(pool.models.first().map(String::as_str)).unwrap_or_default();
            need.tenant = Some(TenantUse::new(
                &tenant.name,
                &parsed.salt,
                model,
                adapter.unwrap_or_default(),
            ));
        }
        Ok(need)
    }

    /// Whether another tenant may have stored responses on the servers of `target`, with any of their models and adapters.
    fn shares_servers(&self, fleet: &Fleet, target: &Target<'_>, tenant: &TenantConfig, author: Author) -> bool {
        let may_be_there = |name: &String| {
            // An unknown name may be that of an adapter which the servers had before.
            let Some(meaning) = fleet.meaning(name) else {
                return true;
            };
            target
                .pools()
                .any(|pool| pool.has_several_models || meaning.pools.contains(&pool.name.as_str()))
        };
        let mut engines = target
            .pools()
            .flat_map(|pool| &pool.workers)
            .map(|worker| &worker.engine);
        self.tenants.has_rival(tenant, |models| models.iter().any(may_be_there))
            || engines.any(|engine| engine.last_tenants.has_other_author(engine.tag, author))
    }
}

/// Whether the client sent a `cache_salt`.
pub(crate) fn has_salt(body: &ScannedBody) -> bool {
    body.value("cache_salt").as_str().is_some_and(|salt| !salt.is_empty())
}
