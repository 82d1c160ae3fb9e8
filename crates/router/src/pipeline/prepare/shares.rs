//! Finds a request's party, and gives the request its portions of the router's limits before any costly work.

use cairn_routing::Claim;
use http::header;

use super::urgency::Priority;
use super::{Preparer, RequestHead};
use crate::api::Endpoint;
use crate::body::{Fields, ScannedBody};
use crate::config::TargetsConfig;
use crate::error::ApiError;
use crate::pipeline::admit::Admitted;
use crate::pipeline::admit::body_memory::FREE_BYTES;
use crate::pipeline::admit::limit::Limit;
use crate::pipeline::admit::name_limits;
use crate::pipeline::admit::party::{Party, REJECTED_CLASS, UNREAD_CLASS};
use crate::pipeline::admit::shares::Portion;
use crate::pipeline::queue::claim::{Filler, claim_of, class_of_tier, has_fairness_id, tier_may_decide};

impl Preparer {
    /// Counts the memory that a body's `content-length` announces, before the body is read.
    pub(crate) fn expect_body(&self, head: &RequestHead) -> Result<Option<Portion>, ApiError> {
        let length = head.headers.get(header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        let Some(length) = length.filter(|length| (FREE_BYTES..=self.config.max_body_bytes).contains(length)) else {
            return Ok(None);
        };
        let mut party = self.party_without_urgency(head, None);
        if party.class != REJECTED_CLASS && tier_may_decide(&head.queue, &head.headers) {
            // The body may select any class. Until then, only the tenant's share applies.
            party.class = UNREAD_CLASS;
            party.has_higher_class = false;
        }
        self.take_body(&party, length)
    }

    /// Takes the memory of a body with this `length`.
    pub(crate) fn take_body(&self, party: &Party, length: usize) -> Result<Option<Portion>, ApiError> {
        let bytes = length.saturating_sub(FREE_BYTES) as u64;
        let portion = (bytes > 0).then(|| self.shares.take(party, Limit::BodyMemory, bytes));
        portion.transpose()
    }

    /// Returns a request's party, and charges the party for the request's connection and files, or for its stream. Rejects a
    /// request with a name that is too long, also if another router would get it.
    pub(crate) fn admit(
        &self,
        head: &RequestHead,
        body: &ScannedBody,
        admitted: Option<&mut Admitted>,
    ) -> Result<Party, ApiError> {
        name_limits::check(&head.headers, body)?;
        let party = self.party(head, body);
        if let Some(admitted) = admitted {
            admitted.charge(&self.shares, &party)?;
        }
        Ok(party)
    }

    fn party(&self, head: &RequestHead, body: &ScannedBody) -> Party {
        // As for an unknown endpoint, only a few short members are read.
        let fields = Fields::read(body, &body.members(), Endpoint::Other).unwrap_or_default();
        let queue = &head.queue;
        let mut party = self.party_without_urgency(head, fields.service_tier.as_deref());
        let fleet = self.cluster.fleet();
        let pool = match &fields.model {
            Some(name) => fleet
                .model(fleet.pattern_for(name, None).unwrap_or(name))
                .map(|target| target.pool),
            None => None,
        };
        // A trainer's clients don't retry.
        if !self.config.training.enabled
            && let Some(pool) = pool.or_else(|| fleet.only_pool())
            && let Some(priority) = Priority::of(queue, pool, (head.endpoint, &head.headers), (body, fields.priority))
        {
            party.urgency = priority.urgency();
            party.has_higher_urgency = self.urgencies.has_higher(party.owner, pool, priority, head.received);
        }
        party
    }

    fn party_without_urgency(&self, head: &RequestHead, tier: Option<&str>) -> Party {
        let queue = &head.queue;
        let identified = self.tenants.salt(&head.headers, None).and_then(|(_, tenant)| {
            let sources = (&head.headers, tier.and_then(|tier| class_of_tier(queue, tier)));
            let (claim, _) = claim_of(
                queue,
                sources,
                TargetsConfig::default(),
                tenant.as_deref(),
                Filler::Nothing,
                0,
            )?;
            Ok((claim, tenant))
        });
        let Ok((Claim { class, owner, .. }, tenant)) = identified else {
            return Party {
                class: REJECTED_CLASS,
                has_higher_class: true,
                ..Party::default()
            };
        };
        let can_exceed_0 = queue.trust_headers || tenant.is_some();
        Party {
            class,
            owner,
            has_higher_class: class < 0 || (can_exceed_0 && queue.classes.values().any(|other| *other > class)),
            has_other_owners: match tenant {
                Some(_) => self.tenants.are_several(),
                None => has_fairness_id(queue, &head.headers),
            },
            tenant,
            ..Party::default()
        }
    }
}
