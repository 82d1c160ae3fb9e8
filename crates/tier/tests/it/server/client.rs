//! A tier in this process.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use cairn_testkit::resp::Client;
use cairn_tier::{Config, Running};
use tokio::runtime::Runtime;

/// A running tier, stopped when this is dropped.
pub struct Server {
    runtime: Runtime,
    running: Option<Running>,
    pub address: SocketAddr,
}

impl Server {
    /// Starts a tier with a configuration in TOML, on a free port.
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

    /// A metric by name and labels, as on the metrics page.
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

/// The content of a value: different for each key and position.
pub fn content(key: &str, len: usize) -> Vec<u8> {
    let seed = key
        .bytes()
        .fold(7_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte)));
    (0..len as u32)
        .map(|i| (i.wrapping_add(seed).wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect()
}
