//! A plain TCP relay as a lower bound: the cost of forwarding bytes without parsing or routing.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use clap::Args;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::other_routers::RouterProcess;

/// Buffer size per direction; a whole request of the benchmark fits.
const BUFFER_BYTES: usize = 64 << 10;

/// Arguments of `cairn bench tcp-relay`.
#[derive(Args, Debug)]
pub struct RelayArgs {
    /// Port to listen on, on loopback.
    #[arg(long)]
    port: u16,
    /// Address to forward connections to.
    #[arg(long)]
    to: SocketAddr,
}

/// Relays until the process is killed.
pub fn run(args: &RelayArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port))
            .await
            .with_context(|| format!("cannot listen on port {}", args.port))?;
        let to = args.to;
        loop {
            let (client, _) = listener.accept().await.context("cannot accept a connection")?;
            tokio::spawn(async move {
                if let Err(error) = relay(client, to).await {
                    tracing::debug!(%error, "relayed connection failed");
                }
            });
        }
    })
}

async fn relay(mut client: TcpStream, to: SocketAddr) -> std::io::Result<()> {
    client.set_nodelay(true)?;
    let mut engine = TcpStream::connect(to).await?;
    engine.set_nodelay(true)?;
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut engine, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}

/// Starts a relay to the first engine as a separate process.
pub async fn start(engines: &[String]) -> anyhow::Result<RouterProcess> {
    let to = engines[0]
        .strip_prefix("http://")
        .context("the engine's URL does not start with http://")?;
    let binary = std::env::current_exe().context("cannot find this program's own file")?;
    let mut command = Command::new(binary);
    command.args(["bench", "tcp-relay", "--to", to]);
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    RouterProcess::start("tcp-relay", command, dir).await
}
