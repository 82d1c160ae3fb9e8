//! Scans a request body in one pass: validates the whole body and records the positions of the top-level members.
//!
//! Bodies are forwarded unchanged, so the router needs the positions of members and no tree. The scanner rejects what
//! Python's parser would reject later (malformed JSON, control characters in strings) and names the byte.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::encoding::to_utf8;
use super::json::{Cursor, JsonError, MEMBERS_MAX};
use super::turns::{Turn, Turns};

/// One `"key": value` of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member<'a> {
    /// The decoded key.
    pub key: Cow<'a, str>,
    /// Bytes from the key's opening quote to the end of the value.
    pub whole: Range<usize>,
    /// Bytes of the value.
    pub value: Range<usize>,
}

/// Validates `text` as one JSON object. Returns the top-level members in order, including duplicates.
pub(crate) fn members(text: &[u8]) -> Result<Vec<Member<'_>>, JsonError> {
    object(&mut Cursor::new(text)?).map(|(found, _)| found)
}

/// Like [`members`], and also returns the turns of the last `messages` if that is a plain conversation.
fn object<'a>(scan: &mut Cursor<'a>) -> Result<(Vec<Member<'a>>, Option<MessagesMember>), JsonError> {
    let text = scan.text;
    scan.skip_space();
    scan.expect_byte(b'{', "an object `{`")?;
    let mut found = Vec::with_capacity(16);
    let mut turns = None;
    scan.skip_space();
    if scan.peek() == Some(b'}') {
        scan.at += 1;
    } else {
        loop {
            scan.skip_space();
            let start = scan.at;
            if found.len() == MEMBERS_MAX {
                return Err(JsonError::TooManyMembers { at: start });
            }
            let key = scan.string()?;
            scan.skip_space();
            scan.expect_byte(b':', "`:` after a key")?;
            scan.skip_space();
            let value = scan.at;
            if key.is(text, b"messages") {
                let member = found.len();
                turns = scan.turns_or_value()?.map(|turns| MessagesMember {
                    member,
                    turns: Arc::new(turns),
                });
            } else {
                scan.value()?;
            }
            found.push(Member {
                key: scan.decode(&key)?,
                whole: start..scan.at,
                value: value..scan.at,
            });
            scan.skip_space();
            match scan.next_byte()? {
                b',' => {}
                b'}' => break,
                _ => {
                    return Err(JsonError::Malformed {
                        at: scan.at - 1,
                        expected: "`,` or `}`",
                    });
                }
            }
        }
    }
    scan.skip_space();
    if scan.at < text.len() {
        return Err(JsonError::Malformed {
            at: scan.at,
            expected: "the end of the body",
        });
    }
    Ok((found, turns))
}

/// A plain conversation and the position of its member among all members.
struct MessagesMember {
    member: usize,
    turns: Arc<Vec<Turn>>,
}

/// A validated body and the positions of its members.
pub(crate) struct ScannedBody {
    bytes: Bytes,
    /// The body with stand-ins; `None` if none are needed.
    strict: Option<Bytes>,
    spans: Vec<Span>,
    messages: Option<MessagesMember>,
}

struct Span {
    /// The decoded key; `None` if the key's raw bytes are known to need no decoding.
    decoded: Option<String>,
    whole: Range<usize>,
    key: Range<usize>,
    value: Range<usize>,
}

impl ScannedBody {
    /// Validates `bytes` as one JSON object.
    pub(crate) fn new(bytes: Bytes) -> Result<Self, JsonError> {
        let bytes = to_utf8(bytes)?;
        let mut scan = Cursor::new(&bytes)?;
        let (found, messages) = object(&mut scan)?;
        let strict = scan.strict.map(Bytes::from);
        let spans = found
            .into_iter()
            .map(|member| {
                let key = member.whole.start + 1..member.whole.start + 1 + member.key.len();
                let decoded = match member.key {
                    Cow::Borrowed(_) => None,
                    Cow::Owned(text) => Some(text),
                };
                Span {
                    decoded,
                    whole: member.whole,
                    key,
                    value: member.value,
                }
            })
            .collect();
        Ok(Self {
            bytes,
            strict,
            spans,
            messages,
        })
    }

    /// A body of any format, which isn't parsed.
    pub(crate) fn opaque(bytes: Bytes) -> Self {
        Self {
            bytes,
            strict: None,
            spans: Vec::new(),
            messages: None,
        }
    }

    /// The body for engines: the client's text in UTF-8, without a byte order mark.
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The body that the router reads: the client's text at the same positions, with stand-ins for the values that only
    /// Python's parser accepts.
    pub(crate) fn strict(&self) -> &Bytes {
        self.strict.as_ref().unwrap_or(&self.bytes)
    }

    /// Whether the router reads other values than engines do.
    pub(crate) fn has_stand_ins(&self) -> bool {
        self.strict.is_some()
    }

