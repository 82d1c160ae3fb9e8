//! The weights and the role that an engine has now.

use cairn_index::{EngineType, Role};

use crate::api::{Api, ReadError};
use crate::dialects::dialect;

/// What an operator can change in a running engine. SGLang's `/server_info` keeps the values of the start. Older
/// engines report none of these values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Present {
    /// Directory or repository of the model.
    pub model_path: Option<String>,
    /// Version of the weights.
    pub weights: Option<String>,
    /// [`Role::Both`] if the engine can't take a part of a split request.
    pub role: Option<Role>,
}

impl Present {
    /// Asks an engine.
    ///
    /// # Errors
    /// When the engine is busy or unavailable. The previous reading then holds.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Result<Self, ReadError<A::Error>> {
        let Some(route) = dialect(engine_type).routes.present else {
            return Ok(Self::default());
        };
        let info = route.optional_json(api).await?;
        Ok(Self {
            model_path: info["model_path"].as_str().map(str::to_owned),
            weights: info["weight_version"].as_str().map(str::to_owned),
            role: info["disaggregation_mode"].as_str().and_then(role_named),
        })
    }

    /// The actual role of an engine whose configured role is `given`. After SGLang's `/pd_role_switch`, a setting or a
    /// Pod's label names the part that the engine can't serve anymore.
    #[must_use]
    pub fn role_instead_of(&self, given: Role) -> Role {
        match (given, self.role) {
            (Role::Prefill | Role::Decode, Some(own @ (Role::Prefill | Role::Decode))) => own,
            _ => given,
        }
    }
}

/// From SGLang's `disaggregation_mode`.
pub(crate) fn role_named(mode: &str) -> Option<Role> {
    match mode {
        "prefill" => Some(Role::Prefill),
        "decode" => Some(Role::Decode),
        "null" => Some(Role::Both),
        _ => None,
    }
}
