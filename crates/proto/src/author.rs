//! The author of a call that changes the cluster, for the history.

use tonic::Request;
use tonic::metadata::MetadataValue;

const KEY: &str = "cairn-author-bin";

/// The request with its author.
#[must_use]
pub fn with_author<T>(mut request: Request<T>, author: &str) -> Request<T> {
    let value = MetadataValue::from_bytes(author.as_bytes());
    request.metadata_mut().insert_bin(KEY, value);
    request
}

/// The author that a request names; empty for none.
#[must_use]
pub fn author_of<T>(request: &Request<T>) -> String {
    let value = request.metadata().get_bin(KEY).and_then(|value| value.to_bytes().ok());
    String::from_utf8_lossy(&value.unwrap_or_default()).into_owned()
}
