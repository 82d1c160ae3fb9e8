//! Converts gRPC messages to and from the types of the index.

mod batch;
mod check;
pub mod limits;
mod outcome;
mod spec;

use crate::v1;

pub use check::{check_push, check_reused, check_soft};
pub use outcome::{BatchAnswer, RegisterAnswer};

/// Why a message is rejected: the field, the problem and what is allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A required field is missing.
    #[error("`{field}` is missing; set it")]
    Missing {
        /// Name of the field in the `.proto` file.
        field: &'static str,
    },
    /// A repeated field, or the sum of several, has too many elements.
    #[error("`{field}` has {count} elements, but at most {max} are allowed; split the message")]
    TooMany {
        /// Name of the field.
        field: &'static str,
        /// Number of elements.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// A text is too long.
    #[error("`{field}` has {len} bytes, but at most {max} are allowed; shorten it")]
    TooLong {
        /// Name of the field.
        field: &'static str,
        /// The text's length in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// An invalid value.
    #[error("`{field}` is invalid: {reason}")]
    Invalid {
        /// Name of the field.
        field: &'static str,
        /// The problem, and what is allowed.
        reason: String,
    },
}

impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        tonic::Status::invalid_argument(error.to_string())
    }
}

/// Rejects a text that is longer than `max` bytes or has control characters.
pub(crate) fn text(field: &'static str, value: String, max: usize) -> Result<String, WireError> {
    if value.len() > max {
        return Err(WireError::TooLong {
            field,
            len: value.len(),
            max,
        });
    }
    if value.chars().any(char::is_control) {
        return Err(WireError::Invalid {
            field,
            reason: "control characters aren't allowed".to_owned(),
        });
    }
    Ok(value)
}

/// Like [`text`], but also rejects an empty text.
pub(crate) fn name(field: &'static str, value: String) -> Result<String, WireError> {
    if value.is_empty() {
        return Err(WireError::Missing { field });
    }
    text(field, value, limits::NAME_BYTES_MAX)
}

/// Rejects more than `max` elements.
pub(crate) fn count(field: &'static str, count: usize, max: usize) -> Result<(), WireError> {
    if count > max {
        return Err(WireError::TooMany { field, count, max });
    }
    Ok(())
}

/// The error for an enum value that this version doesn't know.
pub(crate) fn unknown_enum(field: &'static str, value: i32) -> WireError {
    WireError::Invalid {
        field,
        reason: format!("enum value {value} is unknown; upgrade the older side"),
    }
}

/// Wraps a variant of [`v1::op::Op`] in its message.
pub(crate) fn op(op: v1::op::Op) -> v1::Op {
    v1::Op { op: Some(op) }
}