    /// The size of the body and the strict copy in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        self.bytes.len() + self.strict.as_ref().map_or(0, Bytes::len)
    }

    /// The conversation in the member at position `member`, if the messages consist of roles and texts only.
    pub(crate) fn turns(&self, member: usize) -> Option<Turns> {
        let messages = self.messages.as_ref().filter(|messages| messages.member == member)?;
        Some(Turns::new(self.strict().clone(), Arc::clone(&messages.turns)))
    }

    /// The last top-level member with this key; null if there is none.
    pub(crate) fn value(&self, key: &str) -> serde_json::Value {
        let member = self.members().into_iter().rfind(|member| member.key == key);
        member
            .and_then(|member| serde_json::from_slice(&self.strict()[member.value]).ok())
            .unwrap_or_default()
    }

    /// The top-level members in order.
    pub(crate) fn members(&self) -> Vec<Member<'_>> {
        self.spans
            .iter()
            .map(|span| Member {
                key: match &span.decoded {
                    Some(text) => Cow::Borrowed(text.as_str()),
                    // Never lossy: the key is valid UTF-8.
                    None => String::from_utf8_lossy(&self.bytes[span.key.clone()]),
                },
                whole: span.whole.clone(),
                value: span.value.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Vec<(String, String)> {
        members(text.as_bytes())
            .unwrap()
            .into_iter()
            .map(|m| (m.key.into_owned(), text[m.value].to_string()))
            .collect()
    }

    #[test]
    fn members_are_those_of_the_outer_object() {
        let got = keys(r#" { "a" : [1, {"b":"}"}] ,"mod\u0065l":"x\"y", "z": -1.5e+3 } "#);
        assert_eq!(
            got,
            [
                ("a".into(), r#"[1, {"b":"}"}]"#.into()),
                ("model".into(), r#""x\"y""#.into()),
                ("z".into(), "-1.5e+3".into())
            ]
        );
        assert!(keys("{}").is_empty());
    }

    #[test]
    fn errors_name_the_byte() {
        let at = |text: &[u8]| match members(text).unwrap_err() {
            JsonError::Malformed { at, .. }
            | JsonError::Truncated { at }
            | JsonError::Encoding { at, .. }
            | JsonError::TooDeep { at }
            | JsonError::TooManyMembers { at } => at,
        };
        assert_eq!(at(b"[1]"), 0);
        assert_eq!(at(br#"{"a":1,}"#), 7);
        assert_eq!(at(br#"{"a":1"#), 6);
        assert_eq!(at(br#"{"a":"\ud83e\udd0x"}"#), 17);
        assert_eq!(at(b"{\"a\":\"\xff\"}"), 6);
        assert_eq!(at(b"{\"a\":\"x\ny\"}"), 7);
        assert_eq!(at(br#"{"a":01}"#), 6);
        assert_eq!(at(br#"{"a":Nan}"#), 5);
        assert_eq!(at(br#"{"a":1} x"#), 8);
        let deep = format!("{{\"a\":{}", "[".repeat(100_000));
        assert!(matches!(members(deep.as_bytes()), Err(JsonError::TooDeep { .. })));
    }

    #[test]
    fn stand_ins_are_only_in_the_strict_text() {
        let nested = |levels: usize, inner: &str| format!("{}{inner}{}", "[".repeat(levels), "]".repeat(levels));
        let deepest = nested(126, "");
        let too_deep = nested(128, "NaN");
        let cut = nested(126, "0      ");
        let cases: [(&[u8], &str); 7] = [
            (b"[NaN,Infinity,-Infinity]", "[0.5,0.5     ,0.5      ]"),
            (b"[1e308,2e308,-1E+999,1e-999]", "[1e308,1e308,-1e308 ,1e-999]"),
            (
                br#""\ud83d\ud83d\ude42\ude42\ud83d\n""#,
                r#""\ufffd\ud83d\ude42\ufffd\ufffd\n""#,
            ),
            (b"{\"\xed\xa0\xbd\":\"\xed\xb9\x82\"}", "{\"\u{fffd}\":\"\u{fffd}\"}"),
            (br#""NaN \\ud83d""#, r#""NaN \\ud83d""#),
            (deepest.as_bytes(), &deepest),
            (too_deep.as_bytes(), &cut),
        ];
        for (value, strict) in cases {
            let text = Bytes::from([&b"{\"a\":"[..], value, b"}"].concat());
            let body = ScannedBody::new(text.clone()).unwrap();
            assert_eq!(body.bytes(), &text);
            assert_eq!(body.strict(), &format!("{{\"a\":{strict}}}"));
            assert_eq!(body.has_stand_ins(), value != strict.as_bytes());
            serde_json::from_slice::<serde_json::Value>(body.strict()).unwrap();
        }
    }

    #[test]
    fn byte_order_mark_is_skipped() {
        let body = ScannedBody::new(Bytes::from_static(b"\xef\xbb\xbf{\"a\":1}")).unwrap();
        assert_eq!(&body.bytes()[..], b"{\"a\":1}");
        assert_eq!(body.members()[0].key, "a");
    }

    #[test]
    fn strict_objects_are_accepted_like_by_serde_json() {
        let cases = [
            r#"{"a":"\u00d7\ud83d\ude42 ok"}"#,
            r#"{"a":[[],{},[{}],"",null,true,false,0,-0,1e9]}"#,
            r#"{"a":1.}"#,
            r#"{"a":-}"#,
            r#"{"a":tru}"#,
            r#"{"a" 1}"#,
            r#"{"a":1 "b":2}"#,
            r#"{"a":[1,]}"#,
            r#"{a:1}"#,
            r#"{"a":"\x"}"#,
            r#"{"a":"\u12g4"}"#,
            "",
            "{",
            r#"{"": {"": ""}}"#,
            "{\"long string with a control \u{1} far inside it\":1}",
        ];
        for case in cases {
            let valid = serde_json::from_str::<serde_json::Value>(case).is_ok_and(|v| v.is_object());
            assert_eq!(members(case.as_bytes()).is_ok(), valid, "{case}");
        }
    }
}
