//! Whether the router takes a request.

pub(crate) mod in_flight;
