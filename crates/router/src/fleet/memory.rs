//! State that a router keeps while engines are unavailable: the names of models and adapters, the adapters that
//! operators have loaded, their [paths](super::adapter_history), and the [engines' last tenants](super::last_tenants).
//!
//! Routers exchange the loaded adapters, and each router writes everything to its data directory. A retired name is kept like an
//! unloaded adapter, so that the other routers learn of it in the same way.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_proto::v1::{KeptAdapter, LastTenant};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::adapter_history::AdapterHistory;
use super::last_tenants::LastTenants;
use crate::config::Config;

/// Name of the file in the data directory.
const FILE: &str = "memory.json";
/// Version of the file's format.
const VERSION: u32 = 1;
/// A model without engines, and that an adapter was unloaded, are remembered for a week.
const REMEMBERED_MS: u64 = 7 * 24 * 3_600_000;
/// The time at which a model had engines is renewed this often.
const RENEWED_MS: u64 = 3_600_000;
/// Maximum number of models, and of the adapters that engines have listed.
const MODELS_MAX: usize = 4_096;
/// Maximum size of all adapters' names and requests together: a few thousand adapters, and half of a router's notes.
const ADAPTER_BYTES_MAX: usize = cairn_proto::limits::NOTES_BYTES_MAX / 2;
/// An adapter's size in a message in bytes, without the strings.
const ADAPTER_OVERHEAD_BYTES: usize = 32;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    version: u32,
    /// For each model name, the pool and the last time with engines, in ms since the Unix epoch.
    models: BTreeMap<String, (String, u64)>,
    /// By pool and name: the request that loads the adapter, or nothing after an unload; and the time of the operator's call.
    adapters: BTreeMap<String, BTreeMap<String, (String, u64)>>,
    /// By pool: the adapters that its engines listed when they last ran.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    listed_adapters: BTreeMap<String, Vec<String>>,
    /// The pool and the name of each of the `adapters` whose call was a reload.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    reloads: BTreeSet<(String, String)>,
    /// The fields of each [`LastTenant`], in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    last_tenants: Vec<[u64; 5]>,
    /// See [`AdapterHistory::rows`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    adapter_paths: Vec<[u64; 3]>,
    /// See [`Memory::unknown_before_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unknown_before_ms: Option<u64>,
}

/// The memory of one router.
#[derive(Default)]
pub(crate) struct Memory {
    pub last_tenants: Arc<LastTenants>,
    pub(super) adapter_history: Arc<AdapterHistory>,
    has_index: bool,
    stored: Mutex<Stored>,
    /// The file's path and contents.
    file: Mutex<Option<(PathBuf, Stored)>>,
    /// The names in the file that no engine has served since the router's start.
    inherited: Mutex<BTreeSet<String>>,
}

impl Memory {
    /// `changed` is notified when something new has to be saved.
    pub(super) fn new(changed: Arc<Notify>, config: &Config, now_ms: u64) -> Self {
        Self {
            has_index: !config.index.is_empty(),
            stored: Mutex::new(Stored {
                unknown_before_ms: Some(now_ms),
                ..Stored::default()
            }),
            last_tenants: Arc::new(LastTenants::new(changed)),
            ..Self::default()
        }
    }

    /// Reads the file in `data_dir`, and writes there from now on. A file that can't be read is left unchanged.
    pub(crate) fn open(&self, data_dir: &str) {
        if data_dir.is_empty() {
            return;
        }
        let path = Path::new(data_dir).join(FILE);
        match read(&path) {
            Ok(None) => {
                // Routers without an index couldn't agree on the time, and would never share an adapter's blocks.
                if !self.has_index {
                    self.stored.lock().unknown_before_ms = None;
                }
                *self.file.lock() = Some((path, Stored::default()));
            }
            Ok(Some(stored)) => {
                self.stored.lock().clone_from(&stored);
                self.adapter_history.restore(&stored.adapter_paths);
                let rows = stored.last_tenants.iter();
                self.last_tenants
                    .merge(rows.map(|&[engine, model, name, secret, at_ms]| LastTenant {
                        engine,
                        model,
                        name,
                        secret,
                        at_ms,
                    }));
                *self.inherited.lock() = stored.models.keys().cloned().collect();
                *self.file.lock() = Some((path, stored));
            }
            Err(problem) => tracing::warn!(
                problem,
                path = %path.display(),
                "the known models and adapters can't be read and won't be saved; move the file away and restart the router"
            ),
        }
    }

