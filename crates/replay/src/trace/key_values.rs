//! Reads logs whose lines have a time and `name=value` pairs, such as Cairn's own log in text form.

use serde_json::{Map, Value};

use super::date::parse_date_time;
use super::error::TraceError;
use super::lines::Lines;
use super::reading::Reading;
use super::repeats::ACCESS_LOG;
use super::request_log;
use super::unpack::Content;

/// Whether a text is such a log: some line has the length of a prompt, or comes from a router of Cairn.
pub(super) fn is_log(start: &[u8]) -> bool {
    ["prompt_tokens=", " cairn_router::"]
        .iter()
        .any(|mark| memchr::memmem::find(start, mark.as_bytes()).is_some())
}

/// Adds the requests of a log. Lines about other things are skipped.
pub(super) fn read(input: Content<'_>, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let mut lines = Lines::new(input);
    while let Some((line, text)) = lines.next()? {
        let record = pairs(&text);
        if record.contains_key("prompt_tokens") {
            request_log::read(line, Value::Object(record), reading)?;
        } else {
            reading.skip_message();
        }
    }
    Ok(())
}

/// The `name=value` pairs of a line, the leading date as `timestamp`, and the access log's name as `target`.
fn pairs(text: &str) -> Map<String, Value> {
    let mut record = Map::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let end = rest.find([' ', '=']).unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        let Some(value) = after.strip_prefix('=') else {
            if record.is_empty() && matches!(parse_date_time(word), Some(Ok(_))) {
                record.insert("timestamp".into(), word.into());
            } else if word.strip_suffix(':') == Some(ACCESS_LOG) {
                record.insert("target".into(), ACCESS_LOG.into());
            }
            rest = after.trim_start();
            continue;
        };
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => value.split_once(' ').unwrap_or((value, "")),
        };
        record.insert(word.into(), value.into());
        rest = after.trim_start();
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_may_have_quoted_values() {
        let line = "2024-05-10T10:00:00.5Z  INFO cairn_router: request path=\"/v1/a b\" prompt_tokens=42 status=200\n";
        let found = Value::Object(pairs(line));
        let expected = serde_json::json!({
            "timestamp": "2024-05-10T10:00:00.5Z", "path": "/v1/a b", "prompt_tokens": "42", "status": "200"
        });
        assert_eq!(found, expected);
    }
}
