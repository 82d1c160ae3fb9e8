//! The files of the console, embedded in the binary.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};

use crate::access::operator_auth::OperatorAuth;
use crate::proxy::response::{self, ResponseBody};

/// Only files and data of this router may be used, and no page may show the console in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
     require-trusted-types-for 'script'; trusted-types 'none'";

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

/// Path below `/cairn/console`, content type and content of each file.
static FILES: [(&str, &str, &[u8]); 25] = [
    ("", HTML, include_bytes!("../../../console/index.html")),
    ("/console.css", CSS, include_bytes!("../../../console/console.css")),
    (
        "/icon.svg",
        "image/svg+xml",
        include_bytes!("../../../console/icon.svg"),
    ),
    ("/app.js", JS, include_bytes!("../../../console/app.js")),
    ("/api.js", JS, include_bytes!("../../../console/api.js")),
    ("/columns.js", JS, include_bytes!("../../../console/columns.js")),
    ("/chart.js", JS, include_bytes!("../../../console/chart.js")),
    ("/decision.js", JS, include_bytes!("../../../console/decision.js")),
    ("/findings.js", JS, include_bytes!("../../../console/findings.js")),
    ("/format.js", JS, include_bytes!("../../../console/format.js")),
    ("/html.js", JS, include_bytes!("../../../console/html.js")),
    ("/queue.js", JS, include_bytes!("../../../console/queue.js")),
    ("/savings.js", JS, include_bytes!("../../../console/savings.js")),
    ("/traffic.js", JS, include_bytes!("../../../console/traffic.js")),
    ("/sign_in.js", JS, include_bytes!("../../../console/sign_in.js")),
    ("/summary.js", JS, include_bytes!("../../../console/summary.js")),
    ("/workers.js", JS, include_bytes!("../../../console/workers.js")),
    ("/lost_index.js", JS, include_bytes!("../../../console/lost_index.js")),
    ("/decisions.js", JS, include_bytes!("../../../console/decisions.js")),
    ("/table.js", JS, include_bytes!("../../../console/table.js")),
    (
        "/vendor/preact.js",
        JS,
        include_bytes!("../../../console/vendor/preact.js"),
    ),
    ("/vendor/htm.js", JS, include_bytes!("../../../console/vendor/htm.js")),
    (
        "/vendor/uplot.js",
        JS,
        include_bytes!("../../../console/vendor/uplot.js"),
    ),
    (
        "/vendor/uplot.css",
        CSS,
        include_bytes!("../../../console/vendor/uplot.css"),
    ),
    ("/vendor/NOTICE", TEXT, include_bytes!("../../../console/vendor/NOTICE")),
];

/// Whether a path is one of the console's files, which are equal on all routers.
pub(crate) fn has(path: &str) -> bool {
    let name = path.strip_prefix("/cairn/console");
    FILES.iter().any(|(file, _, _)| Some(*file) == name)
}

/// Serves a file of the console; `None` if the request is for something else.
///
/// The files are the same for everyone and say nothing about the cluster. So a browser gets the files without a token,
/// and sends the token with requests for data. Without a token in the configuration, the rule for operators applies.
pub(crate) fn serve(
    auth: &OperatorAuth,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
    peer: SocketAddr,
) -> Option<Response<ResponseBody>> {
    let name = path.strip_prefix("/cairn/console")?;
    if !matches!(*method, Method::GET | Method::HEAD) || !(auth.has_token() || auth.allows(headers, peer)) {
        return None;
    }
    if name == "/" {
        // Relative links of the page need the path without the slash.
        let mut response = response::own(StatusCode::PERMANENT_REDIRECT, TEXT, "");
        let location = HeaderValue::from_static("../console");
        response.headers_mut().insert(header::LOCATION, location);
        return Some(response);
    }
    let (_, content_type, content) = FILES.iter().find(|(file, _, _)| *file == name)?;
    let mut response = response::own(StatusCode::OK, content_type, *content);
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-cache"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    Some(response)
}
