//! Finds a pool's tokenizer: in the configured directory, the engines' model directory, a local model cache or the hub.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_tokens::{LoadOptions, ModelTokens, Shared};

use crate::config::{PoolConfig, read_template};
use crate::model_files::hub::{Hub, Repository, SCHEME};

/// Model root of engines that use the built-in tokenizer.
const EMBEDDED_ROOT: &str = "cairn:embedded";

/// Maximum number of repositories that are tried for one pool.
const REPOSITORIES_MAX: usize = 3;

/// Where a tokenizer is.
pub(super) struct Place {
    /// For operators.
    pub description: String,
    /// `None` for the built-in tokenizer.
    directory: Option<PathBuf>,
}

impl Place {
    pub(super) fn embedded() -> Self {
        Self {
            description: "built in".into(),
            directory: None,
        }
    }

    fn at(what: &str, directory: &Path) -> Self {
        Self {
            description: format!("{what} {}", directory.display()),
            directory: Some(directory.to_owned()),
        }
    }
}

/// Finds a tokenizer on this host. Otherwise returns the repositories to try.
pub(super) fn locate(
    configured: &str,
    root: Option<&str>,
    models: &[String],
    hub: &Hub,
) -> Result<Place, Vec<Repository>> {
    if configured == EMBEDDED_ROOT || (configured.is_empty() && root == Some(EMBEDDED_ROOT)) {
        return Ok(Place::embedded());
    }
    let mut repositories = Vec::new();
    if let Some(name) = configured.strip_prefix(SCHEME) {
        repositories.extend(Repository::parse(name));
    } else if !configured.is_empty() {
        return Ok(Place::at("configured directory", Path::new(configured)));
    } else if let Some(dir) = root.map(Path::new).filter(|dir| dir.join("tokenizer.json").is_file()) {
        return Ok(Place::at("the engine's directory", dir));
    } else {
        repositories.extend(root.and_then(Repository::of_snapshot));
        let names = root.into_iter().chain(models.iter().map(String::as_str));
        repositories.extend(names.filter_map(Repository::parse));
        repositories.dedup();
    }
    if let Some(dir) = repositories.iter().find_map(|repository| hub.cached(repository)) {
        return Ok(Place::at("local model cache", &dir));
    }
    // A name without an owner is rarely a repository on the hub.
    repositories.retain(|repository| {
        repository.has_owner() || !configured.is_empty() || hub.snapshots(repository).next().is_some()
    });
    repositories.truncate(REPOSITORIES_MAX);
    Err(repositories)
}

/// Downloads the first tokenizer found in `repositories`. An error says how to supply a missing tokenizer.
pub(super) async fn download(repositories: &[Repository], hub: &Hub) -> Result<Place, String> {
    let mut problem = String::new();
    for repository in repositories {
        match hub.download(repository).await {
            Ok(dir) => return Ok(Place::at("downloaded to", &dir)),
            Err(reason) if problem.is_empty() => problem = format!(" ({repository}: {reason})"),
            Err(_) => {}
        }
    }
    if let Some(dir) = repositories
        .iter()
        .find_map(|repository| hub.snapshots(repository).next())
    {
        let mut place = Place::at("local model cache", &dir);
        place.description += &format!(", which may lack files{problem}");
        return Ok(place);
    }
    Err(format!(
        "no tokenizer was found for this pool{problem}; set `tokenizer` under [[pool]] to its directory"
    ))
}

/// Loads a tokenizer.
pub(super) fn load(place: &Place, options: LoadOptions) -> Result<ModelTokens, String> {
    let loaded = match &place.directory {
        Some(dir) => ModelTokens::load(dir, options),
        None => ModelTokens::embedded_with(options),
    };
    loaded.map_err(|error| error.to_string())
}

/// Loads the tokenizer that a section names, with its template. That may need a download.
pub(super) async fn load_named(pool: PoolConfig, hub: Arc<Hub>, shared: Arc<Shared>) -> Result<ModelTokens, String> {
    let (name, caches) = (pool.tokenizer.clone(), Arc::clone(&hub));
    let located = tokio::task::spawn_blocking(move || locate(&name, None, &[], &caches)).await;
    let place = match located.map_err(|error| error.to_string())? {
        Ok(place) => place,
        Err(repositories) => download(&repositories, &hub).await?,
    };
    let loaded = tokio::task::spawn_blocking(move || {
        load(
            &place,
            LoadOptions {
                shared,
                ..options_of(&pool)?
            },
        )
    })
    .await;
    loaded.map_err(|error| error.to_string())?
}

/// Load options that match the options of the pool's engines. An error names the configuration field at fault.
pub(super) fn options_of(pool: &PoolConfig) -> Result<LoadOptions, String> {
    let chat_template = match (pool.chat_template.as_str(), &pool.template_text) {
        ("", _) => None,
        (_, Some(text)) => Some(text.to_string()),
        (path, None) => {
            Some(read_template(path.as_ref()).map_err(|reason| format!("chat_template {path:?} {reason}"))?)
        }
    };
    Ok(LoadOptions {
        chat_template,
        trust_request_chat_template: pool.trust_request_chat_template,
        content_format: pool.chat_template_content_format,
        exclude_tools_when_tool_choice_none: pool.exclude_tools_when_tool_choice_none,
        default_chat_template_kwargs: pool.default_chat_template_kwargs.clone(),
        ..LoadOptions::default()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cairn_tokens::ContentFormatOption;

    use super::*;

    #[test]
    fn options_under_pool_reach_the_tokenizer() {
        let text = "chat_template_content_format = \"openai\"\ntrust_request_chat_template = true\n\
                    exclude_tools_when_tool_choice_none = true\ndefault_chat_template_kwargs = { a = 1 }";
        let options = options_of(&toml::from_str(text).unwrap()).unwrap();
        assert_eq!(options.content_format, ContentFormatOption::OpenAi);
        assert!(options.trust_request_chat_template && options.exclude_tools_when_tool_choice_none);
        assert_eq!(options.default_chat_template_kwargs["a"], 1);
    }
}
