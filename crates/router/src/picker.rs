//! The endpoint picker: a second front end, for gateways that carry requests themselves and ask over Envoy's `ext_proc` where to.
//!
//! A gateway opens one gRPC `stream` for each request. `request` leads that through the pipeline and names the engine, and
//! `response` follows the engine's answer. Only `messages` and `stream` know Envoy's types.

mod health;
mod messages;
pub(crate) mod objectives;
mod request;
mod response;
pub(crate) mod server;
mod stream;
