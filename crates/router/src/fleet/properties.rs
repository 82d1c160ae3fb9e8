//! Reads the properties of an engine's current run: names, adapters, limits, and tokenization.

use std::time::Duration;

use cairn_facts::{CacheFacts, EngineMetrics, Models, Present, ReadError, Settings, Tasks, dialect, is_unanswered};
use http::StatusCode;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fleet::engine_api::{EngineApi, RouteError};
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::{Engine, Loaded, Served};
use crate::fleet::own_requests::send;
use crate::upstream::Upstream;

/// Longest time for one request.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A text whose token ids differ between most tokenizers.
pub(crate) const SAMPLE_TEXT: &str =
    "Check: naïve façade \u{1f642} 漢字, 12345.678; def f(x):\n\treturn x**2  # it's  spaced\r\n";

/// Reads names, adapters, weights and role. Returns whether anything has changed. The known values stay until the
/// engine responds again, unless the engine was down: the process at that address may be another one.
pub(crate) async fn read_models(engine: &Engine, upstream: &Upstream) -> bool {
    let Some(served) = served(engine, upstream).await else {
        engine.set_models_outdated();
        return engine.is_down() && engine.forget_served();
    };
    engine.set_served(served)
}

async fn served(engine: &Engine, upstream: &Upstream) -> Option<Served> {
    let api = EngineApi::new(engine, upstream, TIMEOUT);
    let models = Models::read(&api).await;
    let refused = match &models {
        Err(ReadError::Request(RouteError::NoResponse { .. })) => return None,
        other => matches!(
            other,
            Err(ReadError::Request(RouteError::Status { status: 401 | 403, .. }))
        ),
    };
    if engine.set_refuses_key(refused) {
        tracing::warn!(
            engine = engine.url,
            "the engine rejects the router's requests; set `api_key_file` under its [[engine]], or `engine_api_key_file`"
        );
    }
    let models = models
        .inspect_err(|error| tracing::debug!(engine = engine.url, %error, "the engine doesn't list its models"))
        .ok()?;
    if let Some(known) = models.owner {
        engine.set_named_type(known);
    }
    let present = Present::read(&api, engine.engine_type()).await;
    let lacks_present = present.is_err() && (engine.is_down() || engine.served().is_none_or(|old| old.lacks_present));
    // An engine that was down may have restarted with other weights.
    let known = engine.served().filter(|_| !lacks_present).unwrap_or_default();
    let present = present.unwrap_or_else(|_| known.present.clone());
    let adapters = models.adapters.into_iter().map(|adapter| {
        let loaded = Loaded {
            path: adapter.path,
            since_ms: 0,
            listed_ms: 0,
        };
        (adapter.name, loaded)
    });
    Some(Served {
        models: models.names,
        has_several_models: models.are_several,
        adapters: adapters.collect(),
        root: present.model_path.clone().or(models.root),
        max_model_len: models.max_model_len,
        present,
        lacks_present,
        owner: models.owner,
    })
}

/// Reads the engine's tokenization fingerprint. Returns whether the fingerprint has changed. Without a response, the
/// old value stays.
pub(crate) async fn read_fingerprint(engine: &Engine, upstream: &Upstream) -> bool {
    let fingerprint = fingerprint(engine, upstream).await;
    fingerprint.is_some_and(|fingerprint| engine.set_fingerprint(fingerprint))
}

/// Reads the settings in the same way. `needs_sizes`: no agent reports the engine's ranks, slots and cache.
pub(crate) async fn read_settings(engine: &Engine, upstream: &Upstream, needs_sizes: bool) -> bool {
    let read = settings(engine, upstream, needs_sizes)
        .await
        .inspect_err(|error| tracing::debug!(engine = engine.url, %error, "the engine doesn't report its settings"));
    let unanswered = read.as_ref().err().filter(|error| hides_settings(error));
    let has_changed = engine.set_unread_settings(unanswered.map(ToString::to_string));
    let Ok(mut settings) = read else {
        return has_changed;
    };
    // An engine that is registered as another type obeys the salt like the family that it names.
    if let Some(named) = engine.served().and_then(|served| served.owner)
        && named != engine.engine_type()
        && dialect(named).salt.depend_on_model()
    {
        let api = EngineApi::new(engine, upstream, TIMEOUT);
        settings.model_obeys_salt = match Settings::read(&api, named, None, None).await {
            Ok(own) => own.model_obeys_salt,
            Err(_) => engine.settings().is_some_and(|before| before.model_obeys_salt),
        };
    }
    measure_caches(engine, upstream, &mut settings).await;
    engine.set_settings(settings) || has_changed
}

