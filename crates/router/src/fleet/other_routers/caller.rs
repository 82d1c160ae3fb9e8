//! The identity of a caller and model: everything outside of the prompt by which another router may accept or reject a
//! request.
//!
//! A key can be in any header, or in the query. So every header counts, unless a key check shows that its value doesn't
//! matter.

use std::collections::HashSet;

use http::{HeaderMap, HeaderName, Uri};
use sha2::{Digest, Sha256};

/// Headers that are known to identify nobody. Further ids need no entry, because routers learn them (`id_headers`).
const OF_ONE_REQUEST: [&str; 11] = [
    "content-length",
    "content-type",
    "idempotency-key",
    "sentry-trace",
    "traceparent",
    "tracestate",
    "x-amzn-trace-id",
    "x-cloud-trace-context",
    "x-correlation-id",
    "x-request-id",
    "x-stainless-retry-count",
];
/// Parts of the names of headers that usually hold credentials.
const CREDENTIAL_WORDS: [&str; 5] = ["auth", "api-key", "apikey", "token", "cookie"];
/// Stands for every value of a header. No header can contain this byte.
const ANY_VALUE: &[u8] = b"\n";

/// A digest of the path, the model and the headers of a request. Keys can't be read from the digest.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Caller {
    digest: [u8; 32],
    /// Whether a header looks like a credential. No approval depends on this guess.
    pub has_key: bool,
}

impl Caller {
    /// `headers` are the client's.
    pub(crate) fn of(target: &Uri, model: Option<&str>, headers: &HeaderMap) -> Self {
        Self::with_any_value(target, model, headers, &HashSet::new())
    }

    /// The caller who sends these headers, with whatever values in the headers `ids`.
    pub(crate) fn with_any_value(
        target: &Uri,
        model: Option<&str>,
        headers: &HeaderMap,
        ids: &HashSet<HeaderName>,
    ) -> Self {
        let headers = headers.iter().map(|(name, value)| {
            let value = if ids.contains(name) {
                ANY_VALUE
            } else {
                value.as_bytes()
            };
            (name.as_str(), value)
        });
        let mut headers = Vec::from_iter(headers.filter(|(name, _)| !is_of_one_request(name)));
        // The sort is stable, because servers read either the first or the last of a repeated header.
        headers.sort_by_key(|(name, _)| *name);
        let request = [Some(target.path()), target.query(), model].map(|part| part.unwrap_or_default().as_bytes());
        let fields = headers.iter().flat_map(|(name, value)| [name.as_bytes(), value]);
        let mut digest = Sha256::new();
        for field in request.into_iter().chain(fields) {
            digest.update(field.len().to_le_bytes());
            digest.update(field);
        }
        Self {
            digest: digest.finalize().into(),
            has_key: headers.iter().any(|(name, _)| is_credential(name)),
        }
    }
}

pub(super) fn is_of_one_request(name: &str) -> bool {
    OF_ONE_REQUEST.contains(&name)
}

pub(super) fn is_credential(name: &str) -> bool {
    CREDENTIAL_WORDS.iter().any(|word| name.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(target: &str, model: &str, headers: &[(&str, &str)]) -> Caller {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        Caller::of(&target.parse().unwrap(), Some(model), &headers.collect())
    }

    #[test]
    fn only_ids_of_single_requests_leave_the_caller_equal() {
        let (a, b) = (("x-team", "a"), ("x-team", "b"));
        let different = [
            caller("/p", "m", &[]),
            caller("/q", "m", &[]),
            caller("/p?m", "", &[]),
            caller("/p?key=1", "m", &[]),
            caller("/p", "n", &[]),
            caller("/p", "m", &[a]),
            caller("/p", "m", &[("x-tea", "ma")]),
            caller("/p", "m", &[a, b]),
            caller("/p", "m", &[b, a]),
        ];
        assert_eq!(HashSet::from(different).len(), different.len());
        assert!(caller("/p", "m", &[("x-request-id", "1"), a]) == caller("/p", "m", &[a, ("traceparent", "2")]));
    }
}
