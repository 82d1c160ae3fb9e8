//! A file with the costs of an engine, as `cairn calibrate` or a user writes it.

use serde_json::Value;

use super::{InvalidTiming, Timing};

/// The fields of a [`Timing`], and perhaps `tokens`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct TimingFile {
    /// The costs and the shape.
    pub timing: Timing,
    /// The field `tokens`: the size of one rank's GPU cache in KV tokens.
    pub capacity_tokens: Option<u64>,
}

/// Why a file has no usable costs.
#[derive(Debug, thiserror::Error)]
pub enum InvalidTimingFile {
    /// A field is missing, unknown, or of the wrong type.
    #[error(transparent)]
    Fields(#[from] serde_json::Error),
    /// The shape is impossible.
    #[error(transparent)]
    Shape(#[from] InvalidTiming),
    /// The cache has no size.
    #[error("tokens is {0}; give the KV tokens of one rank as a whole number above 0")]
    Tokens(Value),
}

impl TryFrom<Value> for TimingFile {
    type Error = InvalidTimingFile;

    fn try_from(mut json: Value) -> Result<Self, InvalidTimingFile> {
        let tokens = json.as_object_mut().and_then(|fields| fields.remove("tokens"));
        let size = |value: Value| {
            value
                .as_u64()
                .filter(|n| *n > 0)
                .ok_or(InvalidTimingFile::Tokens(value))
        };
        let capacity_tokens = tokens.map(size).transpose()?;
        let timing: Timing = serde_json::from_value(json)?;
        timing.validate()?;
        Ok(Self {
            timing,
            capacity_tokens,
        })
    }
}
