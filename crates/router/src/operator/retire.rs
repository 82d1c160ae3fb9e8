//! `POST /cairn/retire`: has all routers forget a model that has no engines.

use std::time::Duration;

use cairn_proto::v1::RetiredRequest;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_proto::with_author;
use http::StatusCode;

use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::operator::{Operator, findings};
use crate::pages::retire::Retired;

/// Longest wait for the index.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the names that this router has forgotten.
pub(crate) async fn serve(operator: &Operator, query: &str) -> Result<Retired, ApiError> {
    let parameter = |name: &str| url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
    let Some((_, model)) = parameter("model") else {
        return Err(ApiError::invalid("model_missing", "add `?model=NAME` to the path").at("model"));
    };
    let before = operator.cluster.fleet();
    let (pool, name) = subject(&before, &model)?;
    if !operator.cluster.memory.retire(pool, name, crate::runtime::now_ms()) {
        return Err(in_use("the routers' list of adapters is full; unload some, and retry"));
    }
    operator.load_sync.send_notes(findings::notes(operator));
    operator.cluster.rebuilt().await;
    let after = operator.cluster.fleet();
    let mut names = Vec::from_iter(
        before
            .known
            .keys()
            .filter(|name| !after.known.contains_key(*name))
            .cloned(),
    );
    names.sort();
    let author = parameter("author").unwrap_or_default().1;
    let is_listed = tokio::time::timeout(REPORT_TIMEOUT, report(operator, name, &author)).await == Ok(Some(()));
    tracing::info!(pool, ?names, is_listed, "an operator has retired a model");
    Ok(Retired {
        pool: pool.to_owned(),
        names,
    })
}

/// Has the index list the change in its history.
async fn report(operator: &Operator, model: &str, author: &str) -> Option<()> {
    let node = Some(operator.cluster.view().node()).filter(|node| !node.is_empty())?;
    let mut feed = FeedClient::new(operator.auth.credentials().client_channel(&node).ok()?);
    let request = tonic::Request::new(RetiredRequest { model: model.into() });
    feed.retired(with_author(request, author)).await.ok().map(drop)
}

/// The pool, and the name to retire: the pool's own, or a name that the pool's engines have dropped.
fn subject<'a>(fleet: &'a Fleet, model: &'a str) -> Result<(&'a str, &'a str), ApiError> {
    let Some(meaning) = fleet.meaning(model) else {
        let message = "this router knows no such model, so the model is retired already or misspelt; `cairn status` lists the pools";
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "model_not_found",
            message,
        )
        .at("model"));
    };
    if meaning.adapter.is_some() {
        return Err(in_use("this is an adapter; unload it, or retire its model"));
    }
    let pool = meaning.pools[0];
    let present = fleet.pool(pool);
    let has_engines = present.is_some_and(|present| !present.workers.is_empty());
    let name = if has_engines { fleet.unaliased(model) } else { pool };
    let mut sections = fleet.sections.iter();
    if let Some(section) = sections.find(|own| own.name == name || own.pools.iter().any(|of| of == name)) {
        return Err(in_use(format!(
            "[[pool]] {} keeps this model; delete that section, and retry",
            section.name
        )));
    }
    if has_engines && (name == pool || fleet.model(model).is_some()) {
        return Err(in_use(
            "engines of this model are still registered; restart their agents or routers without them, and retry once `cairn status` lacks them, after about 70 s",
        ));
    }
    if !has_engines && present.is_some() {
        return Err(in_use(format!(
            "the index keeps this pool for its policy; run `cairn policy {pool} default`, and retry"
        )));
    }
    Ok((pool, name))
}

fn in_use(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "invalid_request_error", "model_in_use", message)
}
