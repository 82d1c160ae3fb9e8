//! Turns a server's JSON into the type that a command expects.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// A reply is JSON, but not the expected page.
#[derive(Debug)]
pub struct UnknownFormat {
    url: String,
    cause: serde_json::Error,
}

impl fmt::Display for UnknownFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { url, cause } = self;
        write!(
            f,
            "{url} returned an unknown format ({cause}); use the `cairn` of the router's release"
        )
    }
}

/// The cause is part of the message, because tables and findings show only an error's first line.
impl std::error::Error for UnknownFormat {}

pub(super) fn parse<T: DeserializeOwned>(url: &str, reply: Value) -> Result<T, UnknownFormat> {
    serde_json::from_value(reply).map_err(|cause| UnknownFormat {
        url: url.to_owned(),
        cause,
    })
}
