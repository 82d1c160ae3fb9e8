//! Plain conversations: messages that consist of a role and a text only, as most do. The messages are kept as positions
//! in the body, so nothing is copied before the chat template is rendered.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_misses::Outline;
use cairn_tokens::PlainMessage;

use super::json::{Cursor, JsonError, JsonString};

/// Positions of one message's role and text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Turn {
    role: JsonString,
    content: JsonString,
}

/// A plain conversation and the enclosing body.
#[derive(Clone, Debug)]
pub(crate) struct Turns {
    body: Bytes,
    turns: Arc<Vec<Turn>>,
}

impl Cursor<'_> {
    /// Skips the list of `messages`. Returns where each message ends, and the turns if all messages are plain.
    pub(super) fn messages(&mut self) -> Result<(Vec<usize>, Option<Vec<Turn>>), JsonError> {
        let mut turns = Some(Vec::with_capacity(8));
        let ends = self.items(|cursor| {
            let Some(plain) = &mut turns else { return Ok(false) };
            let start = cursor.at;
            match cursor.turn() {
                Some(turn) => {
                    plain.push(turn);
                    cursor.count(3)?;
                }
                None => {
                    cursor.at = start;
                    turns = None;
                }
            }
            Ok(turns.is_some())
        })?;
        Ok((ends, turns.filter(|turns| !turns.is_empty())))
    }

    fn turn(&mut self) -> Option<Turn> {
        let mut role = None;
        let mut content = None;
        self.skip_space();
        self.expect_byte(b'{', "").ok()?;
        for end in *b",}" {
            self.skip_space();
            let key = self.string().ok()?;
            self.skip_space();
            self.expect_byte(b':', "").ok()?;
            self.skip_space();
            let place = if key.is(self.text, b"role") {
                &mut role
            } else if key.is(self.text, b"content") {
                &mut content
            } else {
                return None;
            };
            *place = Some(self.string().ok()?);
            self.skip_space();
            self.expect_byte(end, "").ok()?;
        }
        Some(Turn {
            role: role?,
            content: content?,
        })
    }
}

impl Turns {
    pub(super) fn new(body: Bytes, turns: Arc<Vec<Turn>>) -> Self {
        Self { body, turns }
    }

    /// The messages. Texts without escapes are borrowed from the body.
    pub(crate) fn messages(&self) -> Vec<PlainMessage<'_>> {
        // Never fails: the whole body was validated.
        let text = |string: &JsonString| string.decode(&self.body).unwrap_or_default();
        self.turns
            .iter()
            .map(|turn| PlainMessage {
                role: text(&turn.role),
                content: text(&turn.content),
            })
            .collect()
    }

    /// The hashes from which a router tells which part of a prompt has changed between turns.
    pub(crate) fn outline(&self) -> Outline {
        let raw = |string: &JsonString| &self.body[string.inside.clone()];
        Outline::of_plain(self.turns.iter().map(|turn| (raw(&turn.role), raw(&turn.content))))
    }

    /// Number of messages.
    pub(crate) fn count(&self) -> usize {
        self.turns.len()
    }

    /// Length of all roles and texts in the body, in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        let strings = self.turns.iter().flat_map(|turn| [&turn.role, &turn.content]);
        strings.map(|string| Range::len(&string.inside)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::super::scan::ScannedBody;
    use super::*;
    use serde_json::{Value, json};

    fn turns(text: &str) -> Option<Vec<(String, String)>> {
        let body = ScannedBody::new(Bytes::copy_from_slice(text.as_bytes())).unwrap();
        let last = body.members().iter().rposition(|m| m.key == "messages")?;
        let turns = body.turns(last)?;
        let messages = turns.messages();
        Some(
            messages
                .into_iter()
                .map(|m| (m.role.into_owned(), m.content.into_owned()))
                .collect(),
        )
    }

    #[test]
    fn plain_messages_are_found() {
        let text = r#"{"model":"m", "messages" : [ {"role":"system","content":"a\n\u00d7\ud83d\ude42\"b"} ,{ "content" : "漢", "role":"user" }],"n":1}"#;
        let want = [("system", "a\n×\u{1f642}\"b"), ("user", "漢")];
        let want: Vec<(String, String)> = want.iter().map(|(r, c)| ((*r).into(), (*c).into())).collect();
        assert_eq!(turns(text), Some(want.clone()));
        let parsed: Value = serde_json::from_str(text).unwrap();
        let list: Vec<Value> = want.iter().map(|(r, c)| json!({"role": r, "content": c})).collect();
        assert_eq!(parsed["messages"], json!(list));
    }

    #[test]
    fn messages_with_other_fields_are_not_plain() {
        for messages in [
            "[]",
            "{}",
            r#""text""#,
            r#"[{"role":"user"}]"#,
            r#"[{"role":"user","role":"user"}]"#,
            r#"[{"role":"user","content":null}]"#,
            r#"[{"role":"user","content":[]}]"#,
            r#"[{"role":"user","content":"a","name":"b"}]"#,
            r#"[{"role":"user","content":"a","content":"b"}]"#,
            r#"[{"role":"user","cont\u0065nt":"a"}]"#,
            r#"[{"role":"user","content":"a"},7]"#,
            r#"[{"role":"user","content":"a"},[]]"#,
        ] {
            assert_eq!(turns(&format!("{{\"messages\":{messages}}}")), None, "{messages}");
        }
        for key in ["messages", r"mess\u0061ges"] {
            let twice = format!(
                r#"{{"messages":[{{"role":"user","content":"a"}}],"{key}":[{{"role":"user","content":"b"}}]}}"#
            );
            let last = vec![("user".into(), "b".into())];
            assert_eq!(turns(&twice), Some(last), "the last duplicate counts");
        }
        let twice = r#"{"messages":[{"role":"user","content":"a"}],"messages":[]}"#;
        assert_eq!(turns(twice), None);
    }

    #[test]
    fn errors_inside_messages_name_the_byte() {
        let error = |text: &str| ScannedBody::new(Bytes::copy_from_slice(text.as_bytes())).err();
        let text = r#"{"messages":[{"role":"user","content":"\x"}]}"#;
        assert!(matches!(error(text), Some(JsonError::Malformed { at: 39, .. })));
        assert!(matches!(
            error(r#"{"messages":[{"role":"user","content":"a"}"#),
            Some(JsonError::Truncated { .. })
        ));
        assert!(matches!(
            error(r#"{"messages":[{"role":"user","content":"a"},]}"#),
            Some(JsonError::Malformed { .. })
        ));
    }
}
