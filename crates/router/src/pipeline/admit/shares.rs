//! Divides each limit of the router, so that no lower class, tenant or less urgent `priority` can exhaust it.
//!
//! A group that must leave room may have three quarters of what the other groups leave. That is the
//! [dynamic threshold](https://doi.org/10.1109/90.664262) of Choudhury and Hahne for the buffers of switches. The rule
//! applies to a class, then to a tenant within the share of its class, and then to an urgency within that tenant's share.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::limit::{self, Limit};
use super::party::{Group, Party};
use super::rejections::Rejections;
use crate::config::{Config, QueueConfig};
use crate::error::ApiError;

/// Longest wait for a share of a [`Resource`]. The client gets no keep-alive meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Number of gates from which the unused ones are removed.
const GATES_KEPT: usize = 1_024;

/// What each group uses of each limit.
pub(crate) struct Shares {
    sizes: BTreeMap<Limit, AtomicU64>,
    used: Mutex<Usage>,
    /// A gate admits a group's share of a resource. The key is the resource, with that share as its size, and the group.
    gates: Mutex<BTreeMap<(Resource, Group), Arc<Semaphore>>>,
    pub rejections: Rejections,
}

/// Has no entry for a group that uses nothing, so the open requests bound the size.
type Usage = BTreeMap<(Limit, Group), u64>;

/// Something that requests use only briefly, so that a wait for it is better than a rejection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Resource {
    pub limit: Limit,
    /// Tells the resources of one limit apart.
    pub number: u64,
    pub size: u32,
}

/// An amount of a limit, which is used until this is dropped.
pub(crate) struct Portion {
    shares: Arc<Shares>,
    limit: Limit,
    groups: [Group; 4],
    amount: u64,
    /// Whether the amount was within the party's share.
    pub fits: bool,
}

/// The part of `room` that a group may have if it must leave room for others.
fn share_of(room: u64) -> u64 {
    room - room.div_ceil(4)
}

impl Shares {
    pub(crate) fn new(config: &Config, queue: &QueueConfig) -> Arc<Self> {
        Self::with_sizes(limit::sizes(config, queue, limit::open_files()))
    }

    fn with_sizes(sizes: Vec<(Limit, u64)>) -> Arc<Self> {
        Arc::new(Self {
            sizes: sizes.into_iter().map(|(limit, size)| (limit, size.into())).collect(),
            used: Mutex::default(),
            gates: Mutex::default(),
            rejections: Rejections::default(),
        })
    }

    /// Follows a change of `queue.max_requests`.
    pub(crate) fn set_queue_places(&self, places: usize) {
        self.sizes[&Limit::QueuePlaces].store(places as u64, Ordering::Relaxed);
    }

    /// Takes an amount of a limit, or rejects the request if that exceeds the party's share.
    pub(crate) fn take(self: &Arc<Self>, party: &Party, limit: Limit, amount: u64) -> Result<Portion, ApiError> {
        match self.hold(party, limit, amount) {
            portion if portion.fits => Ok(portion),
            _ => Err(self.rejections.reject(party, limit)),
        }
    }

    /// Counts an amount of a limit, also beyond the party's share. A group's first request always fits, however large.
    pub(crate) fn hold(self: &Arc<Self>, party: &Party, limit: Limit, amount: u64) -> Portion {
        let groups = party.groups();
        let mut room = self
            .sizes
            .get(&limit)
            .map_or(u64::MAX, |size| size.load(Ordering::Relaxed));
        let mut fits = true;
        let mut of_larger_group = 0_u64;
        let mut used = self.used.lock();
        for (group, yields) in groups {
            let own = used.entry((limit, group)).or_default();
            room = room.saturating_sub(of_larger_group.saturating_sub(*own));
            if yields {
                room = share_of(room);
                fits &= *own == 0 || *own + amount <= room;
            }
            of_larger_group = *own;
            *own += amount;
        }
        Portion {
            shares: Arc::clone(self),
            limit,
            groups: groups.map(|(group, _)| group),
            amount,
            fits,
        }
    }

    /// Whether a party must leave room, and has requests in the queue. Its next request will probably wait too.
    pub(crate) fn has_backlog(&self, party: &Party) -> bool {
        let [.., (smallest, _)] = party.groups();
        party.yields() && self.used.lock().contains_key(&(Limit::QueuePlaces, smallest))
    }

    /// Waits until a request is within its party's share of a `tokenizer` that serves `threads` requests at once.
    pub(crate) async fn tokenizer_turn(
        &self,
        party: &Party,
        tokenizer: u64,
        threads: usize,
    ) -> Result<Vec<OwnedSemaphorePermit>, ApiError> {
        let threads = Resource {
            limit: Limit::Tokenizer,
            number: tokenizer,
            size: u32::try_from(threads).unwrap_or(u32::MAX),
        };
        self.turn(party, threads, 1).await
    }

