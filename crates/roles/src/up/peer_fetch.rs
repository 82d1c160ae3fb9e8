//! `cairn up --peer-fetch`: the address of each engine's peer tier, and the flags that the engines need for it.

use anyhow::{Context, ensure};
use cairn_facts::usual_peer_fetch;
use cairn_index::Role;
use toml::Table;

use super::{UpArgs, agents};

/// Gives each of the agents' `engines` its `peer_address`. Returns the text that names the engines' flags.
pub fn turn_on(args: &UpArgs, urls: &[String], engines: &mut [Table]) -> anyhow::Result<String> {
    let ports = args.peer_port.len();
    ensure!(
        ports == 0 || ports == urls.len(),
        "--peer-port is given {ports} times; give it once for each --engine"
    );
    let peer_fetch = usual_peer_fetch();
    let mut hosts = Vec::new();
    let mut lines =
        vec!["For peer fetch, the engines need the Python package nixl, and these flags. Choose cpu_bytes_to_use for your hosts.".to_owned()];
    for (at, (url, engine)) in urls.iter().zip(engines).enumerate() {
        let uri: http::Uri = url.parse().with_context(|| format!("--engine {url}"))?;
        let host = uri.host().unwrap_or_default().to_owned();
        ensure!(
            !host.starts_with('['),
            "--peer-fetch doesn't work over IPv6; write the IPv4 address of {url} in --engine"
        );
        let position = hosts.iter().filter(|other| **other == host).count();
        let port = args.peer_port.get(at).copied().or_else(|| peer_fetch.port_of(position));
        let port =
            port.with_context(|| format!("{host} has too many engines for the default ports; use --peer-port"))?;
        let role = match agents::role(engine) {
            Some("prefill") => Role::Prefill,
            Some("decode") => Role::Decode,
            Some(_) | None => Role::Both,
        };
        lines.push(format!("  {url}: {}", (peer_fetch.flag)(&host, port, role)));
        engine.insert("peer_address".into(), format!("{host}:{port}").into());
        hosts.push(host);
    }
    Ok(lines.join("\n"))
}
