//! All metrics of the tier. Users come from the configuration, so the number of label values is bounded.

use cairn_telemetry::SharedRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Unit;

use crate::lmcache::NativeClients;
use crate::partition::UserId;
use crate::siblings::Siblings;
use crate::store::Store;

/// How a command on a key ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// `EXISTS` found and leased a value.
    Found,
    /// `EXISTS` got the value from a sibling.
    FoundOnSibling,
    /// `EXISTS` found no value.
    NotFound,
    /// `EXISTS` reported a value as missing, because the value can't be leased.
    NoLease,
    /// `GET` sent a value.
    Sent,
    /// `GET` got the value from a sibling and sent it.
    SentFromSibling,
    /// `GET` found no value.
    Missing,
    /// `GET` found no value although `EXISTS` had.
    Broken,
    /// `SET` stored a value.
    Stored,
    /// `SET` stored no value, because others are worth more.
    NotAdmitted,
    /// `SET` was rejected, because the value has another length than the stored value, or is too large.
    Rejected,
}

impl Outcome {
    const ALL: [Self; 11] = [
        Self::Found,
        Self::FoundOnSibling,
        Self::NotFound,
        Self::NoLease,
        Self::Sent,
        Self::SentFromSibling,
        Self::Missing,
        Self::Broken,
        Self::Stored,
        Self::NotAdmitted,
        Self::Rejected,
    ];

    fn labels(self) -> (&'static str, &'static str) {
        match self {
            Self::Found => ("exists", "hit"),
            Self::FoundOnSibling => ("exists", "sibling"),
            Self::NotFound => ("exists", "miss"),
            Self::NoLease => ("exists", "no_lease"),
            Self::Sent => ("get", "hit"),
            Self::SentFromSibling => ("get", "sibling"),
            Self::Missing => ("get", "miss"),
            Self::Broken => ("get", "broken_lease"),
            Self::Stored => ("set", "stored"),
            Self::NotAdmitted => ("set", "not_admitted"),
            Self::Rejected => ("set", "rejected"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CommandLabels {
    user: String,
    command: &'static str,
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct UserLabel {
    user: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

struct UserMetrics {
    outcomes: [Counter; Outcome::ALL.len()],
    received: Counter,
    sent: Counter,
    keys: Gauge,
    bytes: Gauge,
    evictions: Counter,
}

/// The tier's metrics.
pub struct Metrics {
    users: Vec<UserMetrics>,
    /// Open connections of clients.
    pub connections: Gauge,
    /// Open connections of LMCache's native client.
    pub native: NativeClients,
    leases: Gauge,
    siblings: Family<StateLabel, Gauge>,
}

impl Metrics {
    /// Creates and registers all metrics.
    pub fn register(registry: &SharedRegistry, users: &[String], capacity: u64) -> Self {
        let commands = Family::<CommandLabels, Counter>::default();
        let received = Family::<UserLabel, Counter>::default();
        let sent = Family::<UserLabel, Counter>::default();
        let keys = Family::<UserLabel, Gauge>::default();
        let bytes = Family::<UserLabel, Gauge>::default();
        let evictions = Family::<UserLabel, Counter>::default();
        let (connections, leases, memory) = (Gauge::default(), Gauge::default(), Gauge::<i64>::default());
        let siblings = Family::<StateLabel, Gauge>::default();
        let native = Family::<[(&str, &str); 1], Gauge>::default();
        memory.set(clamp(capacity));
        registry.with(|r| {
            r.register(
                "cairn_tier_commands",
                "EXISTS, GET and SET by user and result. sibling: the value came from another host; no_lease: reported as missing, \
                 because too many values are reserved for readers; broken_lease: evicted after EXISTS had found it",
                commands.clone(),
            );
            let unit = || Unit::Bytes;
            r.register_with_unit("cairn_tier_received", "Bytes of received values", unit(), received.clone());
            r.register_with_unit("cairn_tier_sent", "Bytes of sent values", unit(), sent.clone());
            r.register("cairn_tier_keys", "Stored values", keys.clone());
            r.register_with_unit(
                "cairn_tier_stored",
                "Memory of stored values, with all overhead",
                unit(),
                bytes.clone(),
            );
            r.register_with_unit("cairn_tier_memory", "Configured memory for values", unit(), memory);
            r.register("cairn_tier_evictions", "Values removed to make space", evictions.clone());
            r.register(
                "cairn_tier_leases",
                "Values that aren't evicted because EXISTS found them and GET hasn't read them yet",
                leases.clone(),
            );
            r.register("cairn_tier_connections", "Open connections of clients", connections.clone());
            r.register(
                "cairn_tier_native_connections",
                "Open connections of LMCache's native client, which isn't safe. resp_url: in an engine; resp_adapter: in LMCache's server",
                native.clone(),
            );
            r.register("cairn_tier_siblings", "Tiers of other hosts by state", siblings.clone());
        });
        let users = users.iter().map(|user| {
            let label = UserLabel { user: user.clone() };
            UserMetrics {
                outcomes: Outcome::ALL.map(|outcome| {
                    let (command, result) = outcome.labels();
                    let user = user.clone();
                    commands.get_or_create_owned(&CommandLabels { user, command, result })
                }),
                received: received.get_or_create_owned(&label),
                sent: sent.get_or_create_owned(&label),
                keys: keys.get_or_create_owned(&label),
                bytes: bytes.get_or_create_owned(&label),
                evictions: evictions.get_or_create_owned(&label),
            }
        });
        Self {
            users: users.collect(),
            connections,
            native: NativeClients {
                resp_url: native.get_or_create_owned(&[("client", "resp_url")]),
                resp_adapter: native.get_or_create_owned(&[("client", "resp_adapter")]),
            },
            leases,
            siblings,
        }
    }

    /// Counts a command. Returns how many have ended in this way.
    pub fn count(&self, user: UserId, outcome: Outcome) -> u64 {
        self.users[usize::from(user)].outcomes[outcome as usize].inc() + 1
    }

    /// Counts a value that was received from a client.
    pub fn received(&self, user: UserId, len: usize) {
        self.users[usize::from(user)].received.inc_by(len as u64);
    }

    /// Counts a value that was sent to a client.
    pub fn sent(&self, user: UserId, len: usize) {
        self.users[usize::from(user)].sent.inc_by(len as u64);
    }

    /// How often a command of a user ended in this way.
    pub fn get(&self, user: UserId, outcome: Outcome) -> u64 {
        self.users[usize::from(user)].outcomes[outcome as usize].get()
    }

    /// Reads the state of the store and of the siblings.
    pub fn update(&self, store: &Store, siblings: &Siblings) {
        for (user, metrics) in (0..).zip(&self.users) {
            let usage = store.of(user).usage(user);
            metrics.keys.set(clamp(usage.keys));
            metrics.bytes.set(clamp(usage.bytes));
            let counted = metrics.evictions.get();
            metrics.evictions.inc_by(usage.evictions.saturating_sub(counted));
        }
        let leases: usize = store.partitions().map(|partition| partition.leases(store.now())).sum();
        self.leases.set(clamp(leases as u64));
        let (known, up) = siblings.count();
        for (state, count) in [("up", up), ("down", known.saturating_sub(up))] {
            self.siblings
                .get_or_create(&StateLabel { state })
                .set(clamp(count as u64));
        }
    }
}

fn clamp(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
