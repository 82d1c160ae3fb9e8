//! JSON with the numbers that Python reads.
//!
//! `serde_json` reads some floats with an error in the last digit, and integers beyond 64 bits as floats. The crate's
//! features for exact numbers would change every parser of the program, so the few texts with such numbers are read a
//! second time here.

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Start of a string that stands for an integer beyond 64 bits.
const LONG_MARK: &str = "\0integer:";
/// `LONG_MARK` as written in JSON text.
const LONG_MARK_IN_TEXT: &str = "\"\\u0000integer:";

/// Parses JSON for a chat. An integer beyond 64 bits becomes a marked string, which templates and [`json_text`] take for a number.
///
/// # Errors
/// The text isn't valid JSON.
pub fn parse_json(text: &[u8]) -> Result<Value, serde_json::Error> {
    let value = serde_json::from_slice(text)?;
    if !has_float(&value) {
        return Ok(value);
    }
    drop(value);
    Literals(text).deserialize(&mut serde_json::Deserializer::from_slice(text))
}

/// The JSON text of a value from [`parse_json`].
#[must_use]
pub fn json_text(value: &Value) -> String {
    let text = value.to_string();
    if !text.contains(LONG_MARK_IN_TEXT) {
        return text;
    }
    let mut pieces = text.split(LONG_MARK_IN_TEXT);
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once('"') {
            // After a backslash, the quote is inside another string.
            Some((digits, rest)) if digits.parse::<i128>().is_ok() && !out.ends_with('\\') => {
                out.extend([digits, rest])
            }
            Some(_) | None => out.extend([LONG_MARK_IN_TEXT, piece]),
        }
    }
    out
}

/// The integer that a marked string stands for.
pub(crate) fn long_integer(text: &str) -> Option<i128> {
    text.strip_prefix(LONG_MARK)?.parse().ok()
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_f64(),
        Value::Array(list) => list.iter().any(has_float),
        Value::Object(object) => object.values().any(has_float),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

/// Builds a value, and takes each number from the rest of the valid text, where the numbers have the same order.
struct Literals<'t>(&'t [u8]);

impl Literals<'_> {
    fn next_number(&mut self) -> Value {
        let (mut at, mut in_string) = (0, false);
        while let Some(byte) = self.0.get(at) {
            match byte {
                b'\\' => at += 1,
                b'"' => in_string = !in_string,
                b'-' | b'0'..=b'9' if !in_string => break,
                _ => {}
            }
            at += 1;
        }
        let rest = self.0.get(at..).unwrap_or_default();
        let length = rest.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
        self.0 = &rest[length..];
        let literal = std::str::from_utf8(&rest[..length]).unwrap_or_default();
        match literal.parse::<i128>() {
            Ok(integer) => (i64::try_from(integer).map(Value::from))
                .or_else(|_| u64::try_from(integer).map(Value::from))
                .unwrap_or_else(|_| format!("{LONG_MARK}{integer}").into()),
            Err(_) => literal.parse::<f64>().map_or(Value::Null, Value::from),
        }
    }
}

impl<'de> DeserializeSeed<'de> for &mut Literals<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Literals<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, _: i64) -> Result<Value, E> {
        Ok(self.next_number())
    }

    fn visit_u64<E>(self, _: u64) -> Result<Value, E> {
        Ok(self.next_number())
    }

    fn visit_f64<E>(self, _: f64) -> Result<Value, E> {
        Ok(self.next_number())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(&mut *self)? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = members.next_key()? {
            object.insert(key, members.next_value_seed(&mut *self)?);
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_write_values_as_python_does() {
        let options = crate::LoadOptions {
            chat_template: Some("{{ a }} {{ a[1] | string }} {{ a[:3] | tojson }}".into()),
            ..crate::LoadOptions::default()
        };
        let tokens = crate::ModelTokens::embedded_with(options).unwrap();
        let text = br#"{"a": [0.21291890726713458, 0.00001, 100000000000000000000, {"b": "\u00a0e\u0301\u200d"}]}"#;
        let ids = tokens
            .encode_template(parse_json(text).unwrap().as_object().unwrap())
            .unwrap();
        let numbers = "[0.21291890726713458, 1e-05, 100000000000000000000";
        let want = format!("{numbers}, {{'b': '\\xa0e\u{301}\\u200d'}}] 1e-05 {numbers}]");
        assert_eq!(tokens.decode(&ids, false).unwrap(), want);
    }

    #[test]
    fn numbers_keep_their_values() {
        let text = r#"{"a\"1":[true,0.21291890726713458,"2\\",-3,100000000000000000000],"b":{"c":-1.5,"d":null}}"#;
        assert_eq!(json_text(&parse_json(text.as_bytes()).unwrap()), text);
        assert_eq!(json_text(&parse_json(b"[-0, 1E2]").unwrap()), "[0,100.0]");
        let quoted = Value::from("\"\0integer:1");
        assert_eq!(json_text(&quoted), quoted.to_string());
    }
}
