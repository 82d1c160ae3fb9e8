//! Makes the parts of a chat from the items of a body, and converts only the items that the router hasn't seen (ADR 47).
//!
//! A converter describes its work as steps. Each step is a pure function of one item's bytes, or of some parts, and its
//! results are cached under these inputs. So a chat has the same parts whatever the cache contains.

use std::cell::Cell;
use std::hash::Hash;
use std::sync::Arc;

use cairn_tokens::{Cache, Digest, Scope};
use serde_json::Value;
use smallvec::SmallVec;

use super::part::{Part, PartKind, Parts, Role};
use super::scan::{ScannedBody, tree};

/// The results of steps, for all pools and tenants. The encoders keep their token ids in it too.
pub(crate) type PartCache = Cache<Converted>;

/// A body whose chat is being read.
pub(crate) struct Source<'a> {
    pub body: &'a ScannedBody,
    cache: &'a PartCache,
    scope: Scope,
    /// The conversation is read up to this number of items.
    items_max: usize,
    /// Length of the texts in the parts that weren't cached, in bytes.
    new_bytes: Cell<usize>,
}

/// One function of a converter.
pub(super) struct Step<'a> {
    source: &'a Source<'a>,
    kind: PartKind,
    /// Stands for the scope, the function and its settings.
    name: Digest,
}

/// What a step makes of an item.
pub(super) struct Conversion {
    /// The messages or tools. `None` if only engines can render the item.
    pub values: Option<Vec<Value>>,
    /// A further fact about the item, whose meaning the step defines.
    pub is_marked: bool,
}

/// A [`Conversion`] as the cache keeps it.
#[derive(Clone, Debug)]
pub(crate) struct Converted {
    pub(super) parts: Option<SmallVec<Arc<Part>, 2>>,
    pub(super) is_marked: bool,
    /// The role of the item itself.
    pub(super) role: Role,
}

impl<'a> Source<'a> {
    /// Only bodies with the same `scope` share parts.
    pub(crate) fn new(body: &'a ScannedBody, cache: &'a PartCache, scope: Scope) -> Self {
        Self {
            body,
            cache,
            scope,
            items_max: usize::MAX,
            new_bytes: Cell::new(0),
        }
    }

    /// The same body, as if its conversation ended after this number of items.
    pub(crate) fn up_to(self, items_max: usize) -> Self {
        Self { items_max, ..self }
    }

    /// Length of the texts that steps haven't found in the cache, in bytes.
    pub(crate) fn new_bytes(&self) -> usize {
        self.new_bytes.get()
    }

    /// The items of the conversation in this member. `None` unless that is a list of objects.
    pub(super) fn conversation(&self, member: &str) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        Some(self.body.items(member)?.take(self.items_max))
    }

    /// The items of `tools`, at an API that ignores a value other than a list. `None` for a list of other values than objects.
    pub(super) fn tools(&self) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        let items = self.body.items("tools");
        let is_list = self.body.raw("tools").is_some_and(|raw| raw.starts_with(b"["));
        (items.is_some() || !is_list).then(|| items.into_iter().flatten())
    }

    /// A step that makes messages. No other function may have this `name`, and `settings` must be all that it reads besides its
    /// input.
    pub(super) fn message_step(&self, name: &str, settings: impl Hash) -> Step<'_> {
        self.step(PartKind::Message, name, settings)
    }

    /// Like [`Self::message_step`], for a step that makes tools.
    pub(super) fn tool_step(&self, name: &str, settings: impl Hash) -> Step<'_> {
        self.step(PartKind::Tool, name, settings)
    }

    fn step(&self, kind: PartKind, name: &str, settings: impl Hash) -> Step<'_> {
        Step {
            source: self,
            kind,
            name: self.scope.digest().then_value(&(kind, name, settings)),
        }
    }
}

impl Step<'_> {
    /// Converts the JSON text of one item.
    pub(super) fn convert(&self, item: &[u8], convert: impl FnOnce(Value) -> Conversion) -> Converted {
        self.convert_named(self.name.then(item), item, convert)
    }

    fn convert_named(&self, key: Digest, item: &[u8], convert: impl FnOnce(Value) -> Conversion) -> Converted {
        self.cached(key, || {
            let item = tree(item).unwrap_or_default();
            (Role::of(&item), convert(item))
        })
    }

    /// The parts that all `items` become. `None` if `convert` gives that for one of them.
    pub(super) fn convert_all<'i>(
        &self,
        items: impl IntoIterator<Item = &'i [u8]>,
        convert: impl Fn(Value) -> Option<Vec<Value>>,
    ) -> Option<Parts> {
        // With the digests out of the way, the CPU waits for the memory of several lookups at once.
        let items = Vec::from_iter(items.into_iter().map(|item| (self.name.then(item), item)));
        let mut parts = Vec::with_capacity(items.len());
        for (key, item) in items {
            parts.extend(self.convert_named(key, item, |item| convert(item).into()).parts?);
        }
        Some(Parts(parts))
    }

    /// The parts that `combine` makes of copies of others.
    pub(super) fn combine<C>(&self, parts: &[Arc<Part>], combine: C) -> impl Iterator<Item = Arc<Part>> + use<C>
    where
        C: FnOnce(Vec<Value>) -> Vec<Value>,
    {
        let numbers: SmallVec<[u8; 8], 8> = parts.iter().map(|part| part.number.to_le_bytes()).collect();
        let combined = self.cached(self.name.then(numbers.as_flattened()), || {
            let values = parts.iter().map(|part| part.json.clone()).collect();
            (Role::Other, Some(combine(values)).into())
        });
        combined.parts.into_iter().flatten()
    }

    /// Combines each run of several parts in which `is_joined` holds for all neighbours.
    pub(super) fn combine_runs(
        &self,
        parts: Parts,
        is_joined: impl Fn(&Part, &Part) -> bool,
        combine: impl Fn(Vec<Value>) -> Vec<Value>,
    ) -> Parts {
        let mut combined = Vec::with_capacity(parts.0.len());
        for run in parts.0.chunk_by(|a, b| is_joined(a, b)) {
            match run {
                [single] => combined.push(Arc::clone(single)),
                _ => combined.extend(self.combine(run, &combine)),
            }
        }
        Parts(combined)
    }

    fn cached(&self, key: Digest, make: impl FnOnce() -> (Role, Conversion)) -> Converted {
        let Source { cache, new_bytes, .. } = self.source;
        if let Some(known) = cache.read(key, Converted::clone) {
            return known;
        }

        let (role, Conversion { values, is_marked }) = make();
        let parts = values.map(|values| values.into_iter().map(|json| Part::new(json, self.kind)).collect());
        let converted = Converted { parts, is_marked, role };
        let parts = || converted.parts.iter().flatten();
        new_bytes.set(new_bytes.get() + parts().map(|part| part.size.text_bytes).sum::<usize>());

        // One image would evict the texts of many conversations.
        if !parts().any(|part| part.has_item) {
            let bytes = parts().map(|part| part.size.memory_bytes).sum::<usize>();
            cache.insert(
                self.source.scope,
                key,
                converted.clone(),
                bytes + 2 * size_of::<Converted>(),
            );
        }
        converted
    }
}

impl From<Option<Vec<Value>>> for Conversion {
    fn from(values: Option<Vec<Value>>) -> Self {
        Self {
            values,
            is_marked: false,
        }
    }
}
