//! Initializes logs and traces of a process.

use std::io::IsTerminal;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Filter, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::collector::{Collector, Sampling, batch_spans, process_env, sampling};
use crate::exporter::exporter;
use crate::exporter::losses::SPAN_QUEUE_MAX;
use crate::tail_sampling::{TailProcessor, TailSampler};
use crate::{ConfigWarning, LogFormat, TelemetryConfig, log_queue};

/// Target of access log lines. The log filter doesn't apply to this target.
pub const ACCESS_LOG: &str = "cairn_router::access";
/// Interval between exports of finished spans.
const SPAN_EXPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Why telemetry couldn't be initialized.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The log filter is invalid.
    #[error(
        "telemetry.log: `{filter}` is not a valid log filter; use a level such as `info`, or `info,cairn_router=debug`"
    )]
    Filter {
        /// The configured value.
        filter: String,
        /// The cause.
        #[source]
        source: tracing_subscriber::filter::ParseError,
    },
    /// The endpoint isn't a URL.
    #[error("telemetry.otlp_endpoint: `{endpoint}` is not an http or https URL; use one such as http://127.0.0.1:4317")]
    Endpoint {
        /// The configured endpoint.
        endpoint: String,
    },
    /// The protocol isn't supported.
    #[error("telemetry.otlp_protocol: `{name}` is not supported; use grpc or http/protobuf")]
    Protocol {
        /// The configured protocol.
        name: String,
    },
    /// The authorities for an `https` endpoint can't be used.
    #[error(
        "{problem}; set OTEL_EXPORTER_OTLP_CERTIFICATE to a PEM file with the authority of the collector's certificate"
    )]
    Authorities {
        /// What is wrong.
        problem: String,
    },
    /// Creating the exporter failed.
    #[error("can't export traces to `{endpoint}`; use a URL such as http://127.0.0.1:4317")]
    Exporter {
        /// The URL.
        endpoint: String,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The sample ratio is outside 0 to 1.
    #[error("telemetry.sample_ratio is {0}; expected a number from 0 to 1")]
    Ratio(f64),
    /// The thread that writes the log can't be started.
    #[error("can't start the thread that writes the log; raise the limit on threads")]
    LogThread(#[source] std::io::Error),
    /// The process already has a tracing subscriber.
    #[error("telemetry is already initialized in this process")]
    Twice(#[source] tracing_subscriber::util::TryInitError),
}

/// Keeps the span exporter running. Dropping the guard flushes and stops the exporter.
#[must_use = "traces stop when the guard is dropped"]
pub struct Guard {
    provider: Option<SdkTracerProvider>,
}

impl Guard {
    /// Exports all finished spans immediately.
    pub fn flush(&self) {
        if let Some(provider) = &self.provider
            && let Err(error) = provider.force_flush()
        {
            tracing::debug!(%error, "flushing spans failed");
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(provider) = self.provider.take()
            && let Err(error) = provider.shutdown_with_timeout(Duration::from_secs(2))
        {
            tracing::debug!(%error, "stopping the span exporter failed");
        }
    }
}

/// Installs the log output (standard error) and, if there is an endpoint, the OTLP exporter. Call [`crate::flush_log`] before
/// the process exits.
///
/// Exported spans have the service name `service`, unless the environment names another service, and the instance id
/// `instance`, which distinguishes processes of the same role. With an endpoint, call this inside a tokio runtime.
pub fn init(service: &str, instance: &str, config: &TelemetryConfig) -> Result<Guard, InitError> {
    let filter = log_filter(&config.log)?;
    let fmt = tracing_subscriber::fmt::layer().with_writer(log_queue::start().map_err(InitError::LogThread)?);
    let fmt = match config.log_format {
        LogFormat::Text => fmt.with_ansi(std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => fmt.json().boxed(),
    };
    let provider = traces(service, instance, config)?;
    let otel = provider.as_ref().map(|provider| {
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("cairn"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
    });
    // The log filter doesn't apply to traces: `sample_ratio` selects traces, `log` selects log lines. An absent layer
    // needs a filter too; otherwise every request creates spans.
    let is_traced = otel.is_some();
    let traced = tracing_subscriber::filter::filter_fn(move |meta| {
        is_traced
            && meta.target().starts_with("cairn")
            && *meta.level() <= tracing::Level::INFO
            && meta.target() != ACCESS_LOG
    });
    tracing_subscriber::registry()
        .with(otel.with_filter(traced))
        .with(fmt.with_filter(EventsOf(filter)))
        .try_init()
        .map_err(InitError::Twice)?;
    ConfigWarning::all().iter().for_each(ConfigWarning::log);
    Ok(Guard { provider })
}

/// Finds the errors and warnings of [`init`], but installs and sends nothing. Call this inside a tokio runtime.
pub fn check(config: &TelemetryConfig) -> Result<(), InitError> {
    log_filter(&config.log)?;
    traces("", "", config).map(drop)
}

fn log_filter(configured: &str) -> Result<EnvFilter, InitError> {
    let mut filter = configured.to_owned();
    if let Some((word, level)) = unknown_level(configured) {
        let problem = format!("`{word}` is not a level, so {level} is used");
        let remedy = "use error, warn, info, debug, trace or off, or for one module `info,cairn_router=debug`";
        ConfigWarning::new("telemetry.log", problem, remedy).report();
        filter = format!("{level},{filter}");
    }
    let warnings = ConfigWarning::TARGET;
    let filter = format!("openraft=off,{filter},cairn::trace=off,{ACCESS_LOG}=info,{warnings}=warn");
    EnvFilter::try_new(filter).map_err(|source| InitError::Filter {
        filter: configured.to_owned(),
        source,
    })
}

/// A word that is meant as the filter's level, and the nearest level. The filter's parser takes such a word for a module,
/// and switches all other messages off.
fn unknown_level(filter: &str) -> Option<(&str, &'static str)> {
    let mut words = filter.split(',').map(str::trim).filter(|word| !word.is_empty());
    if words.clone().any(|word| word.parse::<LevelFilter>().is_ok()) {
        return None;
    }
    let word = words.find(|word| !word.contains(['=', '[', ':']) && !word.starts_with("cairn"))?;
    let level = match word.to_ascii_lowercase().as_str() {
        "warning" | "warnings" => "warn",
        "err" | "errors" | "critical" | "fatal" => "error",
        "none" | "quiet" | "silent" => "off",
        _ => "info",
    };
    Some((word, level))
}

/// The provider that exports traces; `None` if there is no usable collector.
fn traces(service: &str, instance: &str, config: &TelemetryConfig) -> Result<Option<SdkTracerProvider>, InitError> {
    let Some(collector) = Collector::find(config, &process_env)? else {
        // Without a collector, a sampler in the environment is for other programs.
        return sampling(config, &|_| None).map(|_| None);
    };
    let warning = match provider(service, instance, &collector, sampling(config, &process_env)?) {
        Ok(provider) => return Ok(Some(provider)),
        Err(InitError::Authorities { problem }) => ConfigWarning::new(
            "OTEL_EXPORTER_OTLP_CERTIFICATE",
            format!("{problem}, so traces aren't exported"),
            "name a PEM file with the authority of the collector's certificate",
        ),
        Err(InitError::Exporter { source, .. }) => ConfigWarning::new(
            collector.setting,
            format!("can't be used ({source}), so traces aren't exported"),
            "use a URL such as http://127.0.0.1:4317",
        ),
        Err(error) => return Err(error),
    };
    warning.report();
    Ok(None)
}

/// Log filter that ignores spans. Log lines don't need spans, whose creation would cost time in every request.
struct EventsOf(EnvFilter);

impl<S: Subscriber> Filter<S> for EventsOf {
    fn enabled(&self, meta: &Metadata<'_>, cx: &Context<'_, S>) -> bool {
        meta.is_event() && Filter::enabled(&self.0, meta, cx)
    }

    fn callsite_enabled(&self, meta: &'static Metadata<'static>) -> Interest {
        if meta.is_event() {
            Filter::<S>::callsite_enabled(&self.0, meta)
        } else {
            Interest::never()
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Filter::<S>::max_level_hint(&self.0)
    }
}

fn provider(
    service: &str,
    instance: &str,
    collector: &Collector,
    sampling: Sampling,
) -> Result<SdkTracerProvider, InitError> {
    let batch = BatchConfigBuilder::default()
        .with_max_queue_size(SPAN_QUEUE_MAX)
        .with_max_export_batch_size(batch_spans(&process_env))
        .with_scheduled_delay(SPAN_EXPORT_INTERVAL)
        .build();
    let exporting = BatchSpanProcessor::builder(exporter(collector)?)
        .with_batch_config(batch)
        .build();
    let provider = SdkTracerProvider::builder().with_span_processor(TailProcessor::new(exporting));
    let provider = match sampling {
        Sampling { head, tail: true } => provider.with_sampler(TailSampler { head }),
        Sampling { head, tail: false } => provider.with_sampler(head),
    };
    // The builder reads OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES, and the builder's methods would override these
    // values.
    let from_env = Resource::builder().build();
    let is_named = |key: &'static str| from_env.get(&opentelemetry::Key::from_static_str(key)).is_some();
    let mut resource = Resource::builder();
    if process_env("OTEL_SERVICE_NAME").is_none() && !names_service(&process_env("OTEL_RESOURCE_ATTRIBUTES")) {
        resource = resource.with_service_name(service.to_owned());
    }
    if !is_named(INSTANCE_ID) {
        resource = resource.with_attribute(KeyValue::new(INSTANCE_ID, instance.to_owned()));
    }
    Ok(provider.with_resource(resource.build()).build())
}

/// Attribute that distinguishes processes of one service.
const INSTANCE_ID: &str = "service.instance.id";

/// Whether a list such as `service.name=a,region=b` names the service.
fn names_service(attributes: &Option<String>) -> bool {
    let names = attributes.iter().flat_map(|text| text.split(','));
    names
        .filter_map(|pair| pair.split_once('='))
        .any(|(key, _)| key.trim() == "service.name")
}
