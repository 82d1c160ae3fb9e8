//! Keeps a tenant from finding another tenant's state in an engine, by a name in the path, a header or the body.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use super::stored_responses;
use crate::body::{EditPlan, NameScope, RenameError, Renames, ScannedBody};
use crate::error::ApiError;
use crate::headers::OVERRIDE_ID;

/// The headers that stand for `session_id` at vLLM, and for `routing_key` at SGLang. Both engines ignore an empty one.
static NAMES: [HeaderName; 2] = [
    HeaderName::from_static("x-session-id"),
    HeaderName::from_static("x-sgl-routing-key"),
];

/// The edits that make a request's names the tenant's own.
pub(crate) struct OwnNames {
    /// The headers to set.
    headers: HeaderMap,
    /// `None` if the body has no names.
    renames: Option<Arc<Renames>>,
    /// Whether the request names a stored response without an owner, which any tenant of its server may have made.
    pub has_unowned_response: bool,
}

impl OwnNames {
    /// `salt` is the tenant's salt for requests without a `cache_salt`. Fails if the request has a name that can't be
    /// the tenant's own.
    pub(crate) fn of(
        (tenant, salt): (&str, &str),
        (path, sent): (&str, &HeaderMap),
        body: &ScannedBody,
    ) -> Result<Self, ApiError> {
        // Engines decode the path.
        let path = percent_decode_str(path).decode_utf8_lossy();
        let has_unowned_response = stored_responses::check_owner(tenant, &path, body)?;
        let scope = NameScope::new(salt, tenant);
        let valid = |value: &[u8]| HeaderValue::from_bytes(value).expect("hex digits keep a header value valid");
        let mut headers = HeaderMap::new();
        for name in &NAMES {
            if let Some(value) = sent.get_all(name).iter().find(|value| !value.is_empty()) {
                headers.insert(name, valid(scope.own(value.as_bytes()).as_bytes()));
            }
        }
        let renames = Renames::find(body, &scope).map_err(rejection)?.map(Arc::new);
        Ok(Self {
            headers,
            renames,
            has_unowned_response,
        })
    }

    /// The edits that the body of every tenant's request needs, wherever it goes. `may_read_ids`: its recipient may find another
    /// request by an id in the body.
    pub(crate) fn edits(&self, may_read_ids: bool) -> EditPlan {
        EditPlan {
            renames: self.renames.clone(),
            removes_ids: may_read_ids,
            ..EditPlan::default()
        }
    }

    /// The same for its headers.
    pub(crate) fn edit_headers(&self, remove: &mut Vec<HeaderName>, set: &mut HeaderMap) {
        remove.push(OVERRIDE_ID);
        set.extend(self.headers.clone());
    }
}

fn rejection(error: RenameError) -> ApiError {
    match error {
        RenameError::Session => ApiError::invalid("name_not_allowed", error.to_string()).at("session_params"),
        RenameError::TooMany => ApiError::invalid("too_many_names", error.to_string()),
        RenameError::Json(error) => error.into(),
    }
}
