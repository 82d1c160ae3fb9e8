//! Whether a worker runs each step together with other data-parallel ranks (a DP group).

use serde::{Deserialize, Serialize};

use crate::revision::VALUE_CHARS_MAX;

const AUTO: &str = "auto";
/// Words that are meant as a switch. As names, these words would put all engines into one group.
const SWITCH_WORDS: &str = "yes no on off enable enabled disable disabled active inactive always never independent \
                            none null nil unset undefined unknown empty n/a default automatic detect";

/// What a setting, the engine or its Pod says about one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lockstep {
    /// Whether the worker is in lockstep with the engine's other ranks; `None` if unknown.
    pub is_on: Option<bool>,
    /// The group's name, equal for all ranks of an engine. Empty: the group is the ranks behind the worker's API
    /// server, unless the rank numbers show a larger group.
    pub group: String,
    /// The engine's number for the first rank behind the worker's API server. Above 0, the engine has further API
    /// servers.
    pub first_rank: u32,
    /// Whether the engine has reported `first_rank`. Otherwise, a 0 may be wrong. Matters only in a named group.
    pub is_numbered: bool,
}

impl Lockstep {
    /// Describes `rank` of the `ranks` at `url`, where each run of `together` consecutive ranks is a group.
    #[must_use]
    pub fn of_rank(url: &str, rank: u32, ranks: u32, together: u32) -> Self {
        Self {
            is_on: (ranks > 1).then_some(together > 1),
            group: match (2..ranks).contains(&together) {
                true => format!("{url}#{}", rank - rank % together),
                false => String::new(),
            },
            ..Self::default()
        }
    }
}

/// The setting `lockstep` of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LockstepSetting {
    /// Detects lockstep from the engine, the model and the Pod.
    #[default]
    Auto,
    /// The engine's ranks are in lockstep (`true`) or independent (`false`).
    Fixed(bool),
    /// The engine's ranks are in lockstep with the ranks of all API servers that have this name.
    Named(String),
}

impl LockstepSetting {
    /// Overrides what was `found` without the setting.
    #[must_use]
    pub fn apply(&self, found: Lockstep) -> Lockstep {
        let (is_on, group) = match self {
            Self::Auto => return found,
            Self::Fixed(true) => (true, found.group),
            Self::Fixed(false) => (false, String::new()),
            Self::Named(name) => (true, name.clone()),
        };
        Lockstep {
            is_on: Some(is_on),
            group,
            ..found
        }
    }
}

impl std::str::FromStr for LockstepSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
        match text.to_ascii_lowercase().as_str() {
            AUTO => Ok(Self::Auto),
            "true" => Ok(Self::Fixed(true)),
            "false" => Ok(Self::Fixed(false)),
            // A number may be meant as a switch too, or as the number of ranks.
            word if SWITCH_WORDS.split(' ').any(|switch| switch == word)
                || word == "-"
                || word.parse::<f64>().is_ok() =>
            {
                Err(format!(
                    "lockstep is {text:?}; write true, false, \"{AUTO}\", or a group's name such as \"group-1\""
                ))
            }
            _ if (1..=VALUE_CHARS_MAX).contains(&text.len()) && text.chars().all(is_allowed) => {
                Ok(Self::Named(text.to_owned()))
            }
            _ => Err(format!(
                "lockstep is {text:?}; write true, false, \"{AUTO}\", or a group's name of up to {VALUE_CHARS_MAX} letters, \
                 digits and -_.:/"
            )),
        }
    }
}

impl Serialize for LockstepSetting {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Auto => serializer.serialize_str(AUTO),
            Self::Fixed(is_on) => serializer.serialize_bool(*is_on),
            Self::Named(name) => serializer.serialize_str(name),
        }
    }
}

impl<'de> Deserialize<'de> for LockstepSetting {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(
            untagged,
            expecting = "lockstep must be true, false, \"auto\" or a group's name in quotes"
        )]
        enum Written {
            Fixed(bool),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Fixed(is_on) => Ok(Self::Fixed(is_on)),
            Written::Text(text) => text.parse().map_err(serde::de::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_and_numbers_are_no_names() {
        for text in [
            "off", "disabled", "Enabled", "NULL", "default", "0", "1", "8", "-1", "1.0", "-", "",
        ] {
            let error = text.parse::<LockstepSetting>().unwrap_err();
            assert!(error.contains("write true, false"), "{error}");
        }
        for name in ["a", "group-1", "node", "10.0.0.9:29550"] {
            assert_eq!(name.parse(), Ok(LockstepSetting::Named(name.into())));
        }
    }
}
