//! Finds the names in a tenant's body by which engines look up state without the cache salt, and replaces them.
//!
//! [`rule`] is the table of those names, and `docs/security-reference.md` has the reason for each. The table follows the
//! engines' request types, so a `uuid` in a tool's schema or arguments stays. It holds for all paths and engine types, because a
//! name that an engine doesn't read may change without harm.

use std::ops::Range;

use bytes::Bytes;

use super::json::{Cursor, JsonError};
use super::name_scope::NameScope;
use super::scan::ScannedBody;

/// Maximum number of names in a body. Replacing them adds at most 1 MiB to the body, and takes about 30 ms.
const NAMES_MAX: usize = 16_384;
/// vLLM 0.36 puts this tag before a part's `uuid` to make the item's key.
const UUID_TAG: &str = "uuid:";

/// A kind of object in a body. Lists in between don't count, so a batch has the rules of its elements.
#[derive(Clone, Copy)]
enum NamePlace {
    Body,
    /// A message, an item of the Responses API, or a query or document to score.
    Message,
    /// A part of a message's content.
    Part,
    /// SGLang's description of one image, sound or video.
    Media,
    /// vLLM's preprocessed media.
    Features,
    /// Lists of vLLM's cache keys, by modality.
    Keys,
    ExtraArguments,
    Sampling,
    CustomParams,
    Session,
}

/// What happens to a member's value, unless that is null.
#[derive(Clone, Copy)]
enum NameRule {
    /// The value has further names. No place leads back to itself, which bounds the recursion.
    Enter(NamePlace),
    Replace(Replacement),
    /// A name that all engines ignore if it is empty. An empty one stays.
    ReplaceUnlessEmpty,
    /// Each element of a list is a cache key.
    ReplaceKeys,
    Reject,
}

#[derive(Clone, Copy, Debug)]
enum Replacement {
    /// The tenant's own name, for a value of any type. vLLM turns each type into a text.
    Name,
    /// The same, but null for an empty name. That is no session at vLLM, and at SGLang one that tenants would share.
    Session,
    /// The key of the item with the tenant's own name.
    Key,
    /// Null, for a hint that the engine would have to trust.
    Null,
}

/// The table of names.
fn rule(place: NamePlace, key: &str) -> Option<NameRule> {
    use NamePlace::{Body, CustomParams, ExtraArguments, Features, Keys, Media, Message, Part, Sampling, Session};
    use NameRule::{Enter, Reject, Replace, ReplaceKeys, ReplaceUnlessEmpty};
    use Replacement::{Name, Null};
    Some(match (place, key) {
        // vLLM finds media by the client's names.
        (Body, "messages" | "input" | "previous_input_messages") => Enter(Message),
        (Body, "query" | "queries" | "documents" | "items") => Enter(Message),
        (Body, "text_1" | "text_2" | "data_1" | "data_2") => Enter(Message),
        (Body, "content_parts") | (Message, "content" | "output" | "reasoning") => Enter(Part),
        (Part, "uuid") => Replace(Name),
        (Body, "features") => Enter(Features),
        (Body, "multi_modal_uuids") | (Features, "mm_hashes") => Enter(Keys),
        (Keys, _) => ReplaceKeys,
        // SGLang may trust hashes of media. Without a hash, it reads the media.
        (Body, "image_data" | "video_data" | "audio_data" | "images") | (Part, "image_url") => Enter(Media),
        (Body, "mm_hashes" | "mm_content_hashes") | (Media, "content_hash" | "hash" | "pad_value") => Replace(Null),
        // Sessions keep blocks in the cache, and equal routing keys share a place in SGLang's queue.
        (Body, "vllm_xargs") => Enter(ExtraArguments),
        (Body, "session_id") => Replace(Replacement::Session),
        (ExtraArguments, "session_id") | (Body, "routing_key") => ReplaceUnlessEmpty,
        // SGLang continues the prompt of a session that was opened on the engine itself.
        (Body, "session_params") => Enter(Session),
        (Session, "id") => Reject,
        // SGLang looks for blocks at this peer.
        (Body, "sampling_params") => Enter(Sampling),
        (Body | Sampling, "custom_params") => Enter(CustomParams),
        (CustomParams, "supernode_peer") => Replace(Null),
        _ => return None,
    })
}

/// Why the names in a body can't be made the tenant's own.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RenameError {
    #[error(
        "tenants can't use `session_params.id`, because the engine's sessions have no owner; send the whole \
         conversation instead"
    )]
    Session,
    #[error("the body has more than {NAMES_MAX} names of media or sessions; split the request")]
    TooMany,
    #[error(transparent)]
    Json(#[from] JsonError),
}

/// The replacements in one body.
#[derive(Debug)]
pub(crate) struct Renames {
    scope: NameScope,
    /// In the order of the body.
    values: Vec<(Range<usize>, Replacement)>,
}

