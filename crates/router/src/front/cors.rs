//! Cross-origin requests: which web pages may use the router from a browser.

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::proxy::response::{self, ResponseBody};

/// Time in seconds for which a browser remembers the answer to a preflight request; more than most accept.
const MAX_AGE_S: u32 = 7_200;
/// Methods that the router's paths accept.
const METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, POST, OPTIONS");

/// The allowed origin for a request from a web page that `allowed` lists.
pub(crate) fn allowed_origin(allowed: &[String], headers: &HeaderMap) -> Option<HeaderValue> {
    if allowed.is_empty() {
        return None;
    }
    let origin = headers.get(header::ORIGIN)?;
    let is_allowed = |allowed: &String| allowed == "*" || origin == allowed.as_str();
    allowed.iter().any(is_allowed).then(|| origin.clone())
}

/// Responds to `OPTIONS`, by which a browser finds out whether a web page may send a request.
pub(crate) fn options(headers: &HeaderMap, origin: Option<&HeaderValue>) -> Response<ResponseBody> {
    let mut response = response::own(StatusCode::NO_CONTENT, "text/plain", "");
    let out = response.headers_mut();
    out.remove(header::CONTENT_TYPE);
    out.insert(header::ALLOW, METHODS);
    if origin.is_some() {
        out.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        out.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from(MAX_AGE_S));
        if let Some(requested) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            out.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
        }
    }
    response
}

/// Lets the web page that sent the request read the response.
pub(crate) fn allow(headers: &mut HeaderMap, origin: HeaderValue) {
    const EXPOSED: HeaderValue = HeaderValue::from_static("x-request-id, request-id, retry-after");
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    // Caches must not give the response to pages of other origins.
    headers.append(header::VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_origins_are_allowed() {
        let mut headers = HeaderMap::new();
        headers.insert("origin", "https://a.example".parse().unwrap());
        let allowed = |list: &[&str]| {
            let list: Vec<String> = list.iter().map(ToString::to_string).collect();
            allowed_origin(&list, &headers).is_some()
        };
        assert!(!allowed(&[]) && !allowed(&["https://b.example", "https://a.example.evil"]));
        assert!(allowed(&["https://b.example", "https://a.example"]) && allowed(&["*"]));
        assert_eq!(allowed_origin(&["*".into()], &HeaderMap::new()), None);
    }
}
