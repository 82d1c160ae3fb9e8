//! The HTTP front end: accepts connections, and passes each request to the right handler.

pub(crate) mod connection;
pub(crate) mod cors;
pub(crate) mod dispatch;
pub(crate) mod http2;
pub(crate) mod http2_request;
pub(crate) mod listener;
pub(crate) mod long_wait;
pub(crate) mod models;
pub(crate) mod models_of_engines;
pub(crate) mod origin_form;
pub(crate) mod read_buffer;
mod reset;
pub(crate) mod trainer;
pub(crate) mod websocket;

use std::sync::Arc;

use crate::config::Config;
use crate::fleet::cluster::Cluster;
use crate::operator::Operator;
use crate::pipeline::admit::Admission;
use crate::pipeline::waiting_room::WaitingRoom;
use crate::proxy::Proxy;
use crate::proxy::read_body::BodyReader;

/// State shared by all client connections.
pub(crate) struct Front {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub admission: Arc<Admission>,
    pub bodies: BodyReader,
    /// Holds each request until a first worker is chosen.
    pub waiting_room: Arc<WaitingRoom>,
    pub proxy: Arc<Proxy>,
    pub operator: Arc<Operator>,
}
