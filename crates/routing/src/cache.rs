//! What a router knows about the engines' caches in addition to the index.

pub(crate) mod conversations;
pub(crate) mod hot_prefixes;
pub(crate) mod no_hit;
pub(crate) mod overlay;
pub(crate) mod prediction_error;
