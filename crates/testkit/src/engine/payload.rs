//! Builds msgpack payloads in the engines' formats.

pub use rmpv::Value;

pub fn text(text: &str) -> Value {
    text.into()
}

pub fn bytes(bytes: &[u8]) -> Value {
    Value::Binary(bytes.into())
}

pub fn int(number: i64) -> Value {
    number.into()
}

pub fn ints(numbers: &[u64]) -> Value {
    numbers.iter().copied().collect()
}

pub fn list(items: &[Value]) -> Value {
    Value::Array(items.into())
}

/// A map with text keys.
pub fn map(fields: &[(&str, Value)]) -> Value {
    Value::Map(fields.iter().map(|(k, v)| (text(k), v.clone())).collect())
}

/// A positional event: an array of the tag and fields.
pub fn positional(tag: &str, fields: &[Value]) -> Value {
    Value::Array([&[text(tag)], fields].concat())
}

/// A payload `[ts, events, rank]`.
pub fn batch(events: Vec<Value>) -> Vec<u8> {
    batch_at(1.0, events)
}

pub fn batch_at(ts: f64, events: Vec<Value>) -> Vec<u8> {
    pack(&list(&[ts.into(), events.into(), int(0)]))
}

pub fn pack(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    rmpv::encode::write_value(&mut out, value).unwrap();
    out
}