    /// Waits until an `amount` is within a party's share of a resource. A larger amount than that share takes all of it.
    pub(super) async fn turn(
        &self,
        party: &Party,
        resource: Resource,
        amount: u32,
    ) -> Result<Vec<OwnedSemaphorePermit>, ApiError> {
        let gates = self.gates_of(party, resource);
        let entering = async {
            let mut permits = Vec::new();
            // The smallest group first, so that only a few of its requests wait ahead of other groups.
            for (gate, size) in gates.into_iter().rev() {
                permits.extend(gate.acquire_many_owned(amount.min(size)).await.ok());
            }
            permits
        };
        let entered = tokio::time::timeout(WAIT_MAX, entering).await;
        entered.map_err(|_| self.rejections.reject(party, resource.limit))
    }

    /// The gates of the party's groups that must leave room, with their sizes.
    fn gates_of(&self, party: &Party, mut share: Resource) -> Vec<(Arc<Semaphore>, u32)> {
        let mut gates = self.gates.lock();
        if gates.len() >= GATES_KEPT {
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
        }
        let mut own = Vec::new();
        for (group, _) in party.groups().into_iter().filter(|(_, yields)| *yields) {
            share.size = share_of(share.size.into()).max(1) as u32;
            let gate = gates.entry((share, group));
            let gate = gate.or_insert_with(|| Arc::new(Semaphore::new(share.size as usize)));
            own.push((Arc::clone(gate), share.size));
        }
        own
    }
}

impl Drop for Portion {
    fn drop(&mut self) {
        let mut used = self.shares.used.lock();
        for group in self.groups {
            if let Entry::Occupied(mut own) = used.entry((self.limit, group)) {
                *own.get_mut() -= self.amount;
                if *own.get() == 0 {
                    own.remove();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn party(class: i32, owner: u64, urgency: i64) -> Party {
        Party {
            class,
            owner,
            urgency,
            has_higher_class: class < 0,
            has_other_owners: owner > 0,
            has_higher_urgency: urgency < 0,
            tenant: None,
        }
    }

    /// Takes as much as the party gets, up to 2,000.
    fn flood(shares: &Arc<Shares>, limit: Limit, party: &Party) -> Vec<Portion> {
        (0..2_000).map_while(|_| shares.take(party, limit, 1).ok()).collect()
    }

    #[test]
    fn each_group_gets_three_quarters_of_what_the_others_leave() {
        for (parties, expected) in [
            ([(-2, 0, 0), (-1, 0, 0), (0, 0, 0)], [768, 192, 2_000]),
            ([(0, 1, 0), (0, 2, 0), (0, 3, 0)], [768, 192, 48]),
            ([(-1, 1, 0), (-1, 2, 0), (0, 1, 0)], [576, 144, 228]),
            // No `priority` gives a tenant more than its 768.
            ([(0, 1, -1), (0, 1, 5), (0, 2, 0)], [576, 192, 192]),
        ] {
            let shares = Shares::with_sizes(vec![(Limit::Connections, 1_024)]);
            let of = |(class, owner, urgency)| flood(&shares, Limit::Connections, &party(class, owner, urgency));
            assert_eq!(parties.map(of).map(|held| held.len()), expected, "{parties:?}");
            assert!(shares.used.lock().is_empty());
        }
    }

    #[test]
    fn lower_classes_never_exhaust_a_limit() {
        let mut rng = SmallRng::seed_from_u64(1);
        let shares = Shares::with_sizes(vec![(Limit::BodyMemory, 1_000)]);
        let mut held = Vec::new();
        for _ in 0..20_000 {
            let party = party(-1, rng.random_range(0..500), rng.random_range(-3..3));
            held.extend(shares.take(&party, Limit::BodyMemory, rng.random_range(1..20)));
            if rng.random_bool(0.3) && !held.is_empty() {
                held.swap_remove(rng.random_range(0..held.len()));
            }
            assert!(held.iter().map(|portion| portion.amount).sum::<u64>() <= 750);
        }
        held.clear();
        assert!(shares.used.lock().is_empty());
    }

    #[test]
    fn few_open_files_lower_the_share_of_connections() {
        let shares = Shares::with_sizes(limit::sizes(&Config::default(), &QueueConfig::default(), 1_024));
        for limit in [Limit::Connections, Limit::Files] {
            assert_eq!(flood(&shares, limit, &party(-1, 0, 0)).len(), 384);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lower_class_leaves_a_thread_of_each_tokenizer() {
        let shares = Shares::with_sizes(Vec::new());
        let job = party(-1, 0, 0);
        let turn = |party, tokenizer| shares.tokenizer_turn(party, tokenizer, 4).now_or_never();
        let mut held: Vec<_> = (0..9).filter_map(|_| turn(&job, 1)).collect();
        assert_eq!(held.len(), 3);
        let chat = party(0, 0, 0);
        assert!(turn(&chat, 1).is_some() && turn(&job, 2).is_some());
        let error = shares.tokenizer_turn(&job, 1, 4).await.unwrap_err();
        assert_eq!((error.status.as_u16(), error.retry_after), (429, Some(5)));
        held.pop();
        assert!(turn(&job, 1).is_some());
    }
}
