//! Runs the `cairn` binary in tests: whole clusters, single roles and commands.
#![allow(clippy::print_stderr)]

pub mod hosts;
pub mod jaeger;
pub mod load;
pub mod otlp;
pub mod secrets;
pub use cairn_testkit::watch;

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cairn_net::HeldPort;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// Longest wait for a condition or for a process to exit, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

/// A running `cairn up`, stopped when this is dropped.
pub struct Cluster {
    pub ready: Value,
    child: Child,
}

impl Cluster {
    pub fn up(args: &[&str]) -> Self {
        let start = watch::Watch::start();
        let mut child = Command::new(CAIRN)
            .args(["up", "--port", "0", "--json"])
            .args(args)
            .stdout(Stdio::piped())
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|e| panic!("`cairn up` printed {line:?}: {e}"));
        assert_eq!(ready["ready"], true);
        start.within(Duration::from_secs(30), "the cluster is ready");
        Self { ready, child }
    }

    pub fn router(&self, i: usize) -> String {
        self.ready["routers"][i].as_str().unwrap().to_owned()
    }

    pub fn engine(&self, i: usize) -> String {
        self.ready["engines"][i].as_str().unwrap().to_owned()
    }

    pub fn index(&self) -> String {
        let nodes: Vec<&str> = self.ready["index"]
            .as_array()
            .unwrap()
            .iter()
            .map(|a| a.as_str().unwrap())
            .collect();
        nodes.join(",")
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

    /// Stops the cluster with SIGINT; panics unless it exits successfully.
    pub fn stop(mut self) {
        signal(u64::from(self.child.id()), Signal::INT);
        let status = wait(&mut self.child);
        assert!(status.success(), "cairn up exited with {status}");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            signal(u64::from(self.child.id()), Signal::TERM);
            let _ = wait(&mut self.child);
        }
    }
}

pub fn signal(pid: u64, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    // Fails if the process has exited already.
    let _ = kill_process(pid, signal);
}

fn wait(child: &mut Child) -> std::process::ExitStatus {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            panic!("the process did not exit within {TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Runs `cairn ARGS`, which must succeed, and parses its JSON output.
pub fn run_json(args: &[&str]) -> Value {
    let output = Command::new(CAIRN).args(args).stdin(Stdio::null()).output().unwrap();
    assert!(
        output.status.success(),
        "cairn {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|e| panic!("cairn {args:?}: {e}: {}", String::from_utf8_lossy(&output.stdout)))
}

/// Runs `cairn ARGS`, which must fail; returns its standard error.
pub fn run_error(args: &[&str]) -> String {
    let output = Command::new(CAIRN).args(args).stdin(Stdio::null()).output().unwrap();
    assert!(!output.status.success(), "cairn {args:?} should have failed");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Polls `check` until it returns a value; panics after [`TIMEOUT`].
pub fn eventually<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    eventually_within(what, TIMEOUT, check)
}

/// Polls `check` until it returns a value; panics after `within`. Up to [`TIMEOUT`], only time without CPU stalls counts.
pub fn eventually_within<T>(what: &str, within: Duration, mut check: impl FnMut() -> Option<T>) -> T {
    let start = watch::Watch::start();
    let deadline = Instant::now() + within.max(TIMEOUT);
    loop {
        if let Some(found) = check() {
            return found;
        }
        let is_late = watch::exceeds(start.passed(), within) || Instant::now() > deadline;
        assert!(!is_late, "not within {within:?}: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub fn agent() -> ureq::Agent {
    ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(TIMEOUT))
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

/// Sends a request and returns the data of all events of its streamed response.
pub fn stream(url: &str, body: &Value) -> Vec<String> {
    open_stream(url, body).collect()
}

/// Like [`stream`], but returns each event as it arrives.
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

/// Sum of a metric over all its labels, from a page of metrics.
pub fn metric(page: &str, name: &str) -> f64 {
    page.lines()
        .filter(|l| l.starts_with(name) && l[name.len()..].starts_with(['{', ' ']))
        .filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

/// One running role with its own configuration. The process is killed when this is dropped.
pub struct RoleProcess {
    pub ready: Value,
    pub log: std::path::PathBuf,
    child: Child,
}

impl RoleProcess {
    /// Starts `cairn ROLE` with `config`; the configuration file and the log are in `folder`.
    pub fn start(folder: &std::path::Path, name: &str, role: &str, config: &str) -> Self {
        Self::try_start(folder, name, role, config).unwrap_or_else(|error| panic!("{name} did not start: {error}"))
    }

    /// Like [`RoleProcess::start`], but returns the log if the role doesn't start.
    pub fn try_start(folder: &std::path::Path, name: &str, role: &str, config: &str) -> Result<Self, String> {
        Self::run(Command::new(CAIRN), folder, name, role, config)
    }

    /// Like [`RoleProcess::start`], with environment variables.
    pub fn start_with(folder: &std::path::Path, name: &str, role: &str, config: &str, env: &[(&str, &str)]) -> Self {
        let mut program = Command::new(CAIRN);
        program.envs(env.iter().copied());
        Self::run(program, folder, name, role, config).unwrap_or_else(|error| panic!("{name} did not start: {error}"))
    }

    /// Starts `program ROLE`.
    fn run(
        mut program: Command,
        folder: &std::path::Path,
        name: &str,
        role: &str,
        config: &str,
    ) -> Result<Self, String> {
        let path = folder.join(format!("{name}.toml"));
        std::fs::write(&path, config).unwrap();
        let log = folder.join(format!("{name}.log"));
        let mut child = program
            .args([role, "--json", "--config", path.to_str().unwrap()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(
                std::fs::OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(&log)
                    .unwrap(),
            )
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        match serde_json::from_str(&line) {
            Ok(ready) => Ok(Self { ready, log, child }),
            Err(_) => {
                let status = wait(&mut child);
                assert!(!status.success(), "{name} exited successfully without a ready line");
                Err(std::fs::read_to_string(&log).unwrap())
            }
        }
    }

    pub fn pid(&self) -> u64 {
        u64::from(self.child.id())
    }

    /// Kills the process.
    pub fn crash(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Stops the process with SIGTERM and waits for it.
    pub fn stop(mut self) -> std::process::ExitStatus {
        signal(self.pid(), Signal::TERM);
        wait(&mut self.child)
    }
}

impl Drop for RoleProcess {
    fn drop(&mut self) {
        // Fails if the process has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A free port, reserved until this process exits.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<HeldPort>> = Mutex::new(Vec::new());
    let reserved = HeldPort::hold(0).unwrap();
    let port = reserved.port();
    RESERVED.lock().unwrap().push(reserved);
    port
}

/// Reports a skipped test and what to set for it. Written to standard error directly, since the test runner hides the output of
/// passing tests.
pub fn skipped(test: &str, set: &str) {
    let _ = writeln!(std::io::stderr(), "SKIPPED: {test}: set {set}");
}
