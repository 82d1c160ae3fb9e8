//! Finds the files of a model, on this host or on Hugging Face.

pub(crate) mod experts;
pub(crate) mod hub;

/// Where a model's files are searched: the configured directory, the engines' model root, the model names.
pub(crate) type Sources = (String, Option<String>, Vec<String>);
