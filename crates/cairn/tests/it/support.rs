//! Runs the `cairn` binary in tests: whole clusters, single roles and commands.

pub mod hosts;
pub mod jaeger;
pub mod load;
pub mod roles;
pub mod secrets;

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cairn_testkit::{HANG, Process, metric, tls, write_file};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

pub const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

/// A running `cairn up`, stopped when this is dropped.
pub struct Cluster {
    pub ready: Value,
    child: Process,
}

impl Cluster {
    pub fn up(args: &[&str]) -> Self {
        let mut child = Process::spawn(cairn(&words("up --port 0 --json", args)).stdout(Stdio::piped()));
        let line = child.first_line();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|e| panic!("`cairn up` printed {line:?}: {e}"));
        assert_eq!(ready["ready"], true);
        Self { ready, child }
    }

    /// A cluster with one index node and one router.
    pub fn small(args: &[&str]) -> Self {
        Self::up(&words("--index-nodes 1 --routers 1", args))
    }

    pub fn router(&self, i: usize) -> String {
        self.ready["routers"][i].as_str().unwrap().to_owned()
    }

    pub fn engine(&self, i: usize) -> String {
        self.ready["engines"][i].as_str().unwrap().to_owned()
    }

    pub fn index(&self) -> String {
        texts(&self.ready["index"]).join(",")
    }

    /// Kills a process that has not been restarted since the cluster started.
    pub fn crash(&self, name: &str) {
        let pid = self.ready["pids"][name]
            .as_u64()
            .unwrap_or_else(|| panic!("no process {name}: {}", self.ready["pids"]));
        signal(pid, Signal::KILL);
    }

    pub fn status(&self) -> Value {
        run_json(&["status", "--json", "--index", &self.index()])
    }

    /// Stops the cluster with SIGINT; panics unless the exit is successful.
    pub fn stop(mut self) {
        self.child.signal(Signal::INT);
        let status = self.child.exit_status();
        assert!(status.success(), "cairn up exited with {status}");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            self.child.signal(Signal::TERM);
            self.child.exit_status();
        }
    }
}

pub fn signal(pid: u64, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    // Fails if the process has exited already.
    let _ = kill_process(pid, signal);
}

/// The command `cairn ARGS`, without standard input.
pub fn cairn(args: &[&str]) -> Command {
    let mut command = Command::new(CAIRN);
    command.args(args).stdin(Stdio::null());
    command
}

/// Arguments: the words of `line`, then `more`, which may contain spaces.
pub fn words<'a>(line: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    line.split(' ').chain(more.iter().copied()).collect()
}

/// Runs a command with this standard input.
pub fn with_input(command: &mut Command, input: &[u8]) -> std::process::Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// Runs `cairn ARGS`, which must succeed; returns the standard output.
pub fn run(args: &[&str]) -> String {
    let output = cairn(args).output().unwrap();
    assert!(output.status.success(), "cairn {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Like [`run`], for output in JSON.
pub fn run_json(args: &[&str]) -> Value {
    let text = run(args);
    serde_json::from_str(&text).unwrap_or_else(|e| panic!("cairn {args:?}: {e}: {text}"))
}

/// Runs `cairn ARGS`, which must fail without a panic; returns the standard error.
pub fn run_error(args: &[&str]) -> String {
    let output = cairn(args).output().unwrap();
    assert!(!output.status.success(), "cairn {args:?} should have failed");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!error.contains("panicked"), "{error}");
    error
}

/// The decision that `cairn explain` shows for a request.
pub fn explain(router: &str, body: &Value) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let file = write_file(&folder, "body.json", body.to_string());
    run_json(&["explain", "--json", "--router", router, "--body", &file])
}

/// The elements of an array.
#[track_caller]
pub fn items(array: &Value) -> std::slice::Iter<'_, Value> {
    array.as_array().expect("an array").iter()
}

/// The elements of an array of strings.
pub fn texts(array: &Value) -> Vec<&str> {
    items(array).map(|text| text.as_str().unwrap()).collect()
}

pub fn agent() -> ureq::Agent {
    ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(HANG))
        .build()
        .new_agent()
}