/// Adds what an engine's pages don't say about its caches.
async fn measure_caches(engine: &Engine, upstream: &Upstream, settings: &mut Settings) {
    let (api, before) = (EngineApi::new(engine, upstream, TIMEOUT), engine.settings());
    let Some(served) = engine.served() else { return };
    if served.owner.is_none() && settings.version.is_none() {
        let was_off = || {
            before
                .as_ref()
                .is_some_and(|before| before.cache.prefix_caching == Some(false))
        };
        if Tasks::are_of_an_encoder(&api).await.unwrap_or_else(was_off) {
            settings.cache.prefix_caching.get_or_insert(false);
        }
    }
    if engine.is_registered() {
        return;
    }

    engine.run.report(settings.run);
    if let Some(model) = served.models.first().filter(|_| engine.revision_name.get().is_some()) {
        let post = |path, body: String| async move {
            let sent = send(upstream, EngineRequest::own(engine, path, body.into()), TIMEOUT).await;
            sent.is_ok_and(|(status, _)| status.is_success())
        };
        // The doubt after a failed measurement lasts for the run, unless the engine wasn't ready for it.
        let measured = if engine.has_passed() { before.as_deref() } else { None };
        settings
            .test_connector(&api, (engine.engine_type(), model), measured, post)
            .await;
    }
}

/// Whether the engine has the route, or may have it. Its settings could then show a cache that ignores the salt.
fn hides_settings(error: &ReadError<RouteError>) -> bool {
    is_unanswered::<EngineApi<'_>>(error) || matches!(error, ReadError::Request(RouteError::Status { status: 500, .. }))
}

pub(crate) async fn settings(
    engine: &Engine,
    upstream: &Upstream,
    needs_sizes: bool,
) -> Result<Settings, ReadError<RouteError>> {
    let (api, engine_type) = (EngineApi::new(engine, upstream, TIMEOUT), engine.engine_type());
    let metrics = match engine.dialect().routes.settings_need_metrics {
        // TensorRT-LLM shows its ranks only there.
        false if needs_sizes => EngineMetrics::read(&api, engine_type).await.ok().flatten(),
        false => None,
        true if needs_sizes => (EngineMetrics::read(&api, engine_type).await).map_err(ReadError::Request)?,
        true if engine.is_registered() => return Settings::read_version(&api).await,
        true => return version_and_reuse(engine, &api).await,
    };
    let before = engine.settings();
    Settings::read(&api, engine_type, metrics.as_ref(), before.as_deref()).await
}

/// What salts depend on, of an engine without an agent.
async fn version_and_reuse(engine: &Engine, api: &EngineApi<'_>) -> Result<Settings, ReadError<RouteError>> {
    let (settings, page) = tokio::join!(
        Settings::read_version(api),
        EngineMetrics::read(api, engine.engine_type())
    );
    let mut settings = settings?;
    settings.run = page.as_ref().ok().and_then(|page| page.as_ref()?.run());
    settings.cache = match page.map_err(ReadError::Request) {
        Ok(page) => CacheFacts::of_reuse(&page.unwrap_or_default(), ""),
        Err(error) if hides_settings(&error) => return Err(error),
        Err(_) => engine.settings().unwrap_or_default().cache.clone(),
    };
    Ok(settings)
}

/// A hash of the token ids that the engine makes of a text, a chat and a chat with tools. 0 if the engine tokenizes
/// none of the three.
async fn fingerprint(engine: &Engine, upstream: &Upstream) -> Option<u64> {
    let user = |content| json!({"role": "user", "content": content});
    let turns = json!([user("Hello"), {"role": "assistant", "content": "Hi."}, user("Weather?")]);
    let tools = json!([{"type": "function", "function": {"name": "weather", "description": "The weather",
        "parameters": {"type": "object", "properties": {}}}}]);
    let with_system = json!([{"role": "system", "content": "Be brief."}, user("Hello")]);
    let samples = [
        json!({"prompt": SAMPLE_TEXT}),
        json!({"messages": turns}),
        json!({"messages": with_system, "tools": tools}),
    ];
    let answers = samples.map(|mut body| {
        if let Some(model) = engine.model() {
            body["model"] = model.into();
        }
        send(
            upstream,
            EngineRequest::own(engine, engine.dialect().routes.tokenize, body.to_string().into()),
            TIMEOUT,
        )
    });
    let (mut hash, mut has_ids) = (Sha256::new(), false);
    for answer in futures::future::join_all(answers).await {
        let (status, body) = answer.ok()?;
        if status == StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        has_ids |= answer["tokens"].is_array();
        hash.update(answer["tokens"].to_string());
    }
    let first = hash.finalize().into_iter().take(8);
    Some(u64::from(has_ids) * first.fold(0, |number, byte| number << 8 | u64::from(byte)))
}
