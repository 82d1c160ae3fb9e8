//! How requests are routed by path. `docs/api.md` has the same table.

use http::{Method, Uri};

use crate::api::Endpoint;

/// How a request is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// The request is sent to the engine with the best cache hit and load, or by load if the endpoint doesn't use the
    /// cache.
    Engine(Endpoint),
    /// The same, and the body's fields determine the endpoint.
    Invocations,
    /// The request is sent to all engines of a pool.
    AllEngines,
    /// A path below `/v1/` that routers don't know. The request is sent to an engine by load. It may change that engine's
    /// state, or show the requests of other clients.
    Unlisted,
    /// The router responds directly.
    Own,
    /// The path accepts `POST` only.
    WrongMethod,
    /// There is no such path.
    Unknown,
}

impl Route {
    pub(crate) fn reaches_an_engine(self) -> bool {
        matches!(self, Self::Engine(_) | Self::Invocations | Self::Unlisted)
    }
}

/// Paths that also work without `/v1`, as at LiteLLM, including all subpaths.
const WITHOUT_V1: [&str; 6] = [
    "/chat/completions",
    "/completions",
    "/embeddings",
    "/responses",
    "/models",
    "/audio",
];

/// Ends of the paths of inference APIs, which other routers may serve under a prefix.
const API_ENDS: [&str; 4] = ["/completions", "/embeddings", "/responses", "/messages"];

/// The router's own checks and metrics.
pub(crate) const CHECKS: [&str; 6] = ["/livez", "/readyz", "/ping", "/health", "/health_generate", "/metrics"];

/// Further paths that engines serve by load, all with `POST`. They keep no state for their clients.
const BY_LOAD: [&str; 31] = [
    "/v1/audio/speech",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/chat/completions/batch",
    "/v1/chat/completions/render",
    "/v1/chat/completions/derender",
    "/v1/completions/render",
    "/v1/completions/derender",
    "/v1/messages/count_tokens",
    "/v1/messages/render",
    "/v1/responses/render",
    "/v1/tokenize",
    "/v1/detokenize",
    "/v1/classify",
    "/v1/score",
    "/v1/rerank",
    "/v1/decisions",
    "/v1/systemone",
    "/tokenize",
    "/detokenize",
    "/pooling",
    "/classify",
    "/encode",
    "/score",
    "/rerank",
    "/v2/rerank",
    "/v2/embed",
    "/generative_scoring",
    "/cohere/v2/chat",
    "/parse_function_call",
    "/separate_reasoning",
];

/// Paths outside of `/v1/` where engines describe themselves.
const DESCRIPTIONS: [&str; 4] = ["/version", "/tokenizer_info", "/model_info", "/get_model_info"];

/// Paths that load or unload adapters.
const ADAPTERS: [&str; 4] = [
    "/v1/load_lora_adapter",
    "/v1/unload_lora_adapter",
    "/load_lora_adapter",
    "/unload_lora_adapter",
];

/// What a request's method and target mean.
pub(crate) struct Resolved {
    /// The target without a slash at the end of its path. Another router gets this form.
    pub plain: Uri,
    /// The same, and with `/v1` if the client has left that out.
    pub for_engines: Uri,
    pub route: Route,
}

/// Resolves the path and query that a client has sent, to the proxy or to a gateway.
pub(crate) fn resolve(method: &Method, sent: &Uri) -> Resolved {
    let plain = without_slash(sent).unwrap_or_else(|| sent.clone());
    let for_engines = with_v1(&plain).unwrap_or_else(|| plain.clone());
    Resolved {
        route: route(method, for_engines.path()),
        plain,
        for_engines,
    }
}

/// The route of a path in the engines' form. Engines decode the path, so the router does too.
pub(crate) fn route(method: &Method, path: &str) -> Route {
    if let Some(endpoint) = Endpoint::of_path(path)
        && method == Method::POST
    {
        return Route::Engine(endpoint);
    }
    let path = &*percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let route = match path {
        _ if is_ambiguous(path) => return Route::Unknown,
        "/invocations" => Route::Invocations,
        "/v1/models" => return Route::Own,
        _ if path.starts_with("/v1/models/") => return Route::Own,
        _ if DESCRIPTIONS.contains(&path) => return Route::Engine(Endpoint::Other),
        _ if ADAPTERS.contains(&path) => Route::AllEngines,
        _ if BY_LOAD.contains(&path) && method == Method::POST => Route::Engine(Endpoint::Other),
        _ if BY_LOAD.contains(&path) && !path.starts_with("/v1/") => Route::WrongMethod,
        _ if names_stored_response(path) => return Route::Engine(Endpoint::Other),
        _ => match Endpoint::of_path(path) {
            Some(endpoint) => Route::Engine(endpoint),
            // Engines have further paths there, some with other methods, and new paths with each version.
            None if path.starts_with("/v1/") => return Route::Unlisted,
            None => return Route::Unknown,
        },
    };
    if method == Method::POST {
        route
    } else {
        Route::WrongMethod
    }
}

/// Whether a decoded path reads, deletes or cancels a stored response.
fn names_stored_response(path: &str) -> bool {
    let Some(rest) = path.strip_prefix("/v1/responses/") else {
        return false;
    };
    let (id, action) = rest.split_once('/').unwrap_or((rest, ""));
    id.starts_with("resp") && matches!(action, "" | "cancel" | "input_items")
}

/// Whether a proxy or an engine might resolve a decoded path to another path.
fn is_ambiguous(path: &str) -> bool {
    // Python's `$` also matches before a line break.
    path.contains(char::is_control)
        || path.contains("/..")
        || path.contains("/./")
        || path.contains("//") && !path.starts_with("/v1/models/")
}

