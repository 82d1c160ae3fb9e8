//! Where traces go and which are sampled: the configuration first, then OpenTelemetry's environment variables.
//!
//! Platforms inject these variables for other programs, so a wrong value is a warning and never an error.
//!
//! The exporter's crate can read the URL and the timeout too, but doesn't apply them to a gRPC channel that it is given, nor the timeout
//! to an HTTP client. Only our own channel and client have a limit for connecting, and pings that find a dead collector. They need the
//! URL first, which also decides the protocol and TLS. And the crate would append `/v1/traces` to a URL that ends with it.

use std::time::Duration;

use opentelemetry_otlp::OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT;
use opentelemetry_sdk::trace::Sampler;

use crate::exporter::identity::Identity;
use crate::{ConfigWarning, InitError, TelemetryConfig};

/// Variables of <https://opentelemetry.io/docs/specs/otel/protocol/exporter/>. The variable for traces precedes the
/// general variable.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const AUTHORITIES: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE",
    "OTEL_EXPORTER_OTLP_CERTIFICATE",
];
const CLIENT_CERTIFICATES: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_CLIENT_CERTIFICATE",
    "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
];
const CLIENT_KEYS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", "OTEL_EXPORTER_OTLP_CLIENT_KEY"];
const TIMEOUTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];
const INSECURE: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_INSECURE", "OTEL_EXPORTER_OTLP_INSECURE"];
const HEADERS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
const COMPRESSIONS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_COMPRESSION",
    "OTEL_EXPORTER_OTLP_COMPRESSION",
];
/// Spans in one export, as in the specification.
const BATCH_SPANS: usize = 512;
/// Path of traces below an OTLP/HTTP base URL.
const HTTP_PATH: &str = "/v1/traces";
/// Ports on which collectors accept OTLP over gRPC and over HTTP.
const GRPC_PORT: u16 = 4317;
const HTTP_PORT: u16 = 4318;

/// Returns the value of an environment variable; `None` if unset or empty.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Reads a variable of this process.
pub(crate) fn process_env(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().into_owned();
    Some(value).filter(|value| !value.trim().is_empty())
}

/// How spans are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    /// OTLP over gRPC.
    Grpc,
    /// OTLP over HTTP, in protobuf.
    Http,
}

/// The receiver of spans.
pub(crate) struct Collector {
    /// The key or variable that names the collector.
    pub setting: &'static str,
    /// The collector's URL, with the path if the protocol needs one.
    pub url: String,
    /// The protocol.
    pub protocol: Protocol,
    /// PEM file with the authorities for an `https` URL; `None` for the system's authorities.
    pub ca_file: Option<String>,
    /// The client certificate for an `https` URL.
    pub identity: Option<Identity>,
    /// Longest time of one export with its retries.
    pub timeout: Duration,
}

impl Collector {
    /// The collector that the configuration or the environment names. `None`: traces aren't exported.
    ///
    /// # Errors
    /// The URL or the protocol in the configuration is invalid.
    pub(crate) fn find(config: &TelemetryConfig, env: Env<'_>) -> Result<Option<Self>, InitError> {
        let is = |name: &str, value: &str| env(name).is_some_and(|text| text.trim().eq_ignore_ascii_case(value));
        let (setting, endpoint) = if config.otlp_endpoint.is_empty() {
            if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
                return Ok(None);
            }
            match first(env, ENDPOINTS) {
                Some((name, value)) => (name, with_scheme(name, value.trim(), env)),
                None => return Ok(None),
            }
        } else {
            ("telemetry.otlp_endpoint", config.otlp_endpoint.clone())
        };
        let url = endpoint.trim();
        let uri = url.parse::<http::Uri>().ok().filter(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some_and(|host| !host.is_empty())
        });
        let Some(uri) = uri else {
            if !config.otlp_endpoint.is_empty() {
                return Err(InitError::Endpoint { endpoint });
            }
            // The value may have a password.
            let problem = "is not an http or https URL, so traces aren't exported";
            ConfigWarning::new(setting, problem, "use a URL such as http://127.0.0.1:4317").report();
            return Ok(None);
        };

        // The exporter reads this variable itself.
        let compression = first(env, COMPRESSIONS);
        if let Some((name, value)) = compression.filter(|(name, _)| !is(name, "none") && !is(name, "gzip")) {
            ConfigWarning::new(
                name,
                format!("`{value}` is not supported, and is ignored"),
                "use gzip or none",
            )
            .report();
        }
        let identity = match identity(&uri, env) {
            Ok(identity) => identity,
            Err(warning) => {
                warning.report();
                return Ok(None);
            }
        };

        let has_path = !uri.path().trim_matches('/').is_empty();
        // The specification's default is HTTP. Its form `host:port` is only for gRPC.
        let is_standard_url = env(setting).is_some_and(|value| value.contains("://"));
        let protocol = protocol(config, env)?.unwrap_or(match uri.port_u16() {
            Some(GRPC_PORT) => Protocol::Grpc,
            port if port == Some(HTTP_PORT) || has_path || is_standard_url => Protocol::Http,
            Some(_) | None => Protocol::Grpc,
        });
        // The variable for traces has the whole URL, the general variable the base of all signals.
        let base = url.trim_end_matches('/');
        let url = match protocol {
            Protocol::Http if setting == ENDPOINTS[0] => url.to_owned(),
            Protocol::Http if !has_path || (setting == ENDPOINTS[1] && !base.ends_with(HTTP_PATH)) => {
                format!("{base}{HTTP_PATH}")
            }
            Protocol::Http | Protocol::Grpc => base.to_owned(),
        };
        Ok(Some(Self {
            setting,
            url,
            protocol,
            ca_file: first(env, AUTHORITIES).map(|(_, file)| file),
            identity,
            timeout: timeout(env),
        }))
    }
}

