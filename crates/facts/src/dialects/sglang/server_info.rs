//! SGLang's `/server_info`: the startup arguments, and the state of each rank's scheduler.

use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route, count, lacks_route};

const SERVER_INFO: Route = Route::new("/server_info", Effort::Scheduler);
const OLDER_SERVER_INFO: Route = Route::new("/get_server_info", Effort::Scheduler);

/// The response.
pub(super) struct ServerInfo(pub Value);

impl ServerInfo {
    pub(super) async fn read<A: Api>(api: &A) -> Result<Self, ReadError<A::Error>> {
        match SERVER_INFO.json(api).await {
            Err(error) if lacks_route::<A>(&error) => OLDER_SERVER_INFO.json(api).await.map(Self),
            info => info.map(Self),
        }
    }

    /// A field of the top level, of `server_args`, of the first scheduler, or of the Rust front end. Null if the field
    /// is missing everywhere.
    pub(super) fn get(&self, field: &str) -> &Value {
        let places = [
            &self.0,
            &self.0["server_args"],
            &self.0["internal_states"][0],
            self.deployment(),
        ];
        let found = places.map(|place| &place[field]).into_iter().find(|v| !v.is_null());
        found.unwrap_or(&Value::Null)
    }

    /// A field that can change while the engine runs. Only the schedulers have the current value, which may be null.
    pub(super) fn live(&self, field: &str) -> &Value {
        let own = self.schedulers().first().and_then(|state| state.get(field));
        own.unwrap_or_else(|| self.get(field))
    }

    /// What only the Rust front end reports; null for the Python front end.
    pub(super) fn deployment(&self) -> &Value {
        &self.0["deployment_info"]
    }

    /// The state of each rank.
    pub(super) fn schedulers(&self) -> &[Value] {
        self.0["internal_states"].as_array().map_or(&[], Vec::as_slice)
    }

    /// A field that is a positive number.
    pub(super) fn count(&self, field: &str) -> Option<u32> {
        count(self.get(field))
    }

    /// A field that is a text and not empty.
    pub(super) fn text(&self, field: &str) -> Option<&str> {
        self.get(field).as_str().filter(|text| !text.is_empty())
    }
}
