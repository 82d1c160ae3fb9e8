//! Gives a waiting request the class, weight and SLOs that a new request of its client would get.
//!
//! Otherwise, the requests of a deleted class would wait behind all new ones. The limits of a wait stay those of the arrival, because
//! the keep-alive depends on them.

use cairn_routing::Claim;

use super::{Prepared, Preparer};
use crate::config::TargetsConfig;
use crate::pipeline::queue::claim::{CLASS, Filler, claim_of, class_of_tier};

impl Preparer {
    /// Applies the settings in force to a request's claim.
    pub(crate) fn renew_ranking(&self, request: &mut Prepared) {
        let Some((present, own_targets)) = self.present_claim(request) else {
            return;
        };
        let parsed = &mut request.parsed;
        parsed.claim = Claim {
            class: present.class,
            weight: present.weight,
            is_sheddable: present.is_sheddable,
            ..parsed.claim
        };
        parsed.own_targets = own_targets;
        parsed.set_targets(self.cluster.fleet().targets_of(&request.routing.pool.name));
        if let Some(Some(class)) = &mut parsed.priority {
            *class = present.class;
        }
    }

    /// The claim and the own SLOs of the same request if it arrived now.
    fn present_claim(&self, Prepared { head, parsed, .. }: &Prepared) -> Option<(Claim, TargetsConfig)> {
        let sections = self.cluster.live.sections();
        let queue = match head.gateway {
            Some(_) => &sections.gateway_queue,
            None => &sections.queue,
        };
        // The accepted requests of a deleted tenant continue.
        let tenant = parsed.tenant.as_ref();
        let renewed = tenant.and_then(|tenant| self.tenants.named(&tenant.name));
        let tenant = renewed.as_ref().or(tenant).map(|tenant| &**tenant);
        let sent = match queue.trust_headers {
            true => self.target_headers.read(&head.headers, head.received),
            false => TargetsConfig::default(),
        };
        let tier_class = parsed.tier.as_deref().and_then(|tier| class_of_tier(queue, tier));
        let claim_by = |headers: &_| claim_of(queue, (headers, tier_class), sent, tenant, Filler::Nothing, 0).ok();

        claim_by(&head.headers).or_else(|| {
            // The header names a deleted class, which is too late to be an error.
            let mut headers = head.headers.clone();
            headers.remove(CLASS);
            claim_by(&headers)
        })
    }
}
