//! Admits only clients with an engine's key, where nothing else checks clients. vLLM checks its key only at some paths.

use http::{HeaderMap, StatusCode};

use super::Preparer;
use crate::error::ApiError;
use crate::fleet::pool::Pool;

impl Preparer {
    /// Fails if a client needs the key of some engine, and lacks it.
    pub(crate) fn check_engine_key(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if !self.needs_engine_key() || self.engine_keys.is_any_sent(headers) {
            return Ok(());
        }
        Err(invalid_key(
            "the API key is missing or unknown; send the engines' API key as `Authorization: Bearer`",
        ))
    }

    /// Fails if a client has only the key of another pool's engines.
    pub(crate) fn check_key_of_pool(&self, headers: &HeaderMap, pool: &Pool) -> Result<(), ApiError> {
        if !self.engine_keys.may_differ() || !self.needs_engine_key() {
            return Ok(());
        }

        let keys = || pool.workers.iter().map(|worker| &worker.engine.key);
        if !keys().any(|key| key.exists()) || keys().any(|key| key.is_sent(headers)) {
            return Ok(());
        }
        Err(invalid_key("this model's engines have another API key; send that key"))
    }

    fn needs_engine_key(&self) -> bool {
        self.tenants.access().needs_engine_key
    }
}

pub(crate) fn invalid_key(message: &str) -> ApiError {
    ApiError::new(
        StatusCode::UNAUTHORIZED,
        "authentication_error",
        "invalid_api_key",
        message,
    )
}
