//! The form of a request's target: the path alone, and the host as a header, as in HTTP/1.

use http::header::{self, HeaderValue};
use http::{Uri, request};

/// Changes a request to this form. HTTP/2 and some proxies send the whole URL instead, which engines don't expect.
///
/// Also removes a slash at the end of the path. Engines would redirect the client to the path without the slash, on the
/// engine's own address.
pub(crate) fn to_origin_form(parts: &mut request::Parts) {
    if let Some(authority) = parts.uri.authority()
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        // The URL's host replaces the header (RFC 9112, section 3.2.2). A map that is full is rejected for its size.
        let _ = parts.headers.try_insert(header::HOST, host);
    }
    let without_slash = parts.uri.path().strip_suffix('/');
    // The console's path has a meaning with the slash too.
    let plain = without_slash.filter(|path| !path.is_empty() && !path.starts_with("/cairn/"));
    let target = match plain {
        None if parts.uri.authority().is_none() => return,
        None => parts.uri.path_and_query().cloned(),
        Some(path) => match parts.uri.query() {
            Some(query) => format!("{path}?{query}").parse().ok(),
            None => path.parse().ok(),
        },
    };
    if let Some(target) = target {
        parts.uri = Uri::from(target);
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn target_is_a_path_without_a_slash_at_its_end() {
        for (sent, target, host) in [
            ("/v1/models", "/v1/models", None),
            ("/v1/models/", "/v1/models", None),
            ("/v1/messages/?beta=true", "/v1/messages?beta=true", None),
            ("/", "/", None),
            ("/cairn/console/", "/cairn/console/", None),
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
