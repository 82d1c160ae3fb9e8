//! Scans a request body in one pass: validates the whole body and records the positions of the top-level members,
//! and of the messages and tools in them.
//!
//! Bodies are forwarded unchanged, so the router needs the positions of members and no tree. The scanner rejects what
//! Python's parser would reject later (malformed JSON, control characters in strings) and names the byte.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Map, Value};

use super::encoding::to_utf8;
use super::json::{Counts, Cursor, JsonError, MEMBERS_MAX, VALUES_MAX, is_long_number_list};
use super::turns::{Turn, Turns};

/// The members whose lists a client sends again in each turn of a conversation.
const LISTS: [&str; 4] = ["messages", "input", "tools", "system"];
/// Most memory for a value while a prompt is read: its place in a tree of JSON, and in one for the chat template.
const VALUE_BYTES: usize = 512;
/// Most memory for a byte of a body meanwhile: in both trees, in the rendered text as that grows, and as token ids.
const BYTES_PER_BYTE: usize = 8;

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

/// Like [`members`], and also returns what the lists contain.
fn object<'a>(scan: &mut Cursor<'a>) -> Result<(Vec<Member<'a>>, Lists), JsonError> {
    let text = scan.text;
    scan.skip_space();
    scan.expect_byte(b'{', "an object `{`")?;
    let mut found = Vec::with_capacity(16);
    let mut lists = Lists::default();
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
            let key = scan.decode(&key)?;
            match LISTS.iter().position(|name| *name == key) {
                Some(list) => lists.read(scan, list, found.len())?,
                None => scan.value()?,
            }
            scan.count_numbers(value)?;
            found.push(Member {
                key,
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
    Ok((found, lists))
}

/// What the last member with each name of [`LISTS`] contains.
#[derive(Default)]
struct Lists {
    /// Where each item ends. `None` unless the list is empty or begins with an object.
    ends: [Option<Vec<usize>>; LISTS.len()],
    /// `None` unless `messages` is a plain conversation.
    messages: Option<MessagesMember>,
}

impl Lists {
    /// Skips the value of a member. `list` is its position in [`LISTS`], and `member` that in the body.
    fn read(&mut self, scan: &mut Cursor<'_>, list: usize, member: usize) -> Result<(), JsonError> {
        let inside = scan.text[scan.at..].strip_prefix(b"[").unwrap_or_default();
        self.ends[list] = if !matches!(inside.trim_ascii_start(), [b'{' | b']', ..]) {
            scan.value()?;
            None
        } else if LISTS[list] == "messages" {
            let (ends, turns) = scan.messages()?;
            self.messages = turns.map(|turns| MessagesMember {
                member,
                turns: Arc::new(turns),
            });
            Some(ends)
        } else {
            Some(scan.items(|_| Ok(false))?)
        };
        Ok(())
    }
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
    lists: Box<Lists>,
    counts: Counts,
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
        let (found, lists) = object(&mut scan)?;
        let counts = scan.counts;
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
            lists: Box::new(lists),
            counts,
        })
    }

    /// A body of any format, which isn't parsed.
    pub(crate) fn opaque(bytes: Bytes) -> Self {
        Self {
            bytes,
            strict: None,
            spans: Vec::new(),
            lists: Box::default(),
            counts: Counts::default(),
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
        let messages = self
            .lists
            .messages
            .as_ref()
            .filter(|messages| messages.member == member)?;
        Some(Turns::new(self.strict().clone(), Arc::clone(&messages.turns)))
    }

    /// Most memory in bytes that reading the prompt takes, in addition to the body.
    pub(crate) fn reading_bytes(&self) -> usize {
        let values = (self.counts.values + self.counts.in_arguments).min(VALUES_MAX);
        values * VALUE_BYTES + self.bytes.len() * BYTES_PER_BYTE
    }

    /// Whether the arguments of tool calls may have too many values for a tree.
    pub(crate) fn has_too_many_arguments(&self) -> bool {
        self.counts.values + self.counts.in_arguments > VALUES_MAX
    }

    /// The JSON text of the last top-level member with this key; `None` if that is missing or null.
    pub(crate) fn raw(&self, key: &str) -> Option<&[u8]> {
        let value = &self.strict()[self.span(key)?.value.clone()];
        (value != b"null").then_some(value)
    }

    /// The JSON text of each item in a member that [`LISTS`] names. `None` unless the member is an empty list, or a list that
    /// begins with an object.
    pub(crate) fn items(&self, key: &str) -> Option<impl ExactSizeIterator<Item = &[u8]> + use<'_>> {
        let ends = self.lists.ends[LISTS.iter().position(|name| *name == key)?].as_ref()?;
        let mut start = self.span(key)?.value.start;
        Some(ends.iter().map(move |end| {
            // The opening bracket or a comma precedes the item.
            let item = self.strict()[start..*end].trim_ascii_start();
            start = *end;
            item[1..].trim_ascii_start()
        }))
    }

    /// The last top-level member with this key. Null if there is none, and for a long list of numbers.
    pub(crate) fn value(&self, key: &str) -> Value {
        self.raw(key).and_then(tree).unwrap_or_default()
    }

    /// The members with these keys that are set, as [`Self::value`] gives them.
    pub(crate) fn object(&self, keys: &[&str]) -> Map<String, Value> {
        let member = |key: &&str| Some(((*key).to_owned(), tree(self.raw(key)?)?));
        keys.iter().filter_map(member).collect()
    }

    fn span(&self, key: &str) -> Option<&Span> {
        self.spans.iter().rfind(|span| match &span.decoded {
            Some(decoded) => decoded == key,
            None => self.bytes[span.key.clone()] == *key.as_bytes(),
        })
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

/// The value of a member or an item, with the numbers that engines read. `None` for a long list of numbers.
pub(crate) fn tree(raw: &[u8]) -> Option<Value> {
    if is_long_number_list(raw) {
        return None;
    }
    cairn_tokens::parse_json(raw).ok()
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
            | JsonError::TooManyMembers { at }
            | JsonError::TooManyValues { at } => at,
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
    fn items_are_those_of_the_last_list() {
        let text = r#"{"tools":[{}],"to\u006fls":[ {"a":[1,{}]} , 7,"]" ],"messages":[],"input":[1],"system":"a"}"#;
        let body = ScannedBody::new(text.into()).unwrap();
        let items = |key| {
            body.items(key)
                .map(|items| Vec::from_iter(items.map(String::from_utf8_lossy)))
        };
        assert_eq!(items("tools").unwrap(), [r#"{"a":[1,{}]}"#, "7", r#""]""#]);
        assert_eq!(items("messages"), Some(Vec::new()));
        assert_eq!([items("input"), items("system")], [None, None]);
    }

    #[test]
    fn item_that_is_too_deep_gets_a_stand_in() {
        for (levels, is_cut) in [(124, false), (125, true)] {
            let text = format!(r#"{{"tools":[{{"a":{}{}}}]}}"#, "[".repeat(levels), "]".repeat(levels));
            let body = ScannedBody::new(text.into()).unwrap();
            assert_eq!(body.has_stand_ins(), is_cut);
            serde_json::from_slice::<Value>(body.strict()).unwrap();
        }
    }

    #[test]
    fn only_long_lists_of_numbers_may_exceed_the_limit() {
        let scan = |start: &str, item: &str, count: usize, end: &str| {
            ScannedBody::new(format!("{{{start}[{}]{end}}}", vec![item; count].join(",")).into())
        };
        let turn = r#"{"role":"","content":""}"#;
        for (start, item, most, end) in [
            (r#""a":"#, "[]", VALUES_MAX - 1, ""),
            (r#""a":{"b":"#, "0", VALUES_MAX - 2, "}"),
            (r#""messages":"#, turn, (VALUES_MAX - 1) / 3, ""),
            (r#""tools":"#, "{}", (VALUES_MAX - 1) / 3, ""),
        ] {
            assert!(scan(start, item, most, end).is_ok(), "{item}");
            let error = scan(start, item, most + 1, end).err();
            assert!(matches!(error, Some(JsonError::TooManyValues { .. })), "{item}");
        }
        let ids = scan(r#""prompt":["#, "0", 2 * VALUES_MAX, "]").unwrap();
        assert!(ids.raw("prompt").is_some() && ids.value("prompt").is_null());
        let arguments = scan(r#""tools":[{"arguments":""#, "0", VALUES_MAX, r#""}]"#).unwrap();
        assert!(arguments.has_too_many_arguments() && !ids.has_too_many_arguments());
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
