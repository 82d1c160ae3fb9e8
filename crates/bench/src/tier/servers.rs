//! The measured servers, each a separate process on loopback.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_cli::role_process::{RoleProcess, RoleSpec};

use crate::{free_port, version};

/// Longest wait until a server accepts connections.
const START_TIMEOUT: Duration = Duration::from_secs(20);

enum Process {
    Tier(Box<RoleProcess>),
    Other(Child),
}

/// A running server, stopped when this is dropped.
pub struct Server {
    /// Name of the server's program.
    pub name: String,
    /// The version that the program reports.
    pub version: String,
    /// The listen address.
    pub address: SocketAddr,
    process: Process,
}

impl Server {
    /// Starts `cairn tier` with memory for values of `bytes` in total, each of `value_bytes`.
    pub async fn tier(dir: &Path, bytes: u64, value_bytes: u64) -> anyhow::Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?));
        // An eighth is for values that are being received, which must fit, too.
        let memory_mib = (bytes * 5 / 4 + value_bytes * 16) / (1 << 20) + 16;
        let config = format!("listen = \"{address}\"\nmemory_mib = {memory_mib}\n[telemetry]\nlog = \"warn\"\n");
        let process = RoleProcess::start(RoleSpec::write(dir, "tier", "tier", &config)?).await?;
        Ok(Self {
            name: "cairn tier".to_owned(),
            version: version::own()?,
            address,
            process: Process::Tier(Box::new(process)),
        })
    }

    /// Starts `redis-server` or a program with the same options, without persistence.
    pub fn other(program: &str, dir: &Path) -> anyhow::Result<Self> {
        let version =
            version::reported(Path::new(program), &["--version"]).unwrap_or_else(|_| "unknown version".into());
        let port = free_port()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut child = Command::new(program)
            .args([
                "--port",
                &port.to_string(),
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--appendonly",
                "no",
            ])
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .with_context(|| format!("cannot start {program}; install it (Debian: {program})"))?;
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(address).is_err() {
            if let Some(status) = child.try_wait()? {
                bail!("{program} exited with {status}");
            }
            if Instant::now() > deadline {
                // Fails if the process has exited meanwhile.
                let _ = child.kill();
                bail!("{program} doesn't accept connections on {address}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(Self {
            name: program.to_owned(),
            version,
            address,
            process: Process::Other(child),
        })
    }

    /// Resident memory of the process.
    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        let pid = match &self.process {
            Process::Tier(process) => process.pid().context("the tier has exited")?,
            Process::Other(child) => child.id(),
        };
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))
            .with_context(|| format!("{} has exited", self.name))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
        Ok(kib.context("/proc has no resident memory")? * 1_024)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Process::Other(child) = &mut self.process {
            // Fails if the process has exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
