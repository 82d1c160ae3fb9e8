//! Decides whether a request must be kept apart from other clients.

use super::{Parsed, Preparer, RequestHead};
use crate::body::ScannedBody;
use crate::error::ApiError;
use crate::fleet::Fleet;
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
        let need = SaltNeed::at(parsed.endpoint, &head.method, head.uri.path()).with_adapter(target.pool, adapter);
        let Some(tenant) = &parsed.tenant else {
            return Ok(need.private(!parsed.salt.is_empty()));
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

        // Where all engines obey the salt, the search among the tenants would change nothing.
        let is_met = target
            .pools()
            .all(|pool| !pool.workers.is_empty() && need.is_met_by(pool));
        if is_met && self.tenants.are_several() {
            return Ok(need.private(true));
        }
        Ok(need.private(has_salt(body) || self.tenants.has_rival(tenant, grants)))
    }
}

/// Whether the client sent a `cache_salt`.
pub(crate) fn has_salt(body: &ScannedBody) -> bool {
    body.value("cache_salt").as_str().is_some_and(|salt| !salt.is_empty())
}
