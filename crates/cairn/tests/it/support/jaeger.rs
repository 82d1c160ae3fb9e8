//! A real Jaeger, for tests.

use std::collections::HashMap;
use std::process::{Command, Stdio};

use cairn_testkit::{Process, eventually_blocking, fixture, free_port};
use serde_json::Value;

use crate::support::{agent, items, responds};

/// A Jaeger process, killed when this is dropped.
pub struct Jaeger {
    _process: Process,
    query: u16,
    /// OTLP endpoint, over gRPC.
    pub otlp: String,
    _config: tempfile::NamedTempFile,
}

const JAEGER_CONFIG: &str = "\
service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines:
    traces: { receivers: [otlp], exporters: [jaeger_storage_exporter] }
  telemetry: { metrics: { level: none }, logs: { level: warn } }
extensions:
  jaeger_storage: { backends: { memory: { memory: { max_traces: 10000 } } } }
  jaeger_query:
    storage: { traces: memory }
    http: { endpoint: \"127.0.0.1:QUERY\" }
    grpc: { endpoint: \"127.0.0.1:GRPC\" }
receivers:
  otlp: { protocols: { grpc: { endpoint: \"127.0.0.1:OTLP\" } } }
exporters:
  jaeger_storage_exporter: { trace_storage: memory }
";

impl Jaeger {
    /// Starts the program in `JAEGER_BIN`.
    pub fn start() -> Self {
        let (query, grpc, otlp) = (free_port(), free_port(), free_port());
        let config = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
        let text = JAEGER_CONFIG
            .replace("QUERY", &query.to_string())
            .replace("GRPC", &grpc.to_string())
            .replace("OTLP", &otlp.to_string());
        std::fs::write(config.path(), text).unwrap();
        let mut command = Command::new(fixture("JAEGER_BIN"));
        let jaeger = Self {
            _process: Process::spawn(command.arg("--config").arg(config.path()).stdin(Stdio::null())),
            query,
            otlp: format!("http://127.0.0.1:{otlp}"),
            _config: config,
        };
        eventually_blocking("Jaeger is ready", || {
            responds(&format!("http://127.0.0.1:{query}/api/services"))
        });
        jaeger
    }

    /// The spans of each trace that a query such as `/traces/ID` finds.
    pub fn traces(&self, query: &str) -> Vec<Vec<Span>> {
        let url = format!("http://127.0.0.1:{}/api{query}", self.query);
        let mut response = agent().get(url).call().unwrap();
        let text = response
            .body_mut()
            .with_config()
            .limit(1 << 30)
            .read_to_string()
            .unwrap();
        let found: Value = serde_json::from_str(&text).unwrap();
        let traces = found["data"].as_array().cloned().unwrap_or_default();
        traces.iter().map(spans).collect()
    }
}

/// A span as shown by Jaeger.
#[derive(Clone, Debug)]
pub struct Span {
    pub trace: String,
    pub id: String,
    pub parent: String,
    pub name: String,
    pub service: String,
    pub tags: HashMap<String, Value>,
}

fn spans(trace: &Value) -> Vec<Span> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let spans = trace["spans"].as_array().unwrap().iter();
    spans
        .map(|span| Span {
            trace: text(&span["traceID"]),
            id: text(&span["spanID"]),
            parent: text(&span["references"][0]["spanID"]),
            name: text(&span["operationName"]),
            service: text(&trace["processes"][span["processID"].as_str().unwrap()]["serviceName"]),
            tags: items(&span["tags"])
                .map(|tag| (text(&tag["key"]), tag["value"].clone()))
                .collect(),
        })
        .collect()
}
