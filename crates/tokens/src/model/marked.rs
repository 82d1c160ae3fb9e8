//! Encodes a rendered text whose marks stand for known ids, and keeps the passes that are new.

use super::{ModelTokens, Prompt, PromptEnd, Terms};
use crate::Token;
use crate::digest::Digest;
use crate::error::EncodeError;
use crate::passes::{Mark, Marks, Middle, NewPass};
use std::ops::Range;

/// One prompt, from left to right. Each step begins after an added token, and ends before one.
struct Encoding<'a, 'k> {
    tokens: &'a ModelTokens,
    text: &'a str,
    scope: Digest,
    terms: Option<&'a mut Terms<'k>>,
    ids: Vec<Token>,
    /// Length of the text that has its ids.
    done: usize,
    /// The last text that was encoded, with the place of its ids.
    last: (&'a str, Range<usize>),
    /// The same for the last new pass.
    newest: Option<(&'a str, Range<usize>)>,
}

impl ModelTokens {
    /// Like [`Self::encode`], for a whole text with marks.
    pub(super) fn encode_marked(
        &self,
        text: &str,
        marks: &Marks,
        add_special: bool,
        terms: Option<&mut Terms<'_>>,
    ) -> Result<Prompt, EncodeError> {
        let (mut known_bytes, mut known_ids) = (0, 0);
        for mark in &marks.list {
            if let Mark::Known { pass, .. } = mark {
                known_bytes += pass.middle_bytes;
                known_ids += pass.ids.len();
            }
        }
        self.check_length(text.len() + known_bytes)?;

        let encoder = &self.vocabulary.encoder;
        let mut encoding = Encoding {
            tokens: self,
            text,
            scope: marks.scope,
            terms,
            ids: Vec::with_capacity(known_ids + marks.list.len() + text.len() / 2),
            done: 0,
            last: ("", 0..0),
            newest: None,
        };
        if add_special {
            encoding.ids.extend_from_slice(&encoder.before);
        }
        let is_complete = encoding.all(&marks.list)?;

        let Encoding {
            mut ids, last, newest, ..
        } = encoding;
        if !is_complete {
            let end = PromptEnd::Budget;
            return Ok(Prompt { ids, end });
        }
        let (sample, place) = newest.unwrap_or(last);
        self.samples.offer(sample, &ids[place]);
        if add_special {
            ids.extend_from_slice(&encoder.after);
        }
        let end = PromptEnd::Whole;
        Ok(Prompt { ids, end })
    }
}

/// Each method returns `false` if the terms have stopped the encoding.
impl Encoding<'_, '_> {
    fn all(&mut self, marks: &[Mark]) -> Result<bool, EncodeError> {
        for mark in marks {
            match mark {
                Mark::Known { at, pass } => {
                    if !self.up_to(*at)? {
                        return Ok(false);
                    }
                    self.ids.extend_from_slice(&pass.ids);
                }
                Mark::New(pass) => {
                    if !self.new_pass(pass)? {
                        return Ok(false);
                    }
                }
            }
        }
        self.up_to(self.text.len())
    }

    fn new_pass(&mut self, pass: &NewPass) -> Result<bool, EncodeError> {
        let splitter = &self.tokens.vocabulary.splitter;
        let Some(inside) = splitter.fixed_part(&self.text[pass.output.clone()]) else {
            pass.keep(self.text, None);
            return Ok(true);
        };
        let range = pass.output.start + inside.start..pass.output.start + inside.end;
        if !self.up_to(range.start)? {
            return Ok(false);
        }

        let first = self.ids.len();
        let digest = self.scope.then(self.text[range.clone()].as_bytes());
        if let Some(earlier) = pass.item.pass_of_text(digest) {
            self.ids.extend_from_slice(&earlier.ids);
            self.done = range.end;
        } else if !self.up_to(range.end)? {
            return Ok(false);
        }
        self.newest = Some((&self.text[range.clone()], first..self.ids.len()));
        let ids = &self.ids[first..];
        pass.keep(self.text, Some(Middle { range, digest, ids }));
        Ok(true)
    }

    fn up_to(&mut self, end: usize) -> Result<bool, EncodeError> {
        let text = &self.text[self.done..end];
        self.done = end;
        // Most templates write the same line break between all messages.
        if text == self.last.0 {
            self.ids.extend_from_within(self.last.1.clone());
            return Ok(true);
        }

        let first = self.ids.len();
        let terms = self.terms.as_deref_mut();
        let is_complete = self.tokens.encode_segments(text, self.scope, &mut self.ids, terms)?;
        self.last = (text, first..self.ids.len());
        Ok(is_complete)
    }
}
