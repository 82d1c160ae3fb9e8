//! What all connections of a tier share, and the commands on keys.

use std::io;
use std::sync::Arc;

use cairn_net::security::Credentials;

use crate::filter::PublishedFilter;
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
    /// The users.
    pub users: Arc<Users>,
    /// Certificate of the port for engines. `None`: it doesn't use TLS.
    pub tls: Option<Credentials>,
    /// The tiers of other hosts.
    pub siblings: Arc<Siblings>,
    /// The filter of each user's keys.
    pub filters: Vec<PublishedFilter>,
    /// Metrics.
    pub metrics: Metrics,
    /// The port for engines, as `INFO` reports it.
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
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
}

/// The reply to `GET`.
pub enum Got {
    /// The value.
    Value(Arc<Value>),
    /// There is none.
    Missing,
    /// There is none, although `EXISTS` returned 1. The client may wait forever for the value, so the connection has to be
    /// closed.
    Broken,
}

impl Tier {
    /// The values of a user.
    pub fn values(&self, user: UserId) -> &Partition {
        self.store.of(user)
    }

    /// `EXISTS`: if true, the value stays until it is read or the lease expires.
    pub async fn exists(&self, user: UserId, name: &[u8]) -> bool {
        let outcome = match self.values(user).find(user, name, self.store.now()) {
            Lookup::Leased => Outcome::Found,
            Lookup::NoLease => Outcome::NoLease,
            // The value is fetched now, because the sibling may be gone when the client reads it.
            Lookup::Missing => match self.siblings.fetch(user, name).await {
                None => Outcome::NotFound,
                Some(value) => match self.keep(user, name, Arc::new(value), true) {
                    true => Outcome::FoundOnSibling,
                    false => Outcome::NoLease,
                },
            },
        };
        self.metrics.count(user, outcome);
        matches!(outcome, Outcome::Found | Outcome::FoundOnSibling)
    }

    /// `GET`.
    pub async fn get(&self, user: UserId, name: &[u8]) -> Got {
        let (outcome, got) = match self.values(user).read(user, name, self.store.now()) {
            Read::Found(value) => (Outcome::Sent, Got::Value(value)),
            missing => match self.siblings.fetch(user, name).await {
                Some(value) => {
                    let value = Arc::new(value);
                    self.keep(user, name, value.clone(), false);
                    (Outcome::SentFromSibling, Got::Value(value))
                }
                None if matches!(missing, Read::Broken) => (Outcome::Broken, Got::Broken),
                None => (Outcome::Missing, Got::Missing),
            },
        };
        self.metrics.count(user, outcome);
        if let Got::Value(value) = &got {
            self.metrics.sent(user, value.len());
        }
        got
    }

    /// Stores a value of a sibling.
    fn keep(&self, user: UserId, name: &[u8], value: Arc<Value>, leased: bool) -> bool {
        self.values(user).store(user, name, value, leased, self.store.now()) == Stored::Kept
    }

    /// Whether a value of `len` bytes may be stored. Checked before it is received.
    ///
    /// # Errors
    /// Says why not.
    pub fn check_set(&self, user: UserId, name: &[u8], len: usize) -> Result<(), SetError> {
        let max = self
            .store
            .memory
            .value_max()
            .min(self.values(user).value_max(name.len()));
        let stored = self.values(user).peek(user, name).map(|value| value.len());
        let error = match stored {
            _ if len > max => SetError::TooLarge { len, max },
            Some(stored) if stored != len => SetError::Length { stored, new: len },
            Some(_) | None => return Ok(()),
        };
        self.metrics.count(user, Outcome::Rejected);
        Err(error)
    }

    /// `SET`: stores a received value.
    ///
    /// # Errors
    /// Another client has stored a value of another length since it was checked.
    pub fn set(&self, user: UserId, name: &[u8], value: Value) -> Result<(), SetError> {
        let new = value.len();
        self.metrics.received(user, new);
        let now = self.store.now();
        let (outcome, result) = match self.values(user).store(user, name, Arc::new(value), false, now) {
            Stored::Kept => (Outcome::Stored, Ok(())),
            Stored::NotKept => (Outcome::NotAdmitted, Ok(())),
            Stored::OtherLength(stored) => (Outcome::Rejected, Err(SetError::Length { stored, new })),
        };
        self.metrics.count(user, outcome);
        result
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
            .ok_or("WRONGPASS invalid username-password pair or user is disabled.")
    }
}

/// The error that ends a connection after [`Got::Broken`].
pub fn broken_lease() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "a value was evicted after EXISTS had found it; raise lease_ms or memory_mib if this happens often",
    )
}
