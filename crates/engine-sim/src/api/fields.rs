//! Typed access to the fields of a JSON body. Errors name the field. Like engines, converts `"100"` and `100.0` to an
//! integer, and `"true"` and `1` to a flag.

use serde_json::{Map, Value};

use crate::http::ApiError;

/// A JSON object of a request body.
pub(crate) struct Fields<'a>(pub(crate) &'a Map<String, Value>);

/// UTF-8's byte order mark, which engines skip.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Parses a body as a JSON object. An empty body is an empty object.
pub(crate) fn object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    if body.is_empty() {
        return Ok(Map::new());
    }
    let mut parsed = serde_json::from_slice(body);
    // Exact numbers need a second pass, and matter only where a template shows them.
    let shows_numbers = |body: &Value| {
        ["tools", "chat_template_kwargs"]
            .iter()
            .any(|name| body.get(name).is_some())
    };
    if parsed.as_ref().is_ok_and(shows_numbers) {
        parsed = cairn_tokens::parse_json(body);
    }
    match parsed {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(ApiError::bad("the body must be a JSON object")),
        Err(error) => Err(ApiError::bad(format!(
            "the body is not valid JSON at line {} column {}",
            error.line(),
            error.column()
        ))),
    }
}

impl<'a> Fields<'a> {
    /// The value of a field. `None` if missing or null.
    pub(crate) fn get(&self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(crate) fn text(&self, name: &'static str) -> Result<Option<&'a str>, ApiError> {
        self.get(name)
            .map(|value| value.as_str().ok_or_else(|| ApiError::field(name, "expected a string")))
            .transpose()
    }

    pub(crate) fn flag(&self, name: &'static str) -> Result<bool, ApiError> {
        self.get(name).map_or(Ok(false), |value| {
            flag(value).ok_or_else(|| ApiError::field(name, "expected true or false"))
        })
    }

    /// An integer from `low` to `high`.
    pub(crate) fn number(&self, name: &'static str, low: u32, high: u32) -> Result<Option<u32>, ApiError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = integer(value).filter(|n| (i64::from(low)..=i64::from(high)).contains(n));
        match number.and_then(|n| u32::try_from(n).ok()) {
            Some(number) => Ok(Some(number)),
            None => Err(ApiError::field(
                name,
                format!("expected an integer from {low} to {high}"),
            )),
        }
    }

    pub(crate) fn object(&self, name: &'static str) -> Result<Option<Fields<'a>>, ApiError> {
        self.get(name)
            .map(|value| {
                value
                    .as_object()
                    .map(Fields)
                    .ok_or_else(|| ApiError::field(name, "expected an object"))
            })
            .transpose()
    }
}

fn flag(value: &Value) -> Option<bool> {
    let text = match value {
        Value::String(text) => text.to_lowercase(),
        other => other.to_string(),
    };
    match text.as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" | "1.0" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" | "0.0" => Some(false),
        _ => None,
    }
}

fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::Number(number) => number
            .as_i64()
            .or_else(|| number.as_f64().filter(|n| n.fract() == 0.0).map(|n| n as i64)),
        Value::String(text) => {
            let text = text.trim();
            text.strip_suffix(".0").unwrap_or(text).parse().ok()
        }
        _ => None,
    }
}
