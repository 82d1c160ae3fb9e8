//! Turns generated ids into text, one id at a time.

use std::sync::Arc;

use crate::{EncodeError, ModelTokens, Token};

/// Most ids that wait for the end of a character. A model can generate invalid bytes for ever, and each id decodes all
/// waiting ids again.
const PENDING_MAX: usize = 32;

/// The text of one id, or of the ids that share a character.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The text, which ends in U+FFFD if the last bytes form no character.
    pub text: String,
    /// Number of ids.
    pub ids: usize,
    /// Whether the piece is an added token other than white space, such as `</think>`.
    pub is_marker: bool,
}

/// Decodes the ids that follow a prompt, without access to the prompt.
#[derive(Debug)]
pub struct Detokenizer {
    tokens: Arc<ModelTokens>,
    /// The ids of a word, and then the pending ids. Without the word, some decoders would drop a leading space.
    window: Vec<Token>,
    word_ids: usize,
    word_bytes: usize,
}

impl Detokenizer {
    /// Begins after a whole character.
    ///
    /// # Errors
    /// [`EncodeError`], if the tokenizer fails.
    pub fn new(tokens: Arc<ModelTokens>) -> Result<Self, EncodeError> {
        let window = tokens.encode_prompt("a", false)?;
        Ok(Self {
            word_ids: window.len(),
            word_bytes: tokens.decode(&window, false)?.len(),
            window,
            tokens,
        })
    }

    /// Reads an id. Returns the completed pieces.
    ///
    /// # Errors
    /// [`EncodeError`], if the tokenizer fails.
    pub fn push(&mut self, id: Token) -> Result<impl Iterator<Item = Piece> + use<>, EncodeError> {
        let is_added = self.tokens.is_added(id);
        let interrupted = match is_added && self.window.len() > self.word_ids {
            true => self.piece(true, false)?,
            false => None,
        };
        self.window.push(id);
        let is_due = is_added || self.window.len() >= self.word_ids + PENDING_MAX;
        Ok(interrupted.into_iter().chain(self.piece(is_due, is_added)?))
    }

    /// The waiting ids as a piece, if the ids end with a whole character or `is_due` is set.
    fn piece(&mut self, is_due: bool, is_added: bool) -> Result<Option<Piece>, EncodeError> {
        let decoded = self.tokens.decode(&self.window, false)?;
        let text = decoded.get(self.word_bytes..).unwrap_or_default();
        if text.ends_with(char::REPLACEMENT_CHARACTER) && !is_due {
            return Ok(None);
        }
        Ok(Some(Piece {
            ids: self.window.drain(self.word_ids..).len(),
            is_marker: is_added && !text.trim().is_empty(),
            text: text.to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(tokens: &Arc<ModelTokens>, ids: &[Token]) -> Vec<Piece> {
        let mut detokenizer = Detokenizer::new(Arc::clone(tokens)).unwrap();
        ids.iter().flat_map(|id| detokenizer.push(*id).unwrap()).collect()
    }

    #[test]
    fn pieces_have_whole_characters_and_all_ids() {
        let tokens = Arc::new(ModelTokens::embedded().unwrap());
        let text = " a \u{1f980}\u{77f3}</think>\n\nb";
        let ids = tokens.encode_prompt(text, false).unwrap();
        let all = pieces(&tokens, &ids);
        assert_eq!(all.iter().map(|piece| &*piece.text).collect::<String>(), text);
        assert_eq!(all.iter().map(|piece| piece.ids).sum::<usize>(), ids.len());
        let markers: Vec<_> = all.iter().filter(|piece| piece.is_marker).collect();
        assert_eq!((markers.len(), &*markers[0].text), (1, "</think>"));

        let lone_byte = tokens.encode_prompt("\u{1f980}", false).unwrap()[0];
        assert_eq!(pieces(&tokens, &[lone_byte; 3 * PENDING_MAX]).len(), 3);
        let cut = pieces(&tokens, &[lone_byte, tokens.token_id("</think>").unwrap()]);
        assert_eq!([&*cut[0].text, &*cut[1].text], ["\u{fffd}", "</think>"]);
    }
}
