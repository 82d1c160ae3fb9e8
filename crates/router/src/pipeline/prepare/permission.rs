//! Keeps a tenant's requests to the tenant's `models`.

use http::StatusCode;

use super::Parsed;
use crate::api::{Endpoint, ModelName};
use crate::body::ScannedBody;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::names::Meaning;

impl Parsed {
    /// The only models that the request's tenant may use; `None` for all.
    pub(crate) fn allowed_models(&self) -> Option<&[String]> {
        self.tenant.as_ref()?.models.as_deref()
    }

    /// Whether the tenant is limited, and another router could read a different model than the one that Cairn has checked.
    /// A form can have a second name, and that router may ignore a header.
    pub(crate) fn may_evade_limit(&self) -> bool {
        self.allowed_models().is_some() && self.model != self.model_in_body
    }

    /// Fails if the request could reach a model that its tenant may not use. An unknown name reaches none.
    pub(crate) fn check_permission(&self, fleet: &Fleet, body: &ScannedBody) -> Result<(), ApiError> {
        let Some(models) = self.allowed_models() else {
            return Ok(());
        };
        let tag = if self.model.is_none() {
            self.stored.and_then(|stored| stored.engine)
        } else {
            None
        };
        let holder = tag.and_then(|tag| fleet.workers().find(|(_, worker)| worker.engine.tag == tag));
        let wants = match (holder, self.target(fleet)) {
            (Some((pool, _)), _) => {
                // Any adapter of the pool may have made the response that is read or cancelled.
                let mut adapters = models
                    .iter()
                    .filter_map(|name| pool.adapter(fleet.model(name)?.adapter?));
                Some(Meaning {
                    pools: vec![pool.name.as_str()],
                    name: None,
                    adapter: if self.endpoint == Endpoint::Other {
                        adapters.next()
                    } else {
                        None
                    },
                })
            }
            (None, Ok(target)) => {
                let mut dialects = target.pools().flat_map(|pool| pool.dialects());
                let at_other_paths = dialects.all(|dialect| dialect.names.adapters_at_other_paths);
                Some(Meaning {
                    adapter: self
                        .adapter(&target)
                        .filter(|name| self.selects(name, at_other_paths, body)),
                    name: if self.has_one_name(body) { target.name } else { None },
                    ..Meaning::from(target)
                })
            }
            (None, Err(_)) => self.name().and_then(|name| fleet.meaning(name)),
        };
        match wants {
            Some(wants) if !fleet.permits(models, &wants) => Err(not_allowed()),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a server is sure to read the name that the router has checked. Servers in Go ignore the case of keys, and a
    /// form may have a second name behind its file.
    fn has_one_name(&self, body: &ScannedBody) -> bool {
        let members = body.members();
        let names = members.iter().filter(|member| member.key.eq_ignore_ascii_case("model"));
        self.model_in_body.is_some() && names.count() == 1
    }

    /// Whether the engine is sure to use `adapter`, and neither the base model nor another adapter.
    fn selects(&self, adapter: &str, at_other_paths: bool, body: &ScannedBody) -> bool {
        let has_path = body.members().iter().any(|member| member.key == "lora_path");
        match self.endpoint.api().model_name {
            ModelName::Model => !has_path,
            ModelName::LoraPath => self.adapter_in_body.as_deref() == Some(adapter),
            // A form may have a second name behind its file.
            ModelName::ByFamily => at_other_paths && self.model_in_body.is_some(),
        }
    }
}

pub(crate) fn not_allowed() -> ApiError {
    let message = "this API key may not use that model; send a name that GET /v1/models lists for the key";
    ApiError::new(StatusCode::FORBIDDEN, "permission_error", "model_not_allowed", message).at("model")
}