/// A target without the slash at the end of its path; `None` if it has none. Engines would redirect the client to that
/// path, on the engine's own address.
fn without_slash(target: &Uri) -> Option<Uri> {
    let path = target.path().strip_suffix('/')?;
    // The console's path has a meaning with the slash too.
    if path.is_empty() || path.starts_with("/cairn/") {
        return None;
    }
    match target.query() {
        Some(query) => format!("{path}?{query}").parse().ok(),
        None => path.parse().ok(),
    }
}

/// The engines' form of a target that lacks `/v1`; `None` for all others.
fn with_v1(target: &Uri) -> Option<Uri> {
    let is_below = |start: &&str| {
        target
            .path()
            .strip_prefix(*start)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    WITHOUT_V1
        .iter()
        .any(is_below)
        .then(|| format!("/v1{target}").parse().ok())?
}

/// Whether an unknown path passes through: an inference API under a prefix, as at Azure, or a path that the operator has `allowed`.
/// Any other path may administer the other router or its engines.
pub(crate) fn is_other_routers_path(path: &str, allowed: &[String]) -> bool {
    let path = &*percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let is_api = API_ENDS.iter().any(|end| path.ends_with(end));
    let is_own = CHECKS.contains(&path) || path.starts_with("/cairn/");
    let is_plain = !is_ambiguous(path) && !path.contains(['?', '#', ';', '\\']);
    is_plain && !is_own && (is_api || allowed.iter().any(|start| path.starts_with(start)))
}

/// Whether a path is an engine's, also under a prefix. `/generate` under a prefix shows nothing: LiteLLM makes keys at
/// `/key/generate`.
pub(crate) fn names_an_engines_api(path: &str) -> bool {
    const SEGMENTS_MAX: usize = 32;
    let path = &*percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let path = path.trim_end_matches('/');
    // Each end is read whole. In doubt, a path is an engine's.
    if path.matches('/').count() > SEGMENTS_MAX {
        return true;
    }
    let mut ends = path.match_indices('/').map(|(at, _)| &path[at..]);
    ends.any(|end| {
        let lacks_v1 = API_ENDS.contains(&end) || WITHOUT_V1.iter().any(|start| end.starts_with(start));
        lacks_v1 || (route(&Method::POST, end).reaches_an_engine() && (end == path || end != "/generate"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inference_and_allowed_paths_pass_through() {
        let passes = |path| is_other_routers_path(path, &["/key/".into(), "/c".into(), "/health".into()]);
        let passing = [
            "/openai/deployments/m/chat/completions",
            "/key/info",
            "/health/liveliness",
        ];
        assert!(passing.into_iter().all(passes));
        let kept = [
            "/sleep",
            "/key/%2e%2e/sleep",
            "/sleep%3F/completions",
            "/cairn/status",
            "/health",
        ];
        assert!(!kept.into_iter().any(passes));
    }

    #[test]
    fn targets_work_without_v1_and_with_a_slash() {
        for (sent, plain, for_engines) in [
            ("/v1/models", "/v1/models", "/v1/models"),
            ("/v1/models/", "/v1/models", "/v1/models"),
            ("/completions/?a=1", "/completions?a=1", "/v1/completions?a=1"),
            ("/completionsx", "/completionsx", "/completionsx"),
            ("/", "/", "/"),
            ("/cairn/console/", "/cairn/console/", "/cairn/console/"),
        ] {
            let resolved = resolve(&Method::POST, &Uri::from_static(sent));
            assert_eq!(resolved.plain, plain);
            assert_eq!(resolved.for_engines, for_engines);
        }
    }

    #[test]
    fn paths_have_the_documented_routes() {
        let check = |method: Method, path: &str, want: Route| assert_eq!(route(&method, path), want, "{method} {path}");
        check(Method::POST, "/v1/chat/completions", Route::Engine(Endpoint::Chat));
        check(Method::GET, "/v1/chat/completions", Route::WrongMethod);
        check(Method::POST, "/generate", Route::Engine(Endpoint::Generate));
        check(
            Method::POST,
            "/v1/messages/count_tokens",
            Route::Engine(Endpoint::Other),
        );
        check(Method::GET, "/v1/responses/resp_1", Route::Engine(Endpoint::Other));
        check(Method::POST, "/rerank", Route::Engine(Endpoint::Other));
        check(Method::GET, "/tokenizer_info", Route::Engine(Endpoint::Other));
        check(Method::POST, "/v1/load_lora_adapter", Route::AllEngines);
        check(Method::GET, "/v1/models/a/b", Route::Own);
        check(Method::POST, "/v1/%6coad_lora_adapter", Route::AllEngines);
        check(Method::POST, "/v1/chat/%63ompletions", Route::Engine(Endpoint::Chat));
        check(Method::POST, "/v1/fault_tolerance%2Fapply", Route::Unlisted);
        check(Method::GET, "/v1/audio/voices", Route::Unlisted);
        check(Method::GET, "/v1/chat/completions/batch", Route::Unlisted);
        check(Method::POST, "/v1/responses/resp_1/other", Route::Unlisted);
        check(Method::GET, "/rerank", Route::WrongMethod);
        check(Method::POST, "/v1/%2e%2e/sleep", Route::Unknown);
        check(Method::POST, "/v1/unload_lora_adapter%0A", Route::Unknown);
        // Paths that change an engine's state aren't for clients.
        for path in ["/sleep", "/pause", "/flush_cache", "/metrics", "/"] {
            check(Method::POST, path, Route::Unknown);
        }
    }
}
