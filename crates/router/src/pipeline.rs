//! The stages of a request: [`admit`], [`prepare`], then for each attempt [`choose`] and [`send`], and [`track`]
//! throughout. The [`waiting_room`] holds a request until the first choice, during a wait in the [`queue`] or for an
//! engine.
//!
//! The stages take and return values, and know nothing of hyper. A front end moves the bytes.

pub(crate) mod aborts;
pub(crate) mod admit;
pub(crate) mod choose;
pub(crate) mod prepare;
pub(crate) mod queue;
pub(crate) mod send;
pub(crate) mod track;
pub(crate) mod trials;
pub(crate) mod waiting_room;
