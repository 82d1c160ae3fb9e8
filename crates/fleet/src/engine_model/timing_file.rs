//! A file with the costs of an engine, written by `cairn calibrate` or by a user.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::{InvalidTiming, ModelConfig, Timing};

/// The cache sizes in tokens that are valid with any block size.
const TOKENS: RangeInclusive<u64> = 4_096..=ModelConfig::BLOCKS_MAX as u64 - 1;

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
    /// A field isn't the required kind of number. The values are the field's name, the given value and the required
    /// kind.
    #[error("{0} is {1}; give {2}")]
    Number(String, Value, &'static str),
    /// The cache has no possible size.
    #[error("tokens is {0}; give the KV tokens of one rank as a whole number from {low} to {high}", low = TOKENS.start(), high = TOKENS.end())]
    Tokens(Value),
}

impl TryFrom<Value> for TimingFile {
    type Error = InvalidTimingFile;

    fn try_from(mut json: Value) -> Result<Self, InvalidTimingFile> {
        let tokens = json.as_object_mut().and_then(|fields| fields.remove("tokens"));
        let size = |value: Value| {
            value
                .as_u64()
                .filter(|n| TOKENS.contains(n))
                .ok_or(InvalidTimingFile::Tokens(value))
        };
        let capacity_tokens = tokens.map(size).transpose()?;
        // The errors of the deserializer name no field.
        for (name, value) in json.as_object().into_iter().flatten() {
            let is_count = value.as_u64().is_some_and(|n| u32::try_from(n).is_ok());
            let kind = match name.as_str() {
                "ranks" | "stages" | "drafts" | "steps_ahead" | "attention_wave_tokens" if !is_count => {
                    "a count such as 2, without quotes or a point"
                }
                name if (name == "accepted" || name.ends_with("_s")) && !value.is_number() => "a number without quotes",
                _ => continue,
            };
            return Err(InvalidTimingFile::Number(name.clone(), value.clone(), kind));
        }
        let timing: Timing = serde_json::from_value(json)?;
        timing.validate()?;
        Ok(Self {
            timing,
            capacity_tokens,
        })
    }
}
