//! The proxy: carries requests to engines, and their responses back.

pub(crate) mod attempts;
pub(crate) mod forward;
pub(crate) mod relay;
pub(crate) mod split;
pub(crate) mod upload;
pub(crate) mod upstream;
