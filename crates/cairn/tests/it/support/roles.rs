//! Single roles with the configurations that most tests need.

use std::path::Path;

use cairn_testkit::{eventually_blocking, free_port};

use crate::support::{RoleProcess, get, get_json};

/// A simulated engine with the model `cairn-demo`, and the engine's URL. `more` is added to the configuration.
pub fn engine(folder: &Path, name: &str, more: &str) -> (RoleProcess, String) {
    let config = format!("listen = \"127.0.0.1:0\"\nmodel = \"cairn-demo\"\n{more}");
    let process = RoleProcess::start(folder, name, "engine", &config);
    let url = process.url();
    (process, url)
}

/// The only node of an index, and the node's address. `more` is added to the configuration.
pub fn index_node(folder: &Path, more: &str) -> (RoleProcess, String) {
    let (address, data) = (format!("127.0.0.1:{}", free_port()), folder.join("index"));
    let config = format!("cluster = \"test\"\nlisten = \"{address}\"\ndata_dir = {data:?}\n{more}");
    (RoleProcess::start(folder, "index", "index", &config), address)
}

/// An index node, and an agent with engines of these URLs and roles. `more` is added to both configurations. Returns
/// the processes with the node's address.
pub fn index(folder: &Path, engines: &[(&str, &str)], more: &str) -> ([RoleProcess; 2], String) {
    let (node, address) = index_node(folder, more);
    let engines = engines.iter();
    let listed: String = engines
        .map(|(url, role)| format!("[[engine]]\nurl = \"{url}\"\nrole = \"{role}\"\n"))
        .collect();
    let data = folder.join("agent");
    let agent = format!("data_dir = {data:?}\nindex = [\"http://{address}\"]\n{listed}{more}");
    ([node, RoleProcess::start(folder, "agent", "agent", &agent)], address)
}

/// A router; `config` is all but the address. Returns once the router is ready and `workers` workers are eligible.
pub fn router(folder: &Path, workers: usize, config: &str) -> (RoleProcess, String) {
    let config = format!("listen = \"127.0.0.1:0\"\n{config}");
    let process = RoleProcess::start(folder, "router", "router", &config);
    let url = process.url();
    eventually_blocking("all workers are eligible", || {
        let status = get_json(&format!("{url}/cairn/status"));
        let known = status["workers"].as_array()?;
        let eligible = known.len() == workers && known.iter().all(|w| w["eligible"] == true);
        (eligible && get(&format!("{url}/readyz")).0 == 200).then_some(())
    });
    (process, url)
}