impl Renames {
    /// `None` if the body has no names. All duplicates of a member count.
    pub(crate) fn find(body: &ScannedBody, scope: &NameScope) -> Result<Option<Self>, RenameError> {
        let mut search = NameSearch {
            // Keys are decoded from the strict copy, but only the client's text has the values' full lengths.
            cursor: Cursor::in_valid(body.bytes()),
            strict: body.strict(),
            values: Vec::new(),
        };
        for member in body.members() {
            if let Some(rule) = rule(NamePlace::Body, &member.key) {
                search.cursor.at = member.value.start;
                search.value(rule)?;
            }
        }
        Ok((!search.values.is_empty()).then(|| Self {
            scope: scope.clone(),
            values: search.values,
        }))
    }

    /// The body in which the names were found, with the replacements. All other bytes stay unchanged.
    pub(super) fn apply(&self, body: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(body.len() + 80 * self.values.len());
        let mut copied = 0;
        for (value, replacement) in &self.values {
            out.extend_from_slice(&body[copied..value.start]);
            out.extend_from_slice(self.replace(&body[value.clone()], *replacement).as_bytes());
            copied = value.end;
        }
        out.extend_from_slice(&body[copied..]);
        out.into()
    }

    /// The JSON text that takes the place of `json`.
    fn replace(&self, json: &[u8], replacement: Replacement) -> String {
        let text = serde_json::from_slice::<String>(json).ok();
        let name = text.as_ref().map_or(json, String::as_bytes);
        match (replacement, name.strip_prefix(UUID_TAG.as_bytes())) {
            (Replacement::Null, _) => "null".to_owned(),
            (Replacement::Session, _) if name.is_empty() => "null".to_owned(),
            (Replacement::Key, Some(name)) => format!("\"{UUID_TAG}{}\"", self.scope.own(name)),
            (Replacement::Key, None) | (Replacement::Name | Replacement::Session, _) => {
                format!("\"{}\"", self.scope.own(name))
            }
        }
    }
}

/// One pass over the values that may have names. The text is valid JSON.
struct NameSearch<'a> {
    cursor: Cursor<'a>,
    strict: &'a [u8],
    values: Vec<(Range<usize>, Replacement)>,
}

impl NameSearch<'_> {
    /// Applies a rule to the value at the cursor, and skips the value.
    fn value(&mut self, rule: NameRule) -> Result<(), RenameError> {
        if self.cursor.peek() == Some(b'n') {
            return Ok(self.cursor.value()?);
        }
        match rule {
            NameRule::Enter(place) => self.elements(|search| search.object(place)),
            NameRule::ReplaceKeys => self.elements(|search| search.value(NameRule::Replace(Replacement::Key))),
            NameRule::ReplaceUnlessEmpty if self.cursor.text[self.cursor.at..].starts_with(b"\"\"") => {
                Ok(self.cursor.value()?)
            }
            NameRule::ReplaceUnlessEmpty => self.value(NameRule::Replace(Replacement::Name)),
            NameRule::Replace(_) if self.values.len() == NAMES_MAX => Err(RenameError::TooMany),
            NameRule::Replace(replacement) => {
                let start = self.cursor.at;
                self.cursor.value()?;
                self.values.push((start..self.cursor.at, replacement));
                Ok(())
            }
            NameRule::Reject => Err(RenameError::Session),
        }
    }

    /// Visits a value that is no list, or else the elements of all nested lists, without recursion.
    fn elements(&mut self, visit: impl Fn(&mut Self) -> Result<(), RenameError>) -> Result<(), RenameError> {
        let mut open_lists = 0_usize;
        loop {
            self.cursor.skip_space();
            match self.cursor.next_byte()? {
                b'[' => open_lists += 1,
                b']' => open_lists -= 1,
                b',' => {}
                _ => {
                    self.cursor.at -= 1;
                    visit(self)?;
                }
            }
            if open_lists == 0 {
                return Ok(());
            }
        }
    }

    /// Applies the rules of a place to the members of an object. Skips a value of another type.
    fn object(&mut self, place: NamePlace) -> Result<(), RenameError> {
        if self.cursor.peek() != Some(b'{') {
            return Ok(self.cursor.value()?);
        }
        // Each turn begins at `{` or `,`.
        while self.cursor.next_byte()? != b'}' {
            self.cursor.skip_space();
            if self.cursor.peek() == Some(b'}') {
                continue;
            }
            let key = self.cursor.string()?.decode(self.strict)?;
            self.cursor.skip_space();
            self.cursor.expect_byte(b':', "`:` after a key")?;
            self.cursor.skip_space();
            match rule(place, &key) {
                Some(rule) => self.value(rule)?,
                None => self.cursor.value()?,
            }
            self.cursor.skip_space();
        }
        Ok(())
    }
}
