//! Matches the text that an engine sends with the text of the generated ids.
//!
//! An engine's text lags behind the ids, and lacks the markers and some white space that parsers remove. Nothing else
//! may differ.

use std::collections::VecDeque;
use std::sync::Arc;

use cairn_tokens::{Detokenizer, ModelTokens, Piece, Token};

use crate::metrics::interruption::Interruption;
use crate::output::recorder::Field;

/// Maximum number of ids in an output. No engine generates more.
const IDS_MAX: usize = 1 << 20;
const DIFFERS: Interruption = Interruption::TextDiffers;

/// The decoded output of one engine, and the part that was sent. A transcript never gets an id of the prompt.
pub(super) struct Transcript {
    detokenizer: Detokenizer,
    /// The pieces that aren't sent completely.
    unsent: VecDeque<Piece>,
    /// Bytes of the first unsent piece that are sent.
    offset: usize,
    /// All text from the first tool call on. Parsers rewrite calls, so the position in this text is unknown.
    calls: Option<String>,
    /// The field of the last text.
    pub field: Option<Field>,
    /// Number of all ids.
    pub ids: usize,
    /// Number of ids up to the last sent character, and of the reasoning ids among them.
    pub sent_ids: usize,
    pub reasoning_ids: usize,
}

impl Transcript {
    /// `field` is that of the text before.
    pub(super) fn new(tokens: &Arc<ModelTokens>, field: Option<Field>) -> Result<Self, Interruption> {
        Ok(Self {
            detokenizer: Detokenizer::new(Arc::clone(tokens)).map_err(|_| Interruption::NoTokenizer)?,
            unsent: VecDeque::new(),
            offset: 0,
            calls: None,
            field,
            ids: 0,
            sent_ids: 0,
            reasoning_ids: 0,
        })
    }

    /// Adds a generated id. Returns the text that the id completes.
    pub(super) fn push(&mut self, id: Token) -> Result<String, Interruption> {
        if self.ids == IDS_MAX {
            return Err(Interruption::Memory);
        }
        self.ids += 1;
        let before = self.unsent.len();
        self.unsent.extend(self.detokenizer.push(id).map_err(|_| DIFFERS)?);
        Ok(self.unsent.range(before..).map(|piece| &*piece.text).collect())
    }

    /// Marks `text` as sent. Fails unless `text` comes next. Returns the white space that the engine has left out
    /// before `text`.
    pub(super) fn send(&mut self, field: Field, mut text: &str) -> Result<String, Interruption> {
        if self.calls.is_some() {
            return self.find_in_calls(text).map(|()| String::new());
        }
        if self.field.is_some_and(|last| last != field) {
            self.skip_marker()?;
        }
        self.field = Some(field);
        let mut left_out = String::new();
        let mut has_begun = false;
        while !text.is_empty() {
            let piece = self.unsent.front().ok_or(DIFFERS)?;
            let rest = &piece.text[self.offset..];
            let common = common_bytes(rest, text);
            // An engine that holds text back may send a marker in parts. But the text may also come after the marker.
            let is_part = || {
                common == text.len()
                    && self
                        .unsent
                        .get(1)
                        .is_none_or(|next| common_bytes(&next.text, text) == 0)
            };
            let step = if piece.is_marker && self.offset == 0 && common < rest.len() && !is_part() {
                has_begun = true;
                left_out.clear();
                rest.len()
            } else if common > 0 || rest.is_empty() {
                has_begun = true;
                text = &text[common..];
                common
            } else {
                let space = rest.chars().next().filter(|next| next.is_whitespace()).ok_or(DIFFERS)?;
                left_out.extend((!has_begun).then_some(space));
                space.len_utf8()
            };
            self.advance(step);
        }
        Ok(left_out)
    }

    /// Fails unless `text` is somewhere in the output that wasn't sent before the first tool call.
    pub(super) fn find_in_calls(&mut self, text: &str) -> Result<(), Interruption> {
        let calls = self.calls.get_or_insert_default();
        let mut offset = std::mem::take(&mut self.offset);
        for piece in self.unsent.drain(..) {
            calls.push_str(&piece.text[std::mem::take(&mut offset)..]);
        }
        calls.contains(text).then_some(()).ok_or(DIFFERS)
    }

    /// Whether a tool call has begun.
    pub(super) fn has_call(&self) -> bool {
        self.calls.is_some()
    }

    /// The unsent rest of the piece with the last sent character.
    pub(super) fn rest_of_piece(&self) -> &str {
        if self.offset == 0 {
            return "";
        }
        self.unsent.front().map_or("", |piece| &piece.text[self.offset..])
    }

    /// Whether all text is sent, apart from the last piece, which may have ended the output.
    pub(super) fn is_sent(&self) -> bool {
        let pieces = self.unsent.iter().rev().skip(1);
        let is_left_out = |piece: &&Piece| piece.is_marker || piece.text.trim().is_empty();
        self.has_call() || pieces.filter(|piece| !is_left_out(piece)).count() <= usize::from(self.offset > 0)
    }

    /// Skips white space and a marker, without which the field can't change.
    fn skip_marker(&mut self) -> Result<(), Interruption> {
        loop {
            let piece = self.unsent.front().ok_or(DIFFERS)?;
            let rest = &piece.text[self.offset..];
            let is_marker = piece.is_marker;
            if !is_marker && !rest.trim().is_empty() {
                return Err(DIFFERS);
            }
            self.advance(rest.len());
            if is_marker {
                return Ok(());
            }
        }
    }

    fn advance(&mut self, bytes: usize) {
        let Some(piece) = self.unsent.front() else { return };
        if self.offset == 0 {
            self.sent_ids += piece.ids;
            self.reasoning_ids += piece.ids * usize::from(self.field == Some(Field::Reasoning) && !piece.is_marker);
        }
        self.offset += bytes;
        if self.offset == piece.text.len() {
            self.unsent.pop_front();
            self.offset = 0;
        }
    }
}

/// Length of the characters that both texts begin with.
fn common_bytes(one: &str, other: &str) -> usize {
    let equal = one.chars().zip(other.chars()).take_while(|(a, b)| a == b);
    equal.map(|(a, _)| a.len_utf8()).sum()
}
