//! On whose behalf a request uses the router's limits.

use std::sync::Arc;

use crate::config::TenantConfig;

/// The class of requests with a wrong key or an unknown class, until they get their errors.
pub(crate) const REJECTED_CLASS: i32 = i32::MIN;
/// The class of requests whose body may select a class and hasn't arrived.
pub(crate) const UNREAD_CLASS: i32 = i32::MAX;

/// A request's priority class, tenant and urgency, and which of the three must leave room for others.
#[derive(Clone, Debug, Default)]
pub(crate) struct Party {
    pub class: i32,
    /// See [`cairn_routing::Claim::owner`].
    pub owner: u64,
    /// See [`cairn_routing::Claim::urgency`].
    pub urgency: i64,
    /// Whether clients can have a higher class.
    pub has_higher_class: bool,
    /// Whether the router has other tenants or fairness ids.
    pub has_other_owners: bool,
    /// Whether the owner may send more urgent requests.
    pub has_higher_urgency: bool,
    /// Names the owner in logs and findings.
    pub tenant: Option<Arc<TenantConfig>>,
}

/// Requests whose use of a limit is added up. Each kind of group is a part of the kind before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    All,
    Class(i32),
    Owner(i32, u64),
    Urgency(i32, u64, i64),
}

impl Party {
    /// Whether the party must leave room for anybody.
    pub(crate) fn yields(&self) -> bool {
        self.has_higher_class || self.has_other_owners || self.has_higher_urgency
    }

    /// The party's groups from the largest to the smallest, and whether each must leave room for others.
    pub(super) fn groups(&self) -> [(Group, bool); 4] {
        let (class, owner) = (self.class, self.owner);
        [
            (Group::All, false),
            (Group::Class(class), self.has_higher_class),
            (Group::Owner(class, owner), self.has_other_owners),
            (Group::Urgency(class, owner, self.urgency), self.has_higher_urgency),
        ]
    }
}
