//! Values that engines convert: the engines' parser (Pydantic in lax mode) accepts `"100"` and `100.0` for an integer,
//! and `"true"` and `1` for a flag.

use serde_json::Value;

/// A flag as JSON text; `None` if an engine wouldn't accept the value.
pub(crate) fn flag(raw: &[u8]) -> Option<bool> {
    match raw {
        b"true" => return Some(true),
        b"false" => return Some(false),
        _ => {}
    }
    match scalar(raw)? {
        Value::Bool(value) => Some(value),
        Value::Number(number) => match number.as_f64()? {
            0.0 => Some(false),
            1.0 => Some(true),
            _ => None,
        },
        Value::String(text) => match text.to_ascii_lowercase().as_str() {
            "1" | "on" | "t" | "true" | "y" | "yes" => Some(true),
            "0" | "off" | "f" | "false" | "n" | "no" => Some(false),
            _ => None,
        },
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// An integer as JSON text; `None` if an engine wouldn't accept the value. Values beyond 64 bits saturate.
pub(crate) fn integer(raw: &[u8]) -> Option<i64> {
    match scalar(raw)? {
        Value::Bool(value) => Some(i64::from(value)),
        Value::Number(number) => number.as_i64().or_else(|| whole(number.as_f64()?)),
        Value::String(text) => {
            let text = text.trim();
            // `1.0` and `1.` are accepted, `1e2` isn't.
            let digits = match text.split_once('.') {
                Some((digits, zeros)) if zeros.bytes().all(|b| b == b'0') => digits,
                Some(_) => return None,
                None => text,
            };
            let plain = digits.strip_prefix(['+', '-']).unwrap_or(digits);
            if plain.is_empty() || !plain.bytes().all(|b| b.is_ascii_digit() || b == b'_') {
                return None;
            }
            whole(digits.replace('_', "").parse().ok()?)
        }
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// A list or an object isn't parsed, because its tree may be large.
fn scalar(raw: &[u8]) -> Option<Value> {
    match raw.first()? {
        b'[' | b'{' => None,
        _ => serde_json::from_slice(raw).ok(),
    }
}

fn whole(number: f64) -> Option<i64> {
    // Casting saturates.
    (number.is_finite() && number.fract() == 0.0).then_some(number as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_converted_like_in_engines() {
        for (raw, want) in [
            ("100", Some(100)),
            ("100.0", Some(100)),
            ("1e2", Some(100)),
            (r#""100""#, Some(100)),
            (r#"" 100 ""#, Some(100)),
            (r#""100.0""#, Some(100)),
            (r#""-3""#, Some(-3)),
            ("1e300", Some(i64::MAX)),
            ("true", Some(1)),
            ("100.5", None),
            (r#""100.5""#, None),
            (r#""1e2""#, None),
            (r#""""#, None),
            (r#""many""#, None),
            ("[1]", None),
        ] {
            assert_eq!(integer(raw.as_bytes()), want, "{raw}");
        }
    }

    #[test]
    fn flags_are_converted_like_in_engines() {
        for raw in ["true", "1", "1.0", r#""true""#, r#""True""#, r#""yes""#, r#""on""#] {
            assert_eq!(flag(raw.as_bytes()), Some(true), "{raw}");
        }
        for raw in ["false", "0", r#""false""#, r#""n""#, r#""OFF""#] {
            assert_eq!(flag(raw.as_bytes()), Some(false), "{raw}");
        }
        for raw in ["2", "null", r#""""#, r#""maybe""#, "[]", "{}"] {
            assert_eq!(flag(raw.as_bytes()), None, "{raw}");
        }
    }
}
