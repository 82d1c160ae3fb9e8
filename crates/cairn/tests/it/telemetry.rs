//! What operators get from single roles: traces, access log lines, reports, and no secrets in any of them.

mod exports;
use crate::support::jaeger;
use crate::support::otlp;
mod reports;
mod sampling;
mod secrets;
mod split_request;
use crate::support;

use std::path::Path;

use crate::support::{RoleProcess, eventually, free_port, get};
use serde_json::{Value, json};

/// A simulated engine with the model `cairn-demo`, and its URL. `more` is added to its configuration.
pub fn engine(folder: &Path, name: &str, more: &str) -> (RoleProcess, String) {
    let port = free_port();
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmodel = \"cairn-demo\"\nmax_model_len = 16384\n\
         [events]\nendpoint = \"tcp://127.0.0.1:0\"\nreplay_endpoint = \"tcp://127.0.0.1:0\"\n{more}"
    );
    let process = RoleProcess::start(folder, name, "engine", &config);
    (process, format!("http://127.0.0.1:{port}"))
}

/// An index node, and an agent with engines of these URLs and roles. `more` is added to their configurations. Returns them
/// with the node's address.
pub fn index(folder: &Path, engines: &[(&str, &str)], more: &str) -> ([RoleProcess; 2], String) {
    let address = format!("127.0.0.1:{}", free_port());
    let node = format!(
        "cluster = \"test\"\nlisten = \"{address}\"\nadvertise = \"{address}\"\ndata_dir = {:?}\n{more}",
        folder.join("index")
    );
    let node = RoleProcess::start(folder, "index", "index", &node);
    let engines = engines.iter();
    let listed: String = engines
        .map(|(url, role)| format!("[[engine]]\nurl = \"{url}\"\nrole = \"{role}\"\n"))
        .collect();
    let data = folder.join("agent");
    let agent = format!("data_dir = {data:?}\nindex = [\"http://{address}\"]\n{listed}{more}");
    ([node, RoleProcess::start(folder, "agent", "agent", &agent)], address)
}

/// A router; `config` is all but its address. Returns it when it is ready and `workers` workers are eligible.
pub fn router(folder: &Path, workers: usize, config: &str) -> (RoleProcess, String) {
    let port = free_port();
    let config = format!("listen = \"127.0.0.1:{port}\"\n{config}");
    let process = RoleProcess::start(folder, "router", "router", &config);
    let url = format!("http://127.0.0.1:{port}");
    eventually("all workers are eligible", || {
        let status: Value = serde_json::from_str(&get(&format!("{url}/cairn/status")).1).ok()?;
        let known = status["workers"].as_array()?;
        let eligible = known.len() == workers && known.iter().all(|w| w["eligible"] == true);
        (eligible && get(&format!("{url}/readyz")).0 == 200).then_some(())
    });
    (process, url)
}

pub fn chat(text: &str, stream: bool) -> Value {
    json!({"model": "cairn-demo", "max_tokens": 4, "stream": stream, "messages": [{"role": "user", "content": text}]})
}