    /// Writes the file if something has changed.
    pub(crate) fn save(&self) {
        let records = self.last_tenants.all().into_iter();
        let rows = records.map(|last| [last.engine, last.model, last.name, last.secret, last.at_ms]);
        self.stored.lock().last_tenants = rows.collect();
        self.stored.lock().adapter_paths = self.adapter_history.rows();

        let mut file = self.file.lock();
        let Some((path, saved)) = file.as_mut().filter(|(_, saved)| *saved != *self.stored.lock()) else {
            return;
        };
        saved.clone_from(&self.stored.lock());
        let bytes = serde_json::to_vec(&Stored {
            version: VERSION,
            ..saved.clone()
        })
        .unwrap_or_default();
        if let Err(error) = cairn_net::own_file::replace(path, &[&bytes]) {
            tracing::warn!(%error, path = %path.display(), "can't save the known models and adapters");
        }
    }

    /// Records the names that are `served` now, each with its pool. Returns all known names with their pools.
    pub(crate) fn names<'a>(
        &self,
        now_ms: u64,
        served: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> HashMap<String, String> {
        let stored = &mut *self.stored.lock();
        stored.forget_retired();
        stored
            .models
            .retain(|_, (_, at)| now_ms.saturating_sub(*at) < REMEMBERED_MS);
        let mut inherited = self.inherited.lock();
        for (name, pool) in served {
            inherited.remove(name);
            let is_due = match stored.models.get(name) {
                Some((known, at)) => known != pool || now_ms.saturating_sub(*at) > RENEWED_MS,
                None => stored.models.len() < MODELS_MAX,
            };
            if is_due {
                stored.models.insert(name.to_owned(), (pool.to_owned(), now_ms));
            }
        }
        let mut names = HashMap::new();
        for (pool, adapters) in &mut stored.adapters {
            adapters.retain(|_, (request, at)| !request.is_empty() || now_ms.saturating_sub(*at) < REMEMBERED_MS);
            let loaded = adapters.iter().filter(|(_, (request, _))| !request.is_empty());
            names.extend(loaded.map(|(name, _)| (name.clone(), pool.clone())));
        }
        stored.adapters.retain(|_, adapters| !adapters.is_empty());
        names.extend(
            stored
                .models
                .iter()
                .map(|(name, (pool, _))| (name.clone(), pool.clone())),
        );
        names
    }

    /// Forgets the names that only an earlier run of the router has seen. Returns whether there were any.
    pub(crate) fn forget_inherited(&self) -> bool {
        let inherited = std::mem::take(&mut *self.inherited.lock());
        let stored = &mut *self.stored.lock();
        stored.models.retain(|name, _| !inherited.contains(name));
        stored.adapters.retain(|pool, _| !inherited.contains(pool));
        stored.reloads.retain(|(pool, _)| !inherited.contains(pool));
        !inherited.is_empty()
    }

    /// Has all routers forget a name of a pool. The pool's own name stands for all its names and adapters. Returns `false`
    /// if there is no room.
    pub(crate) fn retire(&self, pool: &str, name: &str, now_ms: u64) -> bool {
        let loaded = self.adapters().into_iter();
        let loaded = loaded.filter(|adapter| name == pool && adapter.pool == pool);
        let mut names = loaded.map(|adapter| adapter.name).chain([name.to_owned()]);
        names.all(|name| {
            self.set_adapter(KeptAdapter {
                pool: pool.to_owned(),
                name,
                at_ms: now_ms,
                ..KeptAdapter::default()
            })
        })
    }

