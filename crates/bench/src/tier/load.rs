//! Connections that send SET or GET, each on a separate thread.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

/// Longest wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// What the connections do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Replace values.
    Set,
    /// Read values.
    Get,
}

/// The values and connections.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Size of each value.
    pub value_bytes: usize,
    /// Number of values.
    pub values: usize,
    /// Number of connections.
    pub connections: usize,
}

impl Load {
    /// Stores all values once.
    pub fn fill(&self, address: SocketAddr) -> anyhow::Result<()> {
        self.on_all(|connection| {
            let mut client = Client::connect(address, self.value_bytes)?;
            self.keys(connection).try_for_each(|key| client.set(key))
        })?;
        Ok(())
    }

    /// Sends requests for `duration`. Returns the bytes of values per second, and how long each request took.
    pub fn run(&self, address: SocketAddr, phase: Phase, duration: Duration) -> anyhow::Result<(f64, Vec<Duration>)> {
        let start = Instant::now();
        let latencies = self.on_all(|connection| {
            let mut client = Client::connect(address, self.value_bytes)?;
            let mut latencies = Vec::new();
            for key in self.keys(connection).cycle() {
                let sent = Instant::now();
                if sent - start >= duration {
                    break;
                }
                match phase {
                    Phase::Set => client.set(key)?,
                    Phase::Get => client.get(key)?,
                }
                latencies.push(sent.elapsed());
            }
            Ok(latencies)
        })?;
        let elapsed = start.elapsed().as_secs_f64();
        let latencies: Vec<Duration> = latencies.into_iter().flatten().collect();
        Ok(((latencies.len() * self.value_bytes) as f64 / elapsed, latencies))
    }

    /// The keys of one connection. Every connection has at least one.
    fn keys(&self, connection: usize) -> Range<usize> {
        let first = connection * self.values / self.connections;
        let end = (connection + 1) * self.values / self.connections;
        first..end.max(first + 1)
    }

    fn on_all<T: Send>(&self, work: impl Fn(usize) -> anyhow::Result<T> + Sync) -> anyhow::Result<Vec<T>> {
        let work = &work;
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.connections).map(|at| scope.spawn(move || work(at))).collect();
            let results = threads.into_iter().map(|thread| match thread.join() {
                Ok(result) => result,
                Err(_) => bail!("a connection's thread panicked"),
            });
            results.collect()
        })
    }
}

struct Client {
    stream: BufReader<TcpStream>,
    value: Vec<u8>,
}

impl Client {
    fn connect(address: SocketAddr, value_bytes: usize) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).context("cannot connect to the server")?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self {
            // Only for the first line of a reply; larger reads bypass the buffer.
            stream: BufReader::with_capacity(64, stream),
            value: vec![b'v'; value_bytes],
        })
    }

    fn set(&mut self, key: usize) -> anyhow::Result<()> {
        let key = format!("key-{key:08}");
        self.stamp(&key);
        let head = format!(
            "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n",
            key.len(),
            self.value.len()
        );
        let stream = self.stream.get_mut();
        stream.write_all(head.as_bytes())?;
        stream.write_all(&self.value)?;
        stream.write_all(b"\r\n")?;
        let reply = self.line()?;
        if reply != "+OK" {
            bail!("SET returned {reply:?}");
        }
        Ok(())
    }

    fn get(&mut self, key: usize) -> anyhow::Result<()> {
        let key = format!("key-{key:08}");
        let command = format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len());
        self.stream.get_mut().write_all(command.as_bytes())?;
        let (reply, expected) = (self.line()?, format!("${}", self.value.len()));
        if reply != expected {
            bail!("GET returned {reply:?} instead of {expected}");
        }
        self.stream.read_exact(&mut self.value)?;
        let end = self.line()?;
        let stamp = key.len().min(self.value.len());
        if !end.is_empty() || self.value[..stamp] != key.as_bytes()[..stamp] {
            bail!("GET returned the value of another key");
        }
        Ok(())
    }

    /// Writes the key into the value.
    fn stamp(&mut self, key: &str) {
        let len = key.len().min(self.value.len());
        self.value[..len].copy_from_slice(&key.as_bytes()[..len]);
    }

    fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            bail!("the server closed the connection");
        }
        Ok(line.trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_belongs_to_a_connection() {
        let load = Load {
            value_bytes: 1,
            values: 21,
            connections: 8,
        };
        let keys: Vec<usize> = (0..8).flat_map(|connection| load.keys(connection)).collect();
        assert_eq!(keys, (0..21).collect::<Vec<_>>());
        let few = Load { values: 2, ..load };
        assert!((0..8).all(|connection| !few.keys(connection).is_empty()));
    }
}
