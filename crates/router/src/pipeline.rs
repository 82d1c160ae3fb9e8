//! The stages of a request.

pub(crate) mod admit;
pub(crate) mod choose;
pub(crate) mod prepare;
pub(crate) mod send;
pub(crate) mod track;