    /// Records the adapters that the engines of `running` pools list. Returns the adapters of all known pools.
    pub(crate) fn listed_adapters<'a>(
        &self,
        running: impl Iterator<Item = (&'a str, BTreeSet<&'a str>)>,
    ) -> BTreeMap<String, Vec<String>> {
        let Stored {
            models,
            listed_adapters: listed,
            ..
        } = &mut *self.stored.lock();
        let mut count: usize = listed.values().map(Vec::len).sum();
        for (pool, adapters) in running {
            count -= listed.remove(pool).map_or(0, |old| old.len());
            let room = MODELS_MAX.saturating_sub(count);
            let adapters: Vec<String> = adapters.into_iter().take(room).map(str::to_owned).collect();
            count += adapters.len();
            listed.insert(pool.to_owned(), adapters);
        }
        listed.retain(|pool, adapters| models.contains_key(pool) && !adapters.is_empty());
        listed.clone()
    }

    /// All adapters, including unloaded adapters.
    pub(crate) fn adapters(&self) -> Vec<KeptAdapter> {
        let stored = self.stored.lock();
        let mut all = Vec::new();
        for (pool, adapters) in &stored.adapters {
            all.extend(adapters.iter().map(|(name, (request, at_ms))| KeptAdapter {
                pool: pool.clone(),
                name: name.clone(),
                request: request.clone(),
                at_ms: *at_ms,
                is_reload: stored.reloads.contains(&(pool.clone(), name.clone())),
            }));
        }
        all
    }

    /// Records an operator's call. The call takes effect even if the clock of another router is ahead. Returns `false`
    /// if there is no room.
    pub(crate) fn set_adapter(&self, mut adapter: KeptAdapter) -> bool {
        let known = self.stored.lock().time_of(&adapter);
        adapter.is_reload |= known.is_some();
        adapter.at_ms = adapter.at_ms.max(known.map_or(0, |at| at.saturating_add(1)));
        self.merge(vec![adapter])
    }

    /// The time before which the operators' calls are unknown, in ms since the Unix epoch: the start of the first router whose memory
    /// has reached this one. `None` if no call counts as lost.
    pub(crate) fn unknown_before_ms(&self) -> Option<u64> {
        self.stored.lock().unknown_before_ms
    }

    /// Takes over the calls that another router knows, and so its [time](Memory::unknown_before_ms) if that is earlier. Returns whether
    /// anything has changed.
    pub(super) fn merge_notes(&self, adapters: Vec<KeptAdapter>, others_ms: Option<u64>) -> bool {
        // The calls come first, so that no fleet has the earlier time without them.
        let has_calls = self.merge(adapters);

        let own_ms = &mut self.stored.lock().unknown_before_ms;
        let is_earlier = others_ms < *own_ms;
        if is_earlier {
            *own_ms = others_ms;
        }
        has_calls || is_earlier
    }

    /// Takes over the entries that are later than the known entries. Returns whether there were any.
    pub(crate) fn merge(&self, adapters: Vec<KeptAdapter>) -> bool {
        let mut stored = self.stored.lock();
        let size =
            |pool: &str, name: &str, request: &str| pool.len() + name.len() + request.len() + ADAPTER_OVERHEAD_BYTES;
        let pools = stored.adapters.iter();
        let sizes = pools.flat_map(|(pool, all)| all.iter().map(move |(name, (request, _))| size(pool, name, request)));
        let (mut bytes, mut has_changed): (usize, bool) = (sizes.sum(), false);
        for adapter in adapters {
            let known = stored.time_of(&adapter);
            let added = size(&adapter.pool, &adapter.name, &adapter.request);
            let fits = bytes + added <= ADAPTER_BYTES_MAX || (known.is_some() && adapter.request.is_empty());
            if !fits || known.is_some_and(|at| at > adapter.at_ms) {
                continue;
            }
            let key = (adapter.pool.clone(), adapter.name.clone());
            let is_later = known != Some(adapter.at_ms);
            if adapter.is_reload && !adapter.request.is_empty() {
                has_changed |= stored.reloads.insert(key);
            } else if is_later {
                stored.reloads.remove(&key);
            }
            if is_later {
                let of_pool = stored.adapters.entry(adapter.pool).or_default();
                of_pool.insert(adapter.name, (adapter.request, adapter.at_ms));
                (bytes, has_changed) = (bytes + added, true);
            }
        }
        has_changed
    }
}

impl Stored {
    /// Forgets the models that were retired after they last had engines.
    fn forget_retired(&mut self) {
        self.models.retain(|name, (pool, served_ms)| {
            let entries = [name, &*pool].map(|name| self.adapters.get(&*pool)?.get(name));
            let mut entries = entries.into_iter().flatten();
            !entries.any(|(request, at_ms)| request.is_empty() && *at_ms >= *served_ms)
        });
    }

    fn time_of(&self, adapter: &KeptAdapter) -> Option<u64> {
        Some(self.adapters.get(&adapter.pool)?.get(&adapter.name)?.1)
    }
}

