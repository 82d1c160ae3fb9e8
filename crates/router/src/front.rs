//! The HTTP front end: accepts connections, and passes each request to the part that answers it.

pub(crate) mod connection;
pub(crate) mod cors;
pub(crate) mod dispatch;
pub(crate) mod listener;
pub(crate) mod models;
pub(crate) mod origin_form;
pub(crate) mod response;
pub(crate) mod routes;
