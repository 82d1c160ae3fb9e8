//! The form of a request's target: the path alone, and the host as a header, as in HTTP/1.

use http::header::{self, HeaderValue};
use http::{Uri, request};

/// Changes a request to this form. HTTP/2 and some proxies send the whole URL instead, which engines don't expect.
pub(crate) fn to_origin_form(parts: &mut request::Parts) {
    let Some(authority) = parts.uri.authority() else { return };
    if let Ok(host) = HeaderValue::from_str(authority.as_str()) {
        // The URL's host replaces the header (RFC 9112, section 3.2.2). A map that is full is rejected for its size.
        let _ = parts.headers.try_insert(header::HOST, host);
    }
    if let Some(target) = parts.uri.path_and_query() {
        parts.uri = Uri::from(target.clone());
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn host_of_a_url_becomes_a_header() {
        for (sent, target, host) in [
            ("/v1/models", "/v1/models", None),
            ("http://router:8080/v1/score?a=1", "/v1/score?a=1", Some("router:8080")),
            ("https://router", "/", Some("router")),
        ] {
            let (mut parts, ()) = Request::get(sent).body(()).unwrap().into_parts();
            to_origin_form(&mut parts);
            assert_eq!(parts.uri.to_string(), target);
            assert_eq!(parts.headers.get("host").map(|host| host.to_str().unwrap()), host);
        }
    }
}