/// `None` if there is no file.
fn read(path: &Path) -> Result<Option<Stored>, String> {
    let file = match std::fs::File::open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|error| error.to_string())?,
    };
    let bounded = std::io::BufReader::new(std::io::Read::take(file, 16 << 20));
    let stored: Stored = serde_json::from_reader(bounded).map_err(|error| error.to_string())?;
    match stored.version {
        VERSION => Ok(Some(stored)),
        other => Err(format!("it has version {other}, which a later release wrote")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adapter(request: &str, at_ms: u64) -> KeptAdapter {
        KeptAdapter {
            pool: "p".into(),
            name: "sql".into(),
            request: request.into(),
            at_ms,
            is_reload: false,
        }
    }

    #[test]
    fn load_after_any_call_is_a_reload_for_all_routers() {
        let [one, other] = [(); 2].map(|()| Memory::default());
        assert!(one.set_adapter(adapter("{}", 5)) && !one.adapters()[0].is_reload);
        assert!(one.set_adapter(adapter("", 6)) && one.set_adapter(adapter("{}", 7)));
        // A router of the last release passes the entry on without the flag.
        assert!(other.merge(vec![adapter("{}", 7)]) && other.merge(one.adapters()));
        assert!(!other.merge(vec![adapter("{}", 7)]) && other.adapters()[0].is_reload);
    }

    #[test]
    fn routers_agree_on_the_earliest_memory() {
        let [first, second] = [5, 9].map(|now_ms| Memory::new(Arc::default(), &Config::default(), now_ms));
        let hears = |own: &Memory, other: &Memory| own.merge_notes(other.adapters(), other.unknown_before_ms());
        assert!(!hears(&first, &second) && hears(&second, &first));
        assert_eq!(second.unknown_before_ms(), Some(5));

        assert!(second.merge_notes(Vec::new(), None) && hears(&first, &second));
        assert_eq!(first.unknown_before_ms(), None);
    }

    #[test]
    fn later_entry_holds_and_an_operators_call_is_always_later() {
        let memory = Memory::default();
        assert!(memory.merge(vec![adapter("{}", 500)]) && !memory.merge(vec![adapter("", 499)]));
        assert!(memory.set_adapter(adapter("", 7)));
        assert_eq!(memory.adapters(), [adapter("", 501)]);
        assert!(!memory.set_adapter(adapter(&"x".repeat(ADAPTER_BYTES_MAX), 600)));
    }

    #[test]
    fn retired_pool_is_forgotten_by_all_until_it_is_served_again() {
        let served = || [("p", "p"), ("chat", "p"), ("q", "q")].into_iter();
        let [one, other] = [(); 2].map(|()| Memory::default());
        for memory in [&one, &other] {
            memory.merge(vec![adapter("{}", 5)]);
            assert_eq!(memory.names(10, served()).len(), 4);
        }
        assert!(one.retire("p", "chat", 15));
        assert_eq!(one.names(16, std::iter::empty()).len(), 3);
        assert!(one.retire("p", "p", 20) && other.merge(one.adapters()));
        for memory in [&one, &other] {
            assert_eq!(Vec::from_iter(memory.names(30, std::iter::empty()).into_keys()), ["q"]);
            memory.names(40, served());
            assert_eq!(memory.names(50, std::iter::empty()).len(), 3);
        }
    }

    #[test]
    fn first_version_of_the_file_opens_and_models_expire() {
        let directory = tempfile::tempdir().unwrap();
        let golden = r#"{"version":1,"models":{"m":["p",1000]},"adapters":{"p":{"sql":["{}",5]}}}"#;
        std::fs::write(directory.path().join(FILE), golden).unwrap();
        let memory = Memory::default();
        memory.open(directory.path().to_str().unwrap());
        assert_eq!(memory.names(2_000, std::iter::empty()).len(), 2);
        assert_eq!(
            memory
                .names(1_000 + REMEMBERED_MS, std::iter::empty())
                .into_keys()
                .collect::<Vec<_>>(),
            ["sql"]
        );
        memory.save();
        let saved = std::fs::read_to_string(directory.path().join(FILE)).unwrap();
        assert_eq!(saved, golden.replace(r#""m":["p",1000]"#, ""));
    }
}
