//! Finds where the next engine begins: after the token with the last character that the client has.
//!
//! Later tokens are generated again. These tokens hold what the first engine had not sent: half a character, a possible
//! stop string, or the start of a tool call.

use std::sync::Arc;

use cairn_tokens::{ModelTokens, Token};

use super::options::Options;
use super::transcript::Transcript;
use crate::metrics::interruption::Interruption;
use crate::output::recorder::{Field, Recording};

/// Characters with which the markers of parsers begin, if the markers aren't separate tokens.
const MARKER_STARTS: [char; 3] = ['<', '[', '{'];

/// The place at which an answer goes on.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    /// The members that all chunks of the response have.
    pub envelope: serde_json::Map<String, serde_json::Value>,
    /// The prompt of the next engine: the first engine's prompt, and then the carried ids.
    pub ids: Vec<Token>,
    /// Number of generated ids that are carried over, and of the reasoning ids among them.
    pub carried: usize,
    pub reasoning: usize,
    /// The field of the client's last text, and that text.
    pub field: Option<Field>,
    pub sent: String,
    /// The rest of the last carried token, which neither engine sends.
    pub owed: String,
}

impl Cut {
    /// Decodes the whole output.
    pub(crate) fn find(
        mut recording: Recording,
        options: &Options,
        tokens: &Arc<ModelTokens>,
    ) -> Result<Self, Interruption> {
        if recording.has_tool_call {
            return Err(Interruption::ToolCall);
        }
        let mut transcript = Transcript::new(tokens, None)?;
        for id in &recording.output {
            transcript.push(*id)?;
        }
        for (field, text) in &recording.text {
            transcript.send(*field, text)?;
        }
        let sent = recording.text.pop().map(|(_, text)| text).unwrap_or_default();
        let owed = transcript.rest_of_piece().to_owned();
        // After a prompt that ends in U+FFFD, vLLM streams the text of the whole prompt.
        let ends_in_bytes = sent.chars().chain(owed.chars()).next_back() == Some(char::REPLACEMENT_CHARACTER);
        let is_parsed = options.has_tools || transcript.field == Some(Field::Reasoning);
        if ends_in_bytes || (is_parsed && owed.contains(MARKER_STARTS)) {
            return Err(Interruption::TextDiffers);
        }
        let mut ids = recording.prompt;
        ids.extend(&recording.output[..transcript.sent_ids]);
        Ok(Self {
            envelope: recording.envelope,
            ids,
            carried: transcript.sent_ids,
            reasoning: transcript.reasoning_ids,
            field: transcript.field,
            sent,
            owed,
        })
    }
}
