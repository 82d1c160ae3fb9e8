//! Starts and stops a simulated engine.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_net::security::SecurityError;
use cairn_net::why_not_listening;
use cairn_tokens::{EncodeError, LoadError, LoadOptions, ModelTokens};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Converter;
use crate::config::{Config, ConfigError};
use crate::engine::{Engine, StartRanksError};
use crate::text_generator::TextGenerator;
use crate::{server, transfer};

/// How long a shutdown waits for open streams.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the engine failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory of KV files can't be used.
    #[error("can't write to cache.directory: {0}")]
    Directory(std::io::Error),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A token or TLS file is unusable.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// Binding a listener failed.
    #[error("can't listen on {address}: {}", why_not_listening(source, field))]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The configuration field that holds the address.
        field: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// Loading the tokenizer failed.
    #[error("can't load the tokenizer: {0}")]
    Tokenizer(#[from] LoadError),
    /// The task that loads the tokenizer panicked or was cancelled.
    #[error("the task that loads the tokenizer failed: {0}")]
    TokenizerTask(tokio::task::JoinError),
    /// The tokenizer can't encode the words of generated text.
    #[error("the tokenizer can't encode plain English words: {0}; choose another tokenizer")]
    TextGenerator(#[from] EncodeError),
    /// Opening an event socket failed.
    #[error("{0}; change `events.endpoint` or `events.replay_endpoint`, or stop the process that uses the port")]
    Events(String),
}

/// Event endpoints of one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventEndpoints {
    /// Endpoint of the live stream: the bound address, or the address that the engine connects to.
    pub live: String,
    /// Endpoint of the replay socket, if replay is enabled.
    pub replay: Option<String>,
}

/// A running engine.
pub struct Running {
    /// Address of the HTTP listener.
    pub http: SocketAddr,
    /// Address of the side channel on which decode engines pull blocks. `None` if transfers are disabled.
    pub side_channel: Option<SocketAddr>,
    engine: Arc<Engine>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

/// Starts an engine that rejects all bodies at `/v1/messages` and `/v1/responses`.
pub fn start(config: Config) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    start_with(config, |_, _, _, _| None)
}

/// Starts an engine that serves `/v1/messages` and `/v1/responses` with this `converter`.
pub fn start_with(
    config: Config,
    converter: Converter,
) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    // Boxed, so that this crate compiles the future once; otherwise every binary that starts an engine compiles the
    // future again.
    Box::pin(open(config, converter))
}

/// Checks a configuration and the referenced files. Opens no port and writes nothing.
///
/// # Errors
/// As [`start`].
pub fn check(config: &Config) -> Result<(), StartError> {
    config.clone().with_file_read()?;
    config.security.load()?;
    if let Some(directory) = &config.tokenizer {
        ModelTokens::load(directory, LoadOptions::default())?;
    }
    Ok(())
}

async fn open(config: Config, converter: Converter) -> Result<Running, StartError> {
    let config = config.with_file_read()?;
    let credentials = config.security.load()?;
    credentials.watch(|_, _, _| ());
    let directory = config.tokenizer.clone();
    let options = LoadOptions {
        chat_template: Some(config.chat_template.clone()).filter(|text| !text.is_empty()),
        ..LoadOptions::default()
    };
    let load = move || match directory {
        Some(directory) => ModelTokens::load(&directory, options),
        None => ModelTokens::embedded_with(options),
    };
    let tokens = tokio::task::spawn_blocking(load)
        .await
        .map_err(StartError::TokenizerTask)??;
    let generator = TextGenerator::new(&tokens, config.responses.tokens_min, config.responses.tokens_max)?;
    let listener = listen(config.listen, "listen").await?;
    let side = match config.transfer.enabled {
        true => Some(listen(config.transfer.listen, "transfer.listen").await?),
        false => None,
    };
    let http = local(&listener, config.listen, "listen")?;
    let side_channel = match &side {
        Some(side) => Some(local(side, config.transfer.listen, "transfer.listen")?),
        None => None,
    };
    let engine = match Engine::new(
        config,
        credentials,
        (Arc::new(tokens), converter),
        generator,
        side_channel,
    )
    .await
    {
        Ok(engine) => Arc::new(engine),
        Err(StartRanksError::Events(error)) => return Err(StartError::Events(error)),
        Err(StartRanksError::Directory(error)) => return Err(StartError::Directory(error)),
        Err(StartRanksError::Model(error)) => return Err(ConfigError::Model(error).into()),
    };
    let (shutdown, tasks) = (CancellationToken::new(), TaskTracker::new());
    tasks.spawn(server::serve(engine.clone(), listener, shutdown.clone(), tasks.clone()));
    if let Some(side) = side {
        tasks.spawn(transfer::serve(engine.clone(), side, shutdown.clone()));
    }
    tracing::info!(%http, model = engine.config.model, "simulated engine ready");
    Ok(Running {
        http,
        side_channel,
        engine,
        shutdown,
        tasks,
    })
}

async fn listen(address: SocketAddr, field: &'static str) -> Result<TcpListener, StartError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| StartError::Listen { address, field, source })
}

fn local(listener: &TcpListener, address: SocketAddr, field: &'static str) -> Result<SocketAddr, StartError> {
    listener
        .local_addr()
        .map_err(|source| StartError::Listen { address, field, source })
}

impl Running {
    /// Base URL of the HTTP listener.
    #[must_use]
    pub fn url(&self) -> String {
        let has_tls = self.engine.credentials.http_server_tls().is_some();
        format!("{}://{}", if has_tls { "https" } else { "http" }, self.http)
    }

    /// Event endpoints by rank. Empty if events are disabled.
    #[must_use]
    pub fn events(&self) -> Vec<EventEndpoints> {
        let incarnation = self.engine.incarnation();
        let endpoints = incarnation.ranks.iter().filter_map(|rank| {
            Some(EventEndpoints {
                live: rank.endpoint.clone()?,
                replay: rank.replay_endpoint.clone(),
            })
        });
        endpoints.collect()
    }

    /// Waits until the engine is shut down. The engine never stops on its own.
    pub async fn wait(&mut self) {
        self.shutdown.cancelled().await;
    }

    /// Waits up to five seconds for open requests, then stops the engine.
    pub async fn stop(self) {
        self.shutdown.cancel();
        self.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::info!("open streams aborted at shutdown");
        }
        self.engine.stop();
    }
}