/// The client certificate that the variables name, if `uri` has TLS.
fn identity(uri: &http::Uri, env: Env<'_>) -> Result<Option<Identity>, ConfigWarning> {
    if uri.scheme_str() != Some("https") {
        return Ok(None);
    }
    let (name, loaded) = match (first(env, CLIENT_CERTIFICATES), first(env, CLIENT_KEYS)) {
        (None, None) => return Ok(None),
        (Some((name, chain)), Some((_, key))) => (name, Identity::load(&chain, &key)),
        (Some((name, _)), None) | (None, Some((name, _))) => {
            (name, Err("needs both a certificate and a key".to_owned()))
        }
    };
    loaded.map(Some).map_err(|problem| {
        let remedy = format!("name PEM files in {} and {}", CLIENT_CERTIFICATES[1], CLIENT_KEYS[1]);
        ConfigWarning::new(name, format!("{problem}, so traces aren't exported"), remedy)
    })
}

/// The time for one export.
fn timeout(env: Env<'_>) -> Duration {
    let default = OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT;
    let Some((name, text)) = first(env, TIMEOUTS) else {
        return default;
    };
    match text.trim().parse::<u32>() {
        Ok(ms @ 1..) => Duration::from_millis(ms.into()),
        Ok(0) | Err(_) => {
            let problem = format!("`{text}` is not supported, so {} is used", default.as_millis());
            ConfigWarning::new(name, problem, "use a number of milliseconds from 1").report();
            default
        }
    }
}

fn first(env: Env<'_>, names: [&'static str; 2]) -> Option<(&'static str, String)> {
    names.into_iter().find_map(|name| Some((name, env(name)?)))
}

/// Completes `host:port`. Collectors given without a scheme rarely have TLS, but headers may have a key that needs TLS.
fn with_scheme(name: &str, endpoint: &str, env: Env<'_>) -> String {
    let uri = format!("http://{endpoint}").parse::<http::Uri>().ok();
    let Some(port) = uri.and_then(|uri| uri.port_u16()).filter(|_| !endpoint.contains("://")) else {
        return endpoint.to_owned();
    };
    let is_tls = match first(env, INSECURE) {
        Some((_, insecure)) => !insecure.trim().eq_ignore_ascii_case("true"),
        None => port == 443 || first(env, AUTHORITIES).or(first(env, HEADERS)).is_some(),
    };
    let scheme = if is_tls { "https" } else { "http" };
    let problem = format!("has no scheme, so {scheme}:// is assumed");
    ConfigWarning::new(name, problem, "begin it with http:// or https://").report();
    format!("{scheme}://{endpoint}")
}

/// The configured protocol; `None` if there is none.
fn protocol(config: &TelemetryConfig, env: Env<'_>) -> Result<Option<Protocol>, InitError> {
    let named = match config.otlp_protocol.as_str() {
        "" => first(env, PROTOCOLS),
        name => Some(("telemetry.otlp_protocol", name.to_owned())),
    };
    let Some((setting, name)) = named else { return Ok(None) };
    let (protocol, instead) = match name.trim().to_ascii_lowercase().as_str() {
        "grpc" => return Ok(Some(Protocol::Grpc)),
        "http/protobuf" => return Ok(Some(Protocol::Http)),
        _ if !config.otlp_protocol.is_empty() => return Err(InitError::Protocol { name }),
        // Collectors accept both encodings on one port. An endpoint in the file may be another port than the platform's.
        "http/json" | "http" if config.otlp_endpoint.is_empty() => (Some(Protocol::Http), "http/protobuf is used"),
        _ => (None, "the endpoint decides"),
    };
    let problem = format!("`{name}` is not supported, so {instead}");
    ConfigWarning::new(setting, problem, "use grpc or http/protobuf").report();
    Ok(protocol)
}

