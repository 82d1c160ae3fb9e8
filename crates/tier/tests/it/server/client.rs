//! A tier in this process, and a small client.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use cairn_testkit::{HANG, tls};
use cairn_tier::{Config, Running};
use tokio::runtime::Runtime;

/// A running tier, stopped when this is dropped.
pub struct Server {
    runtime: Runtime,
    running: Option<Running>,
    pub address: SocketAddr,
}

impl Server {
    /// Starts a tier with a configuration in TOML. It gets a free port.
    pub fn start(config: &str) -> Self {
        let mut config: Config = toml::from_str(config).unwrap();
        if config.listen == Config::default().listen {
            config.listen.set_port(0);
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let running = runtime.block_on(cairn_tier::start(config)).unwrap();
        Self {
            runtime,
            address: running.address,
            running: Some(running),
        }
    }

    pub fn client(&self) -> Client {
        Client::connect(self.address)
    }

    /// A metric by its name and labels, as the metrics page shows them.
    pub fn metric(&self, name: &str) -> f64 {
        let mut stream = TcpStream::connect(self.running.as_ref().unwrap().ops).unwrap();
        write!(stream, "GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        cairn_testkit::metrics::value(&page, name).unwrap_or_else(|| panic!("no {name} in {page}"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            self.runtime.block_on(running.stop());
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Nil,
    Array(Vec<Reply>),
    /// The connection was closed.
    Closed,
}

impl Reply {
    pub fn text(&self) -> String {
        match self {
            Self::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            other => panic!("{other:?} isn't a string"),
        }
    }
}

trait Stream: Read + Write + Send {}
impl<S: Read + Write + Send> Stream for S {}

pub struct Client(BufReader<Box<dyn Stream>>);

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(HANG)).unwrap();
    stream
}

impl Client {
    pub fn connect(address: SocketAddr) -> Self {
        Self(BufReader::new(Box::new(connect(address))))
    }

    /// Connects with TLS to a server whose certificates are in `folder`.
    pub fn connect_tls(address: SocketAddr, folder: &Path) -> Self {
        Self(BufReader::new(Box::new(tls::connect(connect(address), folder, false))))
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
        self.0.get_mut().flush().unwrap();
    }

    /// Sends a command and returns the reply.
    pub fn call(&mut self, command: &[&[u8]]) -> Reply {
        let mut bytes = format!("*{}\r\n", command.len()).into_bytes();
        for argument in command {
            bytes.extend(format!("${}\r\n", argument.len()).into_bytes());
            bytes.extend_from_slice(argument);
            bytes.extend_from_slice(b"\r\n");
        }
        self.send(&bytes);
        self.reply()
    }

    /// Sends a command of words.
    pub fn words(&mut self, command: &str) -> Reply {
        self.call(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub fn reply(&mut self) -> Reply {
        let mut line = String::new();
        if !matches!(self.0.read_line(&mut line), Ok(1..)) {
            return Reply::Closed;
        }
        let (kind, rest) = line.trim_end().split_at(1);
        match kind {
            "+" => Reply::Status(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Integer(rest.parse().unwrap()),
            "$" if rest == "-1" => Reply::Nil,
            "$" => {
                let mut bytes = vec![0; rest.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                assert!(bytes.ends_with(b"\r\n"));
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(bytes)
            }
            "*" => Reply::Array((0..rest.parse().unwrap()).map(|_| self.reply()).collect()),
            _ => panic!("{line:?} isn't a reply"),
        }
    }
}

pub fn ok() -> Reply {
    Reply::Status("OK".to_owned())
}

/// The content of a value: different for each key and position.
pub fn content(key: &str, len: usize) -> Vec<u8> {
    let seed = key
        .bytes()
        .fold(7_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte)));
    (0..len as u32)
        .map(|i| (i.wrapping_add(seed).wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect()
}
