//! A real `redis-server` on a port of its own.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use cairn_testkit::{Process, eventually_blocking, free_port};

/// The events that the agent needs.
pub const EVENTS: &str = "E$gxe";
/// Replies that may wait in the connection before they are read.
const PIPELINE: usize = 1_000;

/// A running server. Dropping it ends it.
pub struct Redis {
    pub port: u16,
    arguments: Vec<String>,
    directory: tempfile::TempDir,
    process: Option<Process>,
}

impl Redis {
    pub fn start(arguments: &[&str]) -> Self {
        let mut redis = Self {
            port: free_port(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
            directory: tempfile::tempdir().unwrap(),
            process: None,
        };
        redis.restart();
        redis
    }

    /// Starts a server that sends events.
    pub fn with_events() -> Self {
        Self::start(&["--notify-keyspace-events", EVENTS])
    }

    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Starts the server again, without its keys.
    pub fn restart(&mut self) {
        self.stop();
        let mut command = Command::new("redis-server");
        command.args(["--port", &self.port.to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no"]).args(&self.arguments);
        command.current_dir(self.directory.path()).stdout(Stdio::null());
        self.process = Some(Process::spawn(&mut command));
        eventually_blocking("redis-server", || TcpStream::connect(("127.0.0.1", self.port)));
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Sends one command, and returns the first line of its reply.
    pub fn call(&self, command: &[&str]) -> String {
        self.call_all([command.iter().map(|&part| part.to_owned()).collect()])
            .pop()
            .unwrap()
    }

    /// Sends commands whose replies have one line each.
    pub fn call_all(&self, commands: impl IntoIterator<Item = Vec<String>>) -> Vec<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let (mut bytes, mut waiting, mut replies) = (Vec::new(), 0, Vec::new());
        let mut flush = |bytes: &mut Vec<u8>, waiting: &mut usize| {
            stream.write_all(bytes).unwrap();
            bytes.clear();
            for _ in 0..std::mem::take(waiting) {
                let mut line = String::new();
                reader.read_line(&mut line).unwrap();
                if let Some(length) = line
                    .strip_prefix('$')
                    .and_then(|length| length.trim().parse::<usize>().ok())
                {
                    let mut text = vec![0; length + 2];
                    reader.read_exact(&mut text).unwrap();
                    line = String::from_utf8_lossy(&text).into_owned();
                }
                replies.push(line.trim().to_owned());
            }
        };
        for command in commands {
            write!(bytes, "*{}\r\n", command.len()).unwrap();
            for part in &command {
                write!(bytes, "${}\r\n{part}\r\n", part.len()).unwrap();
            }
            waiting += 1;
            if waiting == PIPELINE {
                flush(&mut bytes, &mut waiting);
            }
        }
        flush(&mut bytes, &mut waiting);
        replies
    }
}
