//! Requests for adapters that engines load on demand.

use http::header;

use super::{Clearance, Parsed, Prepared, Preparer, Received, RequestHead};
use crate::error::ApiError;
use crate::fleet::on_demand::{Demand, Found, Key};

impl Preparer {
    /// Reads the engines again for a request whose model seems to be missing.
    pub(crate) async fn look_for_model(&self, request: &Received) {
        // The next offer reports the error of a request that can't be parsed.
        let parsed = self.parse(&request.head, &request.body).ok();
        let name = parsed.and_then(|(parsed, _)| parsed.model);
        self.cluster.look_for(name.as_deref().unwrap_or_default()).await;
    }

    /// Has engines load the model of a request that failed with `error`. Fails with the client's error unless an engine
    /// succeeds.
    pub(crate) async fn load_adapter(&self, request: &Received, error: ApiError) -> Result<(), ApiError> {
        let (parsed, _) = self.parse(&request.head, &request.body)?;
        let Some(name) = &parsed.model else { return Err(error) };
        match self.on_demand.find(demand(name, &request.head, &parsed)).await {
            Found::Loaded => Ok(()),
            Found::Nowhere => Err(error),
            Found::Pending => Err(ApiError::unavailable(
                "adapter_loading",
                "the engines haven't said yet whether they can load an adapter with this name; retry the request",
            )),
            Found::Broken => Err(ApiError::invalid(
                "adapter_invalid",
                "the engines found an adapter with this name, but couldn't load it; their logs say why",
            )
            .at("model")),
        }
    }

    /// Lets further engines load the adapter of a request, if the adapter was loaded on demand.
    pub(crate) fn share_adapter(&self, request: &Prepared) {
        let name = &request.routing.adapter;
        if !name.is_empty() {
            self.on_demand
                .offer(name, || demand(name, &request.head, &request.parsed));
        }
    }
}

fn demand(name: &str, head: &RequestHead, parsed: &Parsed) -> Demand {
    Demand {
        name: name.to_owned(),
        endpoint: parsed.endpoint,
        bases: parsed
            .allowed_models()
            .filter(|models| models.iter().all(|model| model != name))
            .map(<[String]>::to_vec),
        key: match parsed.tenant {
            Some(_) => Key::OfRouter,
            None if matches!(head.clearance, Clearance::Approved(_)) => Key::OfRouter,
            None => Key::OfClient(head.headers.get(header::AUTHORIZATION).cloned()),
        },
    }
}
