//! Reads the changes that a watch returns: one JSON object a line.

use bytes::BytesMut;
use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::EnginePod;
use super::api::{ApiError, Failure, parse};
use super::pod::Pod;
use crate::config::KubernetesConfig;

/// Maximum size of an event. Kubernetes stores objects of up to 1.5 MiB.
const EVENT_BYTES_MAX: usize = 4 << 20;

/// A change of the Pods of a query.
#[derive(Debug)]
pub(super) enum PodEvent {
    /// A Pod is new or has changed.
    Changed(Pod),
    /// A Pod was deleted or doesn't match any more.
    Removed(Pod),
    /// Nothing has changed up to this position.
    Bookmark(Pod),
}

/// Reads events from a stream of bytes that arrives in parts.
#[derive(Default)]
pub(super) struct EventReader {
    bytes: BytesMut,
    /// Number of bytes that have no end of line.
    searched: usize,
}

impl EventReader {
    pub(super) fn push(&mut self, data: &[u8]) {
        self.bytes.extend_from_slice(data);
    }

    /// The next complete event.
    ///
    /// # Errors
    /// When the event can't be read, or is itself an error.
    pub(super) fn next(&mut self) -> Result<Option<PodEvent>, ApiError> {
        self.line()?.map(|line| read_event(&line)).transpose()
    }

    /// The next complete line that isn't empty.
    fn line(&mut self) -> Result<Option<BytesMut>, ApiError> {
        while let Some(end) = self.bytes[self.searched..].iter().position(|byte| *byte == b'\n') {
            let mut line = self.bytes.split_to(self.searched + end + 1);
            self.searched = 0;
            line.truncate(line.len() - 1);
            if !line.is_empty() {
                return Ok(Some(line));
            }
        }
        self.searched = self.bytes.len();
        if self.searched > EVENT_BYTES_MAX {
            return Err(ApiError::Unusable(format!(
                "it has an event of more than {EVENT_BYTES_MAX} bytes"
            )));
        }
        Ok(None)
    }
}

/// The engines of all Pods in a watch that arrives in these parts.
///
/// # Errors
/// That of the first event that can't be read.
pub fn engines_of_watch<'a>(
    parts: impl IntoIterator<Item = &'a [u8]>,
    config: &KubernetesConfig,
) -> Result<Vec<EnginePod>, ApiError> {
    let (mut reader, mut found) = (EventReader::default(), Vec::new());
    for part in parts {
        reader.push(part);
        while let Some(event) = reader.next()? {
            let (PodEvent::Changed(pod) | PodEvent::Removed(pod) | PodEvent::Bookmark(pod)) = event;
            found.push(pod.engines(config, None));
        }
    }
    Ok(found)
}

#[derive(Deserialize)]
struct RawEvent {
    #[serde(rename = "type")]
    kind: String,
    object: serde_json::Value,
}

fn read_event(line: &[u8]) -> Result<PodEvent, ApiError> {
    fn read<T: DeserializeOwned>(object: serde_json::Value) -> Result<T, ApiError> {
        serde_json::from_value(object).map_err(|error| ApiError::Unusable(error.to_string()))
    }
    let event: RawEvent = parse(line)?;
    match event.kind.as_str() {
        "ADDED" | "MODIFIED" => read(event.object).map(PodEvent::Changed),
        "DELETED" => read(event.object).map(PodEvent::Removed),
        "BOOKMARK" => read(event.object).map(PodEvent::Bookmark),
        "ERROR" => {
            let failure: Failure = read(event.object)?;
            match StatusCode::from_u16(failure.code) {
                Ok(StatusCode::GONE) => Err(ApiError::Expired),
                Ok(status) => Err(ApiError::Status {
                    status,
                    message: failure.message,
                }),
                Err(_) => Err(ApiError::Unusable(failure.message)),
            }
        }
        other => Err(ApiError::Unusable(format!(
            "it has an event of the unknown type {other:?}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_by_type() {
        let pod = r#"{"metadata":{"name":"a","uid":"u","resourceVersion":"5"}}"#;
        let read =
            |kind: &str, object: &str| read_event(format!(r#"{{"type":"{kind}","object":{object}}}"#).as_bytes());
        assert!(matches!(read("ADDED", pod), Ok(PodEvent::Changed(pod)) if pod.metadata.uid == "u"));
        assert!(matches!(read("DELETED", pod), Ok(PodEvent::Removed(_))));
        assert!(matches!(read("BOOKMARK", pod), Ok(PodEvent::Bookmark(_))));
        let expired = r#"{"kind":"Status","status":"Failure","code":410,"reason":"Expired","message":"too old"}"#;
        assert!(matches!(read("ERROR", expired), Err(ApiError::Expired)));
        assert!(matches!(
            read("ERROR", r#"{"code":500,"message":"x"}"#),
            Err(error) if !error.keeps_position()
        ));
        assert!(matches!(read("ERROR", r#"{"code":429}"#), Err(error) if error.keeps_position()));
        assert!(matches!(read("NEWS", pod), Err(error) if !error.keeps_position()));
        assert!(read_event(b"{\"type\":").is_err());
    }

    /// Splits the same bytes at random positions and compares the lines with the lines of the whole text.
    #[test]
    fn lines_do_not_depend_on_where_the_stream_is_split() {
        for seed in 1..300u64 {
            let mut random = seed;
            let mut next = |below: usize| {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                usize::try_from(random % below as u64).unwrap()
            };
            let text: Vec<u8> = (0..next(400)).map(|_| b"ab\n"[next(3)]).collect();
            let complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let whole = text[..complete].split(|byte| *byte == b'\n');
            let expected: Vec<Vec<u8>> = whole.filter(|line| !line.is_empty()).map(<[u8]>::to_vec).collect();
            let (mut reader, mut found, mut rest) = (EventReader::default(), Vec::new(), text.as_slice());
            while !rest.is_empty() {
                let (part, after) = rest.split_at(1 + next(rest.len()));
                reader.push(part);
                rest = after;
                while let Some(line) = reader.line().unwrap() {
                    found.push(line.to_vec());
                }
            }
            assert_eq!(found, expected, "seed {seed}");
        }
        let mut endless = EventReader::default();
        endless.push(&vec![b'x'; EVENT_BYTES_MAX + 1]);
        assert!(endless.line().is_err());
    }
}
