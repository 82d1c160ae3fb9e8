//! Reads a response while it is relayed: events, tokens, usage and errors.

pub(crate) mod choices;
pub(crate) mod doubt;
mod ending;
pub(crate) mod error_event;
pub(crate) mod event;
pub(crate) mod fault;
mod marks;
pub(crate) mod model_name;
pub(crate) mod pooling;
pub(crate) mod reader;
pub(crate) mod recorder;
pub(crate) mod response_id;
pub(crate) mod skim;
pub(crate) mod sse;
pub(crate) mod usage;
