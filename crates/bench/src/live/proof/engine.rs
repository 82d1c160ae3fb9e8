//! One running engine, and what it says about itself.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use cairn_cli::http::{Access, base_url, request_json};
use cairn_facts::{Api, Dialect, Effort, EngineMetrics, Models, Route, Settings, dialect, recognize, titles};
use cairn_index::EngineType;
use cairn_net::http::{Client, Limits};
use http::{Method, Request, StatusCode};
use serde_json::json;

/// Limit of a page that describes an engine.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// An engine that the user has started.
pub struct Engine {
    pub api: EngineApi,
    pub kind: EngineType,
    /// The model's name in requests.
    pub model: String,
    /// Most tokens of prompt and output, if the engine reports that.
    pub max_model_len: Option<u32>,
    pub settings: Settings,
}

/// The HTTP server of an engine.
pub struct EngineApi {
    /// Base URL.
    pub url: String,
    pub client: Client,
}

/// Why an engine's page is missing.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    #[error(transparent)]
    Request(#[from] cairn_net::http::Error),
    #[error("GET {0} returned {1}")]
    Status(&'static str, StatusCode),
}

impl Api for EngineApi {
    type Error = PageError;

    async fn get(&self, route: Route, take: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), PageError> {
        let seconds = match route.effort {
            Effort::Small | Effort::Large | Effort::Scheduler => 15,
            Effort::SlowAtFirst => 5,
        };
        let limits = Limits {
            time: Duration::from_secs(seconds),
            bytes: PAGE_BYTES_MAX,
        };
        let request = Request::get(format!("{}{}", self.url, route.path));
        let mut response = self.client.send(request, Bytes::new(), limits).await?;
        if response.status != StatusCode::OK {
            return Err(PageError::Status(route.path, response.status));
        }
        while let Some(data) = response.chunk().await? {
            take(&data);
        }
        Ok(())
    }

    fn status(error: &PageError) -> Option<u16> {
        match error {
            PageError::Request(_) => None,
            PageError::Status(_, status) => Some(status.as_u16()),
        }
    }
}

impl Engine {
    /// Reads the engine at the URL that `--engine` names.
    pub async fn read(given: &str) -> anyhow::Result<Self> {
        let url = base_url("--engine", given)?;
        ensure!(
            url.starts_with("http:"),
            "--engine is {url}; use an engine without TLS, which all routers can reach"
        );
        let api = EngineApi {
            url: url.clone(),
            client: Client::plain(),
        };
        let unreadable = |error: &dyn std::fmt::Display| {
            anyhow!("cannot read the engine {url}: {error}; check that it runs there, and needs no API key")
        };
        let models = Models::read(&api).await.map_err(|error| unreadable(&error))?;
        let metrics = EngineMetrics::read(&api, recognize([models.owner])).await;
        let metrics = metrics.map_err(|error| unreadable(&error))?;
        let kind = recognize([models.owner, metrics.as_ref().and_then(|page| page.engine_type)]);
        ensure!(
            dialect(kind).advice.is_some(),
            "{url} is no engine of a known kind; use {}",
            titles("or")
        );

        let settings = Settings::read(&api, kind, metrics.as_ref(), None).await;
        let settings = settings.map_err(|error| unreadable(&error))?;
        ensure!(
            settings.ranks.len() <= 1,
            "{url} has {} data-parallel ranks; start each as an engine of its own",
            settings.ranks.len()
        );
        let model = models.names.first().with_context(|| format!("{url} lists no model"))?;
        Ok(Self {
            api,
            kind,
            model: model.clone(),
            max_model_len: models.max_model_len.or(settings.max_model_len),
            settings,
        })
    }

    pub fn url(&self) -> &str {
        &self.api.url
    }

    pub fn dialect(&self) -> &'static Dialect {
        dialect(self.kind)
    }

    /// The family and its version, such as `vLLM 0.36.0`.
    pub fn title(&self) -> String {
        let version = self.settings.version.as_deref().unwrap_or("of unknown version");
        format!("{} {version}", self.dialect().title)
    }

    /// The number of tokens of a prompt, including those that the tokenizer adds.
    pub async fn count_tokens(&self, text: &str) -> anyhow::Result<usize> {
        let url = format!("{}{}", self.url(), self.dialect().routes.tokenize);
        let body = json!({"model": self.model, "prompt": text}).to_string();
        let response = request_json(Method::POST, &url, Access::default(), body.into()).await?;
        let tokens = response["tokens"].as_array();
        Ok(tokens.with_context(|| format!("{url} returned no tokens"))?.len())
    }
}
