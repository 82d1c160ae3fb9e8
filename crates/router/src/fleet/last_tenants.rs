//! The tenant whose prompts each engine has cached without a salt. Another tenant could find these until the engine restarts.
//! The same holds for its stored responses without an owner, so further records name their author.
//!
//! Routers exchange these records, and each router writes them to its data directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_proto::v1::LastTenant;
use parking_lot::RwLock;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

/// Records of this number take a fifth of a router's notes. The oldest give way.
const RECORDS_MAX: usize = 4_096;
/// The name in a record that is cleared.
const NOBODY: u64 = 0;
/// The name in a record of several authors.
const SEVERAL: u64 = u64::MAX;
/// Takes the place of an engine's tag for all servers behind other routers.
pub(crate) const BEHIND_OTHER_ROUTERS: u64 = 0;

/// A tenant's use of a model.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantUse {
    model: u64,
    name: u64,
    secret: u64,
}

impl TenantUse {
    /// `salt` is the tenant's. Engines keep the blocks of each `model` and `adapter` apart without a salt.
    pub(crate) fn new(tenant: &str, salt: &str, model: &str, adapter: &str) -> Self {
        Self {
            model: xxh3_64(format!("{model}\0{adapter}").as_bytes()),
            name: xxh3_64(tenant.as_bytes()).max(NOBODY + 1),
            secret: xxh3_64(salt.as_bytes()),
        }
    }
}

/// A tenant that stores responses. A server keeps those of all its models and adapters in one place.
#[derive(Clone, Copy)]
pub(crate) struct Author(TenantUse);

impl Author {
    pub(crate) fn new(tenant: &str, salt: &str) -> Self {
        Self(TenantUse::new(tenant, salt, "", ""))
    }
}

/// The records by the engine's tag and the model. The id of a store takes the place of its engines' tags. Authors are under the
/// inverted tag, because the consent to share a cache doesn't clear them.
#[derive(Default)]
pub(crate) struct LastTenants {
    records: RwLock<BTreeMap<(u64, u64), LastTenant>>,
    /// Has the records saved.
    changed: Arc<Notify>,
}

impl LastTenants {
    pub(super) fn new(changed: Arc<Notify>) -> Self {
        Self {
            records: RwLock::default(),
            changed,
        }
    }

    /// Whether the engine has the prompts of another tenant. A tenant stays the same if only its name or only its secret changes.
    pub(crate) fn has_other(&self, engine: u64, own: TenantUse) -> bool {
        let records = self.records.read();
        let last = records.get(&(engine, own.model));
        last.is_some_and(|last| last.name != NOBODY && last.name != own.name && last.secret != own.secret)
    }

    /// Records that the engine gets a tenant's prompt.
    pub(crate) fn note(&self, engine: u64, own: TenantUse, now_ms: u64) {
        let last = self.records.read().get(&(engine, own.model)).copied();
        if last.is_some_and(|last| last.secret == own.secret) {
            return;
        }
        self.merge([LastTenant {
            engine,
            model: own.model,
            name: own.name,
            secret: own.secret,
            at_ms: later_than(last, now_ms),
        }]);
    }

    /// Records that the engine has no prompts to keep from anybody.
    pub(crate) fn clear(&self, engine: u64, now_ms: u64) {
        let records = self.records.read();
        let of_engine = records.range((engine, 0)..=(engine, u64::MAX)).map(|(_, last)| *last);
        let ended = Vec::from_iter(of_engine.filter(|last| last.name != NOBODY).map(|last| LastTenant {
            name: NOBODY,
            secret: 0,
            at_ms: later_than(Some(last), now_ms),
            ..last
        }));
        drop(records);
        if !ended.is_empty() {
            self.merge(ended);
        }
    }

    /// Whether the engine may have the stored responses of another tenant.
    pub(crate) fn has_other_author(&self, engine: u64, Author(own): Author) -> bool {
        self.has_other(!engine, own)
    }

    /// Records that the engine may store a tenant's response. The responses of earlier authors stay there.
    pub(crate) fn note_author(&self, engine: u64, Author(own): Author, now_ms: u64) {
        let several = TenantUse {
            name: SEVERAL,
            secret: SEVERAL,
            ..own
        };
        let last = self.records.read().get(&(!engine, own.model)).copied();
        if self.has_other(!engine, own) {
            self.note(!engine, several, now_ms);
        } else if last.is_none_or(|last| last.name != own.name) {
            self.note(!engine, own, now_ms);
        }
    }

    /// Records that the engine has lost its stored responses.
    pub(super) fn clear_authors(&self, engine: u64, now_ms: u64) {
        self.clear(!engine, now_ms);
    }

    pub(crate) fn all(&self) -> Vec<LastTenant> {
        self.records.read().values().copied().collect()
    }

    /// Takes over the records that are later than the known ones.
    pub(super) fn merge(&self, others: impl IntoIterator<Item = LastTenant>) {
        let mut records = self.records.write();
        for other in others {
            let key = (other.engine, other.model);
            if records
                .get(&key)
                .is_none_or(|own| (own.at_ms, own.name) < (other.at_ms, other.name))
            {
                records.insert(key, other);
                self.changed.notify_one();
            }
        }
        if let Some(excess) = records.len().checked_sub(RECORDS_MAX + 1) {
            let mut times = Vec::from_iter(records.values().map(|record| record.at_ms));
            let (_, &mut last_dropped, _) = times.select_nth_unstable(excess);
            records.retain(|_, record| record.at_ms > last_dropped);
        }
    }
}

/// A change takes effect even if the clock of another router is ahead.
fn later_than(last: Option<LastTenant>, now_ms: u64) -> u64 {
    last.map_or(now_ms, |last| now_ms.max(last.at_ms.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_tenant_of_the_model_waits_for_a_restart() {
        let [one, other] = [(); 2].map(|()| LastTenants::default());
        one.note(1, TenantUse::new("a", "of a", "m", ""), 50);
        other.merge(one.all());
        for (engine, name, salt, model, is_other) in [
            (1, "b", "of b", "m", true),
            (1, "a", "rotated", "m", false),
            (1, "renamed", "of a", "m", false),
            (1, "b", "of b", "n", false),
            (2, "b", "of b", "m", false),
        ] {
            assert_eq!(other.has_other(engine, TenantUse::new(name, salt, model, "")), is_other);
        }

        other.clear(1, 7);
        other.merge(one.all());
        one.merge(other.all());
        let next = TenantUse::new("b", "of b", "m", "");
        assert!(!one.has_other(1, next) && !other.has_other(1, next));
    }

    #[test]
    fn second_author_hides_the_responses_from_both() {
        let all = LastTenants::default();
        let authors = ["a", "b"].map(|name| Author::new(name, name));
        let are_hidden = || authors.map(|author| all.has_other_author(1, author));
        all.note_author(1, authors[0], 1);
        all.clear(1, 2);
        assert_eq!(are_hidden(), [false, true]);
        for author in authors.into_iter().rev() {
            all.note_author(1, author, 3);
            assert_eq!(are_hidden(), [true, true]);
        }
        all.clear_authors(1, 4);
        assert_eq!(are_hidden(), [false, false]);
    }

    #[test]
    fn oldest_records_give_way() {
        let (all, own) = (LastTenants::default(), TenantUse::new("a", "of a", "m", ""));
        (0..RECORDS_MAX as u64 + 2).for_each(|engine| all.note(engine, own, engine));
        assert_eq!((all.all().len(), all.all()[0].engine), (RECORDS_MAX, 2));
    }
}