/// Sends a JSON body; returns the status and the response body.
pub fn post(url: &str, body: &Value) -> (u16, Value) {
    let mut response = agent().post(url).send_json(body).unwrap();
    let status = response.status().as_u16();
    let text = response.body_mut().read_to_string().unwrap();
    (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

pub fn get(url: &str) -> (u16, String) {
    let mut response = agent().get(url).call().unwrap();
    (
        response.status().as_u16(),
        response.body_mut().read_to_string().unwrap(),
    )
}

pub fn get_json(url: &str) -> Value {
    serde_json::from_str(&get(url).1).unwrap()
}

/// Whether a server listens and responds with status 200.
pub fn responds(url: &str) -> bool {
    agent().get(url).call().is_ok_and(|response| response.status() == 200)
}

/// A metric of the server at `url`.
pub fn metric_at(url: &str, selector: &str) -> f64 {
    metric(&get(&format!("{url}/metrics")).1, selector)
}

/// The response of a port with TLS, with the certificates in `folder`; empty if the server rejects the connection.
pub fn get_over_tls(port: u16, folder: &Path, with_certificate: bool, path: &str, token: Option<&str>) -> String {
    let stream = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut stream = tls::connect(stream, folder, with_certificate);
    let authorization = token.map_or_else(String::new, |token| format!("authorization: Bearer {token}\r\n"));
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{authorization}\r\n");
    let mut response = String::new();
    // Both fail if the server rejects the connection.
    let _ = stream.write_all(request.as_bytes());
    let _ = stream.read_to_string(&mut response);
    response
}

/// Sends a request and returns the data of all events of the streamed response.
pub fn stream(url: &str, body: &Value) -> Vec<String> {
    open_stream(url, body).collect()
}

/// Like [`stream`], but returns each event on arrival.
pub fn open_stream(url: &str, body: &Value) -> impl Iterator<Item = String> {
    let response = agent().post(url).send_json(body).unwrap();
    assert_eq!(response.status(), 200);
    let lines = BufReader::new(response.into_body().into_reader()).lines();
    lines
        .map(|l| l.unwrap())
        .filter_map(|l| l.strip_prefix("data: ").map(str::to_owned))
}

/// A chat request with a system message that requests can share and a user message.
pub fn chat(system: &str, user: &str, streamed: bool) -> Value {
    json!({
        "model": "cairn-demo", "stream": streamed, "max_tokens": 8,
        "messages": [{"role": "system", "content": system}, {"role": "user", "content": user}],
    })
}

/// Token ids that differ for each `seed`.
pub fn tokens(seed: u32, count: u32) -> Vec<u32> {
    let token = |i| (seed * 7_919 + i * 131 + i * i * seed) % 3_900 + 10;
    (0..count).map(token).collect()
}

/// Text of about `words` words that differs for each `seed`.
pub fn prose(seed: u64, words: usize) -> String {
    const WORDS: [&str; 16] = [
        "stone", "path", "river", "north", "wind", "marker", "valley", "summit", "cloud", "trail", "bridge", "snow",
        "lake", "forest", "ridge", "shelter",
    ];
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut text = String::new();
    for _ in 0..words {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        text.push_str(WORDS[(state % 16) as usize]);
        text.push(' ');
    }
    text
}

/// One running role with its own configuration. The process is killed when this is dropped.
pub struct RoleProcess {
    pub ready: Value,
    pub log: PathBuf,
    child: Process,
}

impl RoleProcess {
    /// Starts `cairn ROLE` with `config`; the configuration file and the log are in `folder`.
    pub fn start(folder: &Path, name: &str, role: &str, config: &str) -> Self {
        Self::try_start(folder, name, role, config).unwrap_or_else(|error| panic!("{name} did not start: {error}"))
    }

    /// Like [`RoleProcess::start`], but returns the log if the role doesn't start.
    pub fn try_start(folder: &Path, name: &str, role: &str, config: &str) -> Result<Self, String> {
        Self::run(Command::new(CAIRN), folder, name, role, config)
    }

    /// Like [`RoleProcess::start`], with environment variables.
    pub fn start_with(folder: &Path, name: &str, role: &str, config: &str, env: &[(&str, &str)]) -> Self {
        let mut program = Command::new(CAIRN);
        program.envs(env.iter().copied());
        Self::run(program, folder, name, role, config).unwrap_or_else(|error| panic!("{name} did not start: {error}"))
    }

    /// Starts `program ROLE`.
    pub fn run(mut program: Command, folder: &Path, name: &str, role: &str, config: &str) -> Result<Self, String> {
        let path = write_file(folder, &format!("{name}.toml"), config);
        let log = folder.join(format!("{name}.log"));
        let errors = std::fs::File::options().create(true).append(true).open(&log).unwrap();
        program.args([role, "--json", "--config", &path]);
        let mut child = Process::spawn(program.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors));
        match serde_json::from_str(&child.first_line()) {
            Ok(ready) => Ok(Self { ready, log, child }),
            Err(_) => {
                let status = child.exit_status();
                assert!(!status.success(), "{name} exited successfully without a ready line");
                let text = std::fs::read_to_string(&log).unwrap();
                assert!(!text.contains("panicked"), "{text}");
                Err(text)
            }
        }
    }

    /// The URL of an engine or a router.
    pub fn url(&self) -> String {
        self.ready["http"].as_str().unwrap().to_owned()
    }

    /// The log so far.
    pub fn logged(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub fn pid(&self) -> u64 {
        u64::from(self.child.id())
    }

    /// Kills the process.
    pub fn crash(self) {
        drop(self);
    }

    /// Stops the process with SIGTERM and waits for the exit.
    pub fn stop(mut self) -> std::process::ExitStatus {
        signal(self.pid(), Signal::TERM);
        self.child.exit_status()
    }
}
