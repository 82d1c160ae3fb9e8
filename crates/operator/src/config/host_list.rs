//! Reads hosts from an argument, or from the file that the argument names.

use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use anyhow::ensure;
use cairn_net::security::read_text_file;

use super::address::Address;

/// A first line with one of these words may be a header as well as a host.
const HEADERS: [&str; 9] = [
    "host",
    "hosts",
    "hostname",
    "hostnames",
    "name",
    "node",
    "nodes",
    "address",
    "ip",
];

/// An argument with one of these names or endings means a file. No ending is a top-level domain.
const FILE_NAMES: [&str; 3] = ["hosts", "hostfile", "nodes"];
const FILE_ENDINGS: [&str; 11] = [
    "txt", "csv", "tsv", "list", "lst", "ini", "cfg", "conf", "json", "yaml", "yml",
];

/// The hosts of one argument.
#[derive(Clone, Debug)]
pub struct HostList(Vec<Address>);

impl HostList {
    /// The hosts of all arguments of an option. An option that is given must name a host.
    pub fn join(option: &str, lists: Vec<Self>) -> anyhow::Result<Vec<Address>> {
        let is_given = !lists.is_empty();
        let hosts: Vec<Address> = lists.into_iter().flat_map(|list| list.0).collect();
        ensure!(
            !is_given || !hosts.is_empty(),
            "{option} is empty; name at least one host"
        );
        Ok(hosts)
    }
}

impl FromStr for HostList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let path = Path::new(text);
        if !path.exists() || path.is_dir() || text.parse::<IpAddr>().is_ok() {
            let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
            return words.map(host_in_argument).collect::<Result<_, _>>().map(Self);
        }
        read(path).map(Self).map_err(|problem| match host(text) {
            Ok(host) => format!("{problem}. If you mean the host {host}, end its name with a dot"),
            Err(_) => problem,
        })
    }
}

/// A host, unless the word is the name of a file that the operator may have meant.
fn host_in_argument(word: &str) -> Result<Address, String> {
    let name = word.to_ascii_lowercase();
    let ending = name.rsplit_once('.').unwrap_or_default().1;
    if FILE_NAMES.contains(&name.as_str()) || FILE_ENDINGS.contains(&ending) {
        return Err(format!(
            "{word} looks like a file, but the argument names none; check the path, and give a file as an argument of its own. \
             If you mean a host, end its name with a dot"
        ));
    }
    host(word)
}

/// Reads a file with one host a line. `#` starts a comment.
fn read(path: &Path) -> Result<Vec<Address>, String> {
    let content = read_text_file(path).map_err(|error| format!("cannot read this file: {error}"))?;

    let text = String::from_utf8_lossy(&content).replace("\r\n", "\n");
    let mut hosts = Vec::new();
    for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
        let word = line.split('#').next().unwrap_or_default().trim();
        if hosts.is_empty() && HEADERS.iter().any(|header| header.eq_ignore_ascii_case(word)) {
            return Err(format!(
                "line {number} of this file looks like a header; delete it, or write `{word}.` if it is a host"
            ));
        }
        if !word.is_empty() {
            let invalid = |problem| format!("this file needs one host a line, but in line {number}, {problem}");
            hosts.push(host(word).map_err(invalid)?);
        }
    }

    if hosts.is_empty() {
        return Err("this file has no hosts; write one a line".into());
    }
    Ok(hosts)
}

/// An IPv6 address may be in brackets.
fn host(word: &str) -> Result<Address, String> {
    let inner = word.trim_matches(['[', ']']);
    if inner.parse::<IpAddr>().is_ok() {
        inner.parse()
    } else {
        word.parse()
    }
}
