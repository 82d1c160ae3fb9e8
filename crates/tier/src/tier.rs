//! What all connections of a tier share, and the commands on keys.

use std::sync::Arc;

use cairn_net::security::Credentials;

use crate::filter::PublishedFilter;
use crate::lmcache::{self, Client};
use crate::memory::Value;
use crate::metrics::{Metrics, Outcome};
use crate::partition::{Lookup, Partition, Read, Stored, UserId};
use crate::siblings::Siblings;
use crate::store::Store;
use crate::users::Users;

/// A running tier.
pub struct Tier {
    /// Identifies the process.
    pub instance: String,
    /// The values.
    pub store: Store,
    pub users: Arc<Users>,
    /// Certificate of the port for engines. `None`: the port doesn't use TLS.
    pub tls: Option<Credentials>,
    /// The tiers of other hosts.
    pub siblings: Arc<Siblings>,
    /// The filter of each user's keys.
    pub filters: Vec<PublishedFilter>,
    pub metrics: Metrics,
    /// The port for engines, as reported by `INFO`.
    pub port: u16,
}

/// Why a value isn't stored.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    /// A stored value has another length. Some clients read as many bytes as they expect, whatever the reply says.
    #[error(
        "ERR the key has a value of {stored} bytes, and the new one has {new}; values never change their length here, because \
         clients that expect the old length would misread it; DEL the key first, or give each engine configuration its own keys"
    )]
    Length {
        /// Length of the stored value.
        stored: usize,
        /// Length of the rejected value.
        new: usize,
    },
    /// The value doesn't fit.
    #[error(
        "ERR the value has {len} bytes, but this tier stores at most {max}; raise memory_mib, or store smaller chunks"
    )]
    TooLarge {
        /// Length of the value in bytes.
        len: usize,
        /// The limit.
        max: usize,
    },
}

impl Tier {
    pub fn values(&self, user: UserId) -> &Partition {
        self.store.of(user)
    }

    /// `EXISTS`: if true, the value stays until it is read or the lease expires.
    pub async fn exists(&self, user: UserId, name: &[u8], client: Client) -> bool {
        let outcome = match self.values(user).find(user, name, client, self.store.now()) {
            Lookup::Leased => Outcome::Found,
            Lookup::NoLease => Outcome::NoLease,
            // The value is fetched now, because the sibling may be gone when the client reads.
            Lookup::Missing => match self.copy(user, name, Some(client)).await {
                None => Outcome::NotFound,
                Some((_, Stored::Kept)) => Outcome::FoundOnSibling,
                Some((_, Stored::NotKept | Stored::OtherLength(_))) => Outcome::NoLease,
            },
        };
        self.metrics.count(user, outcome);
        matches!(outcome, Outcome::Found | Outcome::FoundOnSibling)
    }

    /// `GET`.
    pub async fn get(&self, user: UserId, name: &[u8], client: Client) -> Option<Arc<Value>> {
        let (outcome, value) = match self.values(user).read(user, name, client, self.store.now()) {
            Read::Found(value) => (Outcome::Sent, Some(value)),
            missing => match self.copy(user, name, None).await {
                Some((value, _)) => (Outcome::SentFromSibling, Some(value)),
                None if matches!(missing, Read::Broken) => (Outcome::Broken, None),
                None => (Outcome::Missing, None),
            },
        };
        self.metrics.count(user, outcome);
        value.inspect(|value| self.metrics.sent(user, value.len()))
    }

    /// Gets a value from a sibling and stores it, with a lease for `reader`. The metadata of a pair comes only with the
    /// content.
    async fn copy(&self, user: UserId, name: &[u8], reader: Option<Client>) -> Option<(Arc<Value>, Stored)> {
        let keep = |name: &[u8], value: Value, reader| {
            let value = Arc::new(value);
            let stored = self
                .values(user)
                .store(user, name, value.clone(), reader, self.store.now());
            (value, stored)
        };
        let Some(content_name) = lmcache::content_of(name) else {
            return Some(keep(name, self.siblings.fetch(user, name).await?, reader));
        };
        let (metadata, content) = tokio::join!(
            self.siblings.fetch(user, name),
            self.siblings.fetch(user, &content_name)
        );
        let metadata = metadata?;
        // Whoever wants the metadata reads the content next.
        let (_, stored) = keep(&content_name, content?, reader.or(Some(Client::Ordinary)));
        (stored == Stored::Kept).then(|| keep(name, metadata, None))
    }

    /// Whether a value of `len` bytes may be stored. Checked before the value is received.
    ///
    /// # Errors
    /// Says why not.
    pub fn check_set(&self, user: UserId, name: &[u8], len: usize) -> Result<(), SetError> {
        let max = self.store.memory.value_max().min(self.values(user).value_max(name));
        let stored = self.values(user).peek(user, name).map(|value| value.len());
        let error = match stored {
            _ if len > max => SetError::TooLarge { len, max },
            Some(stored) if stored != len => SetError::Length { stored, new: len },
            Some(_) | None => return Ok(()),
        };
        Err(self.reject(user, name, error))
    }

    fn reject(&self, user: UserId, name: &[u8], error: SetError) -> SetError {
        if lmcache::is_from_engine(name) {
            self.values(user).dispute(user, name);
        }
        // Some clients never see the error.
        let count = self.metrics.count(user, Outcome::Rejected);
        if count.is_power_of_two() {
            tracing::warn!(count, %error, "rejected a value");
        }
        error
    }

    /// `SET`: stores a received value.
    ///
    /// # Errors
    /// Another client has stored a value of another length since the check.
    pub fn set(&self, user: UserId, name: &[u8], value: Value) -> Result<(), SetError> {
        let new = value.len();
        self.metrics.received(user, new);
        let now = self.store.now();
        let outcome = match self.values(user).store(user, name, Arc::new(value), None, now) {
            Stored::Kept => Outcome::Stored,
            Stored::NotKept => Outcome::NotAdmitted,
            Stored::OtherLength(stored) => return Err(self.reject(user, name, SetError::Length { stored, new })),
        };
        self.metrics.count(user, outcome);
        Ok(())
    }

    /// Checks a name and a password.
    ///
    /// # Errors
    /// The error for the client.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Result<UserId, &'static str> {
        if self.users.anonymous().is_some() {
            return Err(
                "ERR AUTH called without any password configured for the default user; remove the password from the client, or \
                 add a [[user]] section to the tier's configuration",
            );
        }
        self.users
            .authenticate(name, password)
            // LMCache 0.5.6 and 0.5.7 pass the two to Valkey's client library in the wrong order.
            .or_else(|| self.users.authenticate(password, name))
            .ok_or("WRONGPASS invalid username-password pair or user is disabled.")
    }
}
