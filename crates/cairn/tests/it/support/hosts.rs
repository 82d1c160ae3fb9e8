//! Network namespaces that stand for hosts. Each has a link to the first host; 10.77.N.2 is host N, and 10.77.N.1 the
//! first host on that link.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::{CAIRN, RoleProcess};

/// The namespaces, deleted when this is dropped.
pub struct Hosts {
    names: Vec<String>,
    /// More options of `curl` for all requests.
    pub curl_options: Vec<String>,
}

impl Hosts {
    /// Creates `count` hosts. Needs root and the program `ip`.
    pub fn create(test: &str, count: usize) -> Self {
        let mut hosts = Self {
            names: Vec::new(),
            curl_options: Vec::new(),
        };
        for host in 0..count {
            let name = format!("cairn-{}-{test}-{host}", std::process::id());
            let added = Command::new("ip").args(["netns", "add", &name]).status();
            assert!(added.unwrap().success(), "can't create a network namespace");
            hosts.names.push(name);
            hosts.ip(host, "link set lo up");
        }
        for host in 1..count {
            let other = hosts.names[host].clone();
            hosts.ip(0, &format!("link add to{host} type veth peer name eth0 netns {other}"));
            hosts.ip(0, &format!("address add 10.77.{host}.1/24 dev to{host}"));
            hosts.ip(host, &format!("address add 10.77.{host}.2/24 dev eth0"));
            hosts.ip(0, &format!("link set to{host} up"));
            hosts.ip(host, "link set eth0 up");
        }
        hosts
    }

    /// Runs `ip COMMAND` on a host.
    pub fn ip(&self, host: usize, command: &str) {
        let mut ip = Command::new("ip");
        let output = ip
            .args(["-n", &self.names[host]])
            .args(command.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "ip {command}: {output:?}");
    }

    fn program(&self, host: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.names[host], program])
            .stdin(Stdio::null());
        command
    }

    /// Starts `cairn ROLE` on a host.
    pub fn start(&self, host: usize, folder: &Path, name: &str, role: &str, config: &str) -> RoleProcess {
        RoleProcess::run(self.program(host, CAIRN), folder, name, role, config)
            .unwrap_or_else(|error| panic!("{name} did not start: {error}"))
    }

    /// Runs a program on a host.
    pub fn output(&self, host: usize, program: &str, args: &[&str]) -> Output {
        self.program(host, program).args(args).output().unwrap()
    }

    /// The JSON document at a URL, requested from a host; posts `body` if given. `None` without a valid response.
    pub fn json(&self, host: usize, url: &str, body: Option<&Value>) -> Option<Value> {
        let body = body.map(Value::to_string);
        let mut args = vec!["--silent", "--fail", "--max-time", "10", url];
        args.extend(self.curl_options.iter().map(String::as_str));
        if let Some(body) = &body {
            args.extend(["--header", "content-type: application/json", "--data", body]);
        }
        serde_json::from_slice(&self.output(host, "curl", &args).stdout).ok()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Command::new("ip").args(["netns", "delete", name]).output();
        }
    }
}