/// Number of spans in one export. The SDK would accept 0, and then export nothing.
pub(crate) fn batch_spans(env: Env<'_>) -> usize {
    const NAME: &str = "OTEL_BSP_MAX_EXPORT_BATCH_SIZE";
    let Some(text) = env(NAME) else { return BATCH_SPANS };
    text.trim().parse().ok().filter(|spans| *spans > 0).unwrap_or_else(|| {
        let problem = format!("`{text}` is invalid, so {BATCH_SPANS} is used");
        ConfigWarning::new(NAME, problem, "use a number from 1").report();
        BATCH_SPANS
    })
}

/// Which traces are exported.
#[derive(Debug)]
pub(crate) struct Sampling {
    /// The head sampler, which decides when a trace starts.
    pub head: Sampler,
    /// Whether notable requests are exported although `head` didn't sample them.
    pub tail: bool,
}

/// The sampling by `sample_ratio` or, if that setting has the default value, by `OTEL_TRACES_SAMPLER`.
///
/// # Errors
/// `sample_ratio` is invalid.
pub(crate) fn sampling(config: &TelemetryConfig, env: Env<'_>) -> Result<Sampling, InitError> {
    const NAME: &str = "OTEL_TRACES_SAMPLER";
    const ARGUMENT: &str = "OTEL_TRACES_SAMPLER_ARG";
    let ratio = config.sample_ratio;
    if !(0.0..=1.0).contains(&ratio) {
        return Err(InitError::Ratio(ratio));
    }
    let parent_based = |root| Sampler::ParentBased(Box::new(root));
    let Some(name) = env(NAME).filter(|_| ratio >= 1.0) else {
        return Ok(Sampling {
            head: parent_based(Sampler::TraceIdRatioBased(ratio)),
            tail: config.tail_sampling,
        });
    };
    let argument = || {
        let text = env(ARGUMENT).unwrap_or_else(|| "1".to_owned());
        let ratio = text.trim().parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
        Sampler::TraceIdRatioBased(ratio.unwrap_or_else(|| {
            let problem = format!("`{text}` is not a ratio, so 1 is used");
            ConfigWarning::new(ARGUMENT, problem, "use a number from 0 to 1").report();
            1.0
        }))
    };
    let lower = name.trim().to_ascii_lowercase();
    if lower != name.trim() {
        ConfigWarning::new(NAME, format!("`{name}` is read as `{lower}`"), "write it in lower case").report();
    }
    let head = match lower.as_str() {
        "always_on" => Sampler::AlwaysOn,
        "always_off" => Sampler::AlwaysOff,
        "traceidratio" => argument(),
        "parentbased_always_on" => parent_based(Sampler::AlwaysOn),
        "parentbased_always_off" => parent_based(Sampler::AlwaysOff),
        "parentbased_traceidratio" => parent_based(argument()),
        _ => {
            let problem = format!("`{name}` is not supported, so all new traces are sampled");
            let remedy = "use always_on, always_off or traceidratio, also with parentbased_ before it, or lower \
                          telemetry.sample_ratio";
            ConfigWarning::new(NAME, problem, remedy).report();
            parent_based(Sampler::AlwaysOn)
        }
    };
    Ok(Sampling {
        head,
        tail: config.tail_sampling && !lower.ends_with("always_off"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(config: &TelemetryConfig, env: &[(&str, &str)]) -> Result<Option<(String, Protocol)>, String> {
        let env = |name: &str| {
            env.iter()
                .find(|(n, _)| *n == name)
                .map(|(_, value)| (*value).to_owned())
        };
        let found = Collector::find(config, &env).map_err(|error| error.to_string())?;
        Ok(found.map(|collector| (collector.url, collector.protocol)))
    }

    fn endpoint(url: &str) -> TelemetryConfig {
        TelemetryConfig {
            otlp_endpoint: url.into(),
            ..TelemetryConfig::default()
        }
    }

    #[test]
    fn configuration_wins_over_the_environment() {
        let none = TelemetryConfig::default();
        let general = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://general:4317");
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://traces:4317");
        let grpc = |url: &str| Ok(Some((url.to_owned(), Protocol::Grpc)));
        assert_eq!(find(&none, &[]), Ok(None));
        assert_eq!(find(&none, &[general]), grpc("http://general:4317"));
        assert_eq!(find(&none, &[general, traces]), grpc("https://traces:4317"));
        assert_eq!(
            find(&endpoint("http://own:4317/"), &[general, traces]),
            grpc("http://own:4317")
        );
        let disabled = ("OTEL_SDK_DISABLED", "true");
        assert_eq!(find(&none, &[general, disabled]), Ok(None));
        assert_eq!(find(&endpoint("http://own:4317"), &[disabled]), grpc("http://own:4317"));
    }

    #[test]
    fn base_url_gets_the_path_of_traces() {
        let none = TelemetryConfig::default();
        let http = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
        let url = |env: &[(&str, &str)]| find(&none, env).unwrap().unwrap();
        for (name, given, expected) in [
            (ENDPOINTS[1], "http://a:9", "http://a:9/v1/traces"),
            (ENDPOINTS[1], "http://a:9/otlp/", "http://a:9/otlp/v1/traces"),
            (ENDPOINTS[0], "http://a:9/own", "http://a:9/own"),
        ] {
            assert_eq!(url(&[(name, given), http]), (expected.to_owned(), Protocol::Http));
        }
        let by_port = url(&[(ENDPOINTS[1], "http://a:4318")]);
        assert_eq!(by_port, ("http://a:4318/v1/traces".to_owned(), Protocol::Http));
    }

    #[test]
    fn endpoint_decides_if_no_protocol_is_named() {
        use Protocol::{Grpc, Http};

        for (name, given, url, protocol) in [
            (ENDPOINTS[0], "http://a:9/v1/traces", "http://a:9/v1/traces", Http),
            (ENDPOINTS[0], "http://a:9/own/", "http://a:9/own/", Http),
            (ENDPOINTS[1], "https://a", "https://a/v1/traces", Http),
            (ENDPOINTS[1], "http://a:9/v1/traces", "http://a:9/v1/traces", Http),
            (ENDPOINTS[1], "http://a:4317", "http://a:4317", Grpc),
            (ENDPOINTS[1], "a:9", "http://a:9", Grpc),
        ] {
            let found = find(&TelemetryConfig::default(), &[(name, given)]);
            assert_eq!(found, Ok(Some((url.to_owned(), protocol))));
        }
        for (url, protocol) in [("http://a:9", Grpc), ("http://a:9/v1/traces", Http)] {
            assert_eq!(find(&endpoint(url), &[]), Ok(Some((url.to_owned(), protocol))));
        }
    }

    #[test]
    fn only_the_file_can_be_an_error() {
        let none = TelemetryConfig::default();
        let (json, key) = ((PROTOCOLS[1], "http/json"), (HEADERS[1], "key=1"));
        for (given, more, expected) in [
            ("a:4317", &[][..], Some("http://a:4317")),
            ("a:443", &[], Some("https://a:443")),
            ("a:1", &[key], Some("https://a:1")),
            ("a:1", &[key, (INSECURE[1], "TRUE")], Some("http://a:1")),
            ("a:1", &[(INSECURE[1], "false")], Some("https://a:1")),
            ("a:1", &[json], Some("http://a:1/v1/traces")),
            ("ftp://a:1", &[], None),
            ("nowhere", &[], None),
        ] {
            let found = find(&none, &[&[(ENDPOINTS[1], given)], more].concat()).unwrap();
            assert_eq!(found.map(|(url, _)| url).as_deref(), expected, "{given} {more:?}");
        }
        assert_eq!(
            find(&endpoint("http://a:4317"), &[json]).unwrap().unwrap().1,
            Protocol::Grpc
        );
        let error = find(&endpoint("nowhere"), &[]).unwrap_err();
        assert!(error.contains("telemetry.otlp_endpoint"), "{error}");
    }

    #[test]
    fn sampler_comes_from_the_environment_unless_configured() {
        let sampler = |ratio: f64, name: &str, argument: &str| {
            let config = TelemetryConfig {
                sample_ratio: ratio,
                ..TelemetryConfig::default()
            };
            let env = |variable: &str| match variable {
                "OTEL_TRACES_SAMPLER" => Some(name.to_owned()),
                _ => Some(argument.to_owned()),
            };
            let found = sampling(&config, &env).map_err(|error| error.to_string())?;
            Ok::<_, String>((format!("{:?}", found.head), found.tail))
        };
        let expected = |head: &str, tail| Ok((head.to_owned(), tail));
        assert_eq!(
            sampler(1.0, "traceidratio", "0.25"),
            expected("TraceIdRatioBased(0.25)", true)
        );
        assert_eq!(sampler(1.0, "always_off", ""), expected("AlwaysOff", false));
        assert_eq!(
            sampler(0.5, "always_off", ""),
            expected("ParentBased(TraceIdRatioBased(0.5))", true)
        );
        assert_eq!(
            sampler(1.0, "traceidratio", "2"),
            expected("TraceIdRatioBased(1.0)", true)
        );
        assert_eq!(sampler(1.0, "xray", ""), expected("ParentBased(AlwaysOn)", true));
        assert_eq!(sampler(1.0, "ALWAYS_OFF", ""), expected("AlwaysOff", false));
        assert!(sampler(2.0, "", "").unwrap_err().contains("telemetry.sample_ratio"));
    }
}
