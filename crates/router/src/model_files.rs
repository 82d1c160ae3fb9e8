//! Finds the files of a model, on this host or on Hugging Face.

pub(crate) mod experts;
pub(crate) mod hub;

use std::path::Path;

use crate::config::{ConfigError, PoolConfig};

/// Where a model's files are searched: the configured directory, the engines' model root, the model names.
pub(crate) type Sources = (String, Option<String>, Vec<String>);

/// Checks that the files of the `[[pool]]` section at position `i` exist.
pub(crate) fn check_files(i: usize, pool: &PoolConfig) -> Result<(), ConfigError> {
    check_tokenizer(&format!("pool[{i}].tokenizer"), &pool.tokenizer)?;
    if pool.chat_template.is_empty() || Path::new(&pool.chat_template).is_file() {
        return Ok(());
    }
    let problem = format!(
        "{:?} is not a file; write the file that the engines use as --chat-template",
        pool.chat_template
    );
    Err(ConfigError::new(&format!("pool[{i}].chat_template"), problem))
}

/// Checks that a `tokenizer` setting names a repository, or a directory that exists.
pub(crate) fn check_tokenizer(field: &str, directory: &str) -> Result<(), ConfigError> {
    let repository = directory.strip_prefix(hub::SCHEME).and_then(hub::Repository::parse);
    if directory.is_empty() || repository.is_some() || Path::new(directory).exists() {
        return Ok(());
    }
    let problem = format!("{directory:?} doesn't exist; write the directory with the model's tokenizer.json");
    Err(ConfigError::new(field, problem))
}
