//! The stages of a request: [`admit`], [`prepare`], then for each attempt [`choose`] and [`send`], and [`track`] throughout.
//!
//! They take and return values, and know nothing of hyper. A front end moves the bytes.

pub(crate) mod admit;
pub(crate) mod choose;
pub(crate) mod prepare;
pub(crate) mod queue;
pub(crate) mod send;
pub(crate) mod track;
