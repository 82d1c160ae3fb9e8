//! Finds the cause of a failed connection, which libraries put several levels below their own errors, and says what to change.

use std::error::Error;
use std::io;

/// The innermost cause of an error: "Connection refused" instead of "client error (Connect)".
#[must_use]
pub fn innermost<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause
}

/// The innermost cause of a failed connection in plain words.
#[must_use]
pub fn cause_text(error: &(dyn Error + 'static)) -> String {
    let cause = innermost(error).to_string();
    // What TLS and HTTP/2 make of the other side's first bytes.
    if cause.contains("received corrupt message of type") {
        "the server doesn't use TLS".to_owned()
    } else if cause.contains("frame with invalid size") {
        "the server uses TLS, but tls_ca_file isn't set".to_owned()
    } else {
        cause
    }
}

/// Why a call to an index node failed: the innermost cause if there was no connection, otherwise the message of the server.
#[must_use]
pub fn cause_of(status: &tonic::Status) -> String {
    // Only a status that tonic made for a failed connection has a source.
    match status.source() {
        Some(source) => cause_text(source),
        None if is_from_http_server(status) => {
            "it isn't an index node, but an HTTP server such as a router; use an index node's `listen` address"
                .to_owned()
        }
        None => status.message().to_owned(),
    }
}

/// Whether the response came from an HTTP server without gRPC. tonic can't read such a response, and makes the status
/// itself.
#[must_use]
pub fn is_from_http_server(status: &tonic::Status) -> bool {
    status.message().contains("while receiving response with status")
}

/// Why a port can't be opened, and what to do. `setting` names the setting with the address.
#[must_use]
pub fn why_not_listening(error: &io::Error, setting: &str) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!("it is in use; stop the process that uses it, or change `{setting}`"),
        io::ErrorKind::AddrNotAvailable => format!("this host doesn't have that address; change `{setting}`"),
        io::ErrorKind::PermissionDenied => {
            format!("this user may not open the port; change `{setting}` to a port from 1024 on")
        }
        _ => format!("{error}; change `{setting}`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_that_cannot_be_opened_is_explained() {
        for (kind, words) in [
            (io::ErrorKind::AddrInUse, "stop the process that uses it"),
            (io::ErrorKind::AddrNotAvailable, "this host doesn't have that address"),
            (io::ErrorKind::PermissionDenied, "from 1024 on"),
            (io::ErrorKind::Other, "other error"),
        ] {
            let text = why_not_listening(&kind.into(), "listen");
            assert!(text.contains(words) && text.contains("change `listen`"), "{text}");
        }
    }

    #[test]
    fn tls_on_one_side_is_explained() {
        let error = |text: &str| io::Error::other(text.to_owned());
        let text = cause_text(&error("received corrupt message of type InvalidContentType"));
        assert!(text.contains("doesn't use TLS"), "{text}");
        let text = cause_text(&error("connection error detected: frame with invalid size"));
        assert!(text.contains("tls_ca_file"), "{text}");
    }
}
