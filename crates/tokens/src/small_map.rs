//! Small maps for templates, which find keys by linear search instead of hashing.
//!
//! A message has two or three keys, and a prompt has about a dozen variables. Hashing keys with the standard library's
//! keyed hash took a quarter of the rendering time.

use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectRepr};

/// Maximum number of keys; larger maps are hashed.
const KEYS_MAX: usize = 16;

/// Key-value pairs in insertion order, with unique keys.
#[derive(Debug, Clone)]
pub(crate) struct SmallMap(pub Vec<(Value, Value)>);

impl SmallMap {
    pub fn find(&self, key: &str) -> Option<Value> {
        let mut pairs = self.0.iter();
        pairs
            .find(|(known, _)| known.as_str() == Some(key))
            .map(|(_, value)| value.clone())
    }

    pub fn keys(&self) -> Enumerator {
        Enumerator::Values(self.0.iter().map(|(key, _)| key.clone()).collect())
    }
}

impl Object for SmallMap {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Map
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.find(key.as_str()?)
    }

    fn get_value_by_str(self: &Arc<Self>, key: &str) -> Option<Value> {
        self.find(key)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.keys()
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.0.len())
    }
}

/// The keys and values of a small map from [`mapping`]; `None` for any other value.
pub(crate) fn pairs_of(value: &Value) -> Option<&[(Value, Value)]> {
    value.downcast_object_ref::<SmallMap>().map(|map| &map.0[..])
}

/// Builds a map for a template. If a key is repeated, the last value counts, at the position of the first.
pub(crate) fn mapping<'a>(pairs: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let mut rest = pairs.into_iter();
    let mut pairs: Vec<(Value, Value)> = Vec::with_capacity(rest.size_hint().0.min(KEYS_MAX));
    while pairs.len() < KEYS_MAX {
        let Some((key, value)) = rest.next() else {
            return Value::from_object(SmallMap(pairs));
        };
        match pairs.iter_mut().find(|(known, _)| known.as_str() == Some(key)) {
            Some((_, old)) => *old = value,
            None => pairs.push((Value::from(key), value)),
        }
    }
    let more = rest.map(|(key, value)| (Value::from(key), value));
    Value::from_pairs(pairs.into_iter().chain(more))
}

#[cfg(test)]
mod tests {
    use super::*;
    use minijinja::Environment;

    const KEYS: [&str; 24] = [
        "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t", "u", "v",
        "w", "x",
    ];

    /// Every operation that a template can apply to a map.
    const USES: &str = "{{ m }} {{ m.b }} {{ m['c'] }} {{ m.none is defined }} {{ 'a' in m }} {{ 7 in m }} {{ m | length }} \
        {{ m is mapping }} {{ m is iterable }} {{ m | tojson }} {{ m == n }} {{ n == m }} {{ m == {'a': 1} }} {% for k, v in m | items \
        %}{{ k }}{{ v }}{% endfor %} {% for k in m %}{{ k }}{% endfor %} {{ m | list }} {{ m | dictsort }} {{ (m | bool) }} {{ m[7] is \
        defined }} {{ m < n }} {{ [m, n] | unique | length }} {{ dict(m, z=1) }}";

    #[test]
    fn small_map_behaves_like_hashed_map_in_templates() {
        let environment = Environment::new();
        for keys in 0..KEYS.len() {
            let pairs = || {
                let twice = [("b", Value::from("again"))];
                let pairs = KEYS[..keys].iter().enumerate().map(|(i, key)| (*key, Value::from(i)));
                pairs.chain(twice.into_iter().filter(move |_| keys > 4))
            };
            let render = |m: Value, n: Value| {
                let template = environment.template_from_str(USES).unwrap();
                template.render(Value::from_pairs([("m", m), ("n", n)])).unwrap()
            };
            let (small, hashed) = (|| mapping(pairs()), || Value::from_pairs(pairs()));
            let want = render(hashed(), hashed());
            for (m, n) in [(small(), hashed()), (hashed(), small()), (small(), small())] {
                assert_eq!(render(m, n), want, "{keys} keys");
            }
        }
    }
}
