//! A real `redis-server` on a separate port.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use cairn_testkit::resp::{Client, Reply, encode};
use cairn_testkit::{Process, eventually_blocking, free_port};

/// The events that the agent needs.
pub const EVENTS: &str = "E$gxe";
/// Replies that may wait in the connection before being read.
const PIPELINE: usize = 1_000;

/// A running server, stopped on drop.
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

    /// Starts the server again, without the keys.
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

    pub fn call(&self, command: &[&str]) -> Reply {
        let mut client = Client::connect(([127, 0, 0, 1], self.port).into());
        client.send(&encode(command));
        client.reply()
    }

    pub fn call_all(&self, commands: impl IntoIterator<Item = Vec<String>>) -> Vec<Reply> {
        let mut client = Client::connect(([127, 0, 0, 1], self.port).into());
        let commands: Vec<_> = commands.into_iter().map(|command| encode(&command)).collect();
        let mut replies = Vec::new();
        for pipeline in commands.chunks(PIPELINE) {
            client.send(&pipeline.concat());
            replies.extend(pipeline.iter().map(|_| client.reply()));
        }
        replies
    }
}
