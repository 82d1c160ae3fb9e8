//! The side channel between engines: a decode engine pulls KV blocks from the prefill engine that the request names.
//!
//! Each connection carries one request and one response, each a line of JSON. A pull fails if the engine restarted
//! since the prefill, if the blocks were pulled before, or if the timeout passed.

use std::sync::Arc;
use std::time::Duration;

use cairn_fleet::Link;
use cairn_fleet::engine_model::RequestId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use crate::engine::Engine;
use crate::rank::Command;

/// Time for a complete pull request. A prefill engine that takes longer counts as failed.
const PULL_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum length of a request or response in bytes.
const LINE_BYTES_MAX: u64 = 4_096;
/// Maximum number of open connections. Further connections wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 256;

/// The blocks that a decode request pulls.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RemoteKv {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) engine_id: String,
    pub(crate) request_id: String,
    /// The state of the path when the request arrived.
    pub(crate) link: Link,
}

#[derive(Serialize, Deserialize)]
struct PullRequest {
    engine_id: String,
    request_id: String,
}

#[derive(Serialize, Deserialize)]
struct PullResponse {
    ok: bool,
    error: Option<String>,
}

/// Why pulling blocks failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    #[error("can't reach the prefill engine at {address}: {source}")]
    Unreachable { address: String, source: std::io::Error },
    #[error("the prefill engine at {address} did not respond within {} ms", PULL_TIMEOUT.as_millis())]
    Timeout { address: String },
    #[error("the path from the prefill engine at {address} was broken through /sim/path")]
    Broken { address: String },
    #[error("the prefill engine at {address} rejected the pull: {reason}")]
    Rejected { address: String, reason: String },
}

/// Pulls blocks, then waits for `span`, the simulated transfer time.
pub(crate) async fn pull(remote: &RemoteKv, span: Duration) -> Result<(), PullError> {
    let address = format!("{}:{}", remote.host, remote.port);
    let Some(factor) = remote.link.factor() else {
        return Err(PullError::Broken { address });
    };
    let response = tokio::time::timeout(PULL_TIMEOUT, request_pull(remote))
        .await
        .map_err(|_| PullError::Timeout {
            address: address.clone(),
        })?
        .map_err(|source| PullError::Unreachable {
            address: address.clone(),
            source,
        })?;
    if !response.ok {
        let reason = response.error.unwrap_or_else(|| "unknown reason".into());
        return Err(PullError::Rejected { address, reason });
    }
    tokio::time::sleep(span.mul_f64(factor)).await;
    Ok(())
}

async fn request_pull(remote: &RemoteKv) -> std::io::Result<PullResponse> {
    let mut stream = TcpStream::connect((remote.host.as_str(), remote.port)).await?;
    stream.set_nodelay(true)?;
    let request = PullRequest {
        engine_id: remote.engine_id.clone(),
        request_id: remote.request_id.clone(),
    };
    let mut line = serde_json::to_vec(&request)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    let mut response = String::new();
    BufReader::new(stream)
        .take(LINE_BYTES_MAX)
        .read_line(&mut response)
        .await?;
    Ok(serde_json::from_str(&response)?)
}

/// Serves pull requests until the engine stops.
pub(crate) async fn serve(engine: Arc<Engine>, listener: TcpListener, shutdown: CancellationToken) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else { continue };
        let engine = engine.clone();
        tokio::spawn(async move {
            let handled = tokio::time::timeout(PULL_TIMEOUT, handle(&engine, stream)).await;
            if !matches!(handled, Ok(Ok(()))) {
                tracing::debug!("a pull request on the side channel failed");
            }
            drop(slot);
        });
    }
}

async fn handle(engine: &Engine, stream: TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    BufReader::new(read).take(LINE_BYTES_MAX).read_line(&mut line).await?;
    let result = match serde_json::from_str::<PullRequest>(&line) {
        Ok(request) => release(engine, &request).await,
        Err(_) => Err("the request is not a valid pull request".to_owned()),
    };
    let response = PullResponse {
        ok: result.is_ok(),
        error: result.err(),
    };
    let mut line = serde_json::to_vec(&response)?;
    line.push(b'\n');
    write.write_all(&line).await
}

async fn release(engine: &Engine, request: &PullRequest) -> Result<(), String> {
    let incarnation = engine.incarnation();
    if request.engine_id != incarnation.engine_id {
        return Err("the engine restarted since the prefill".into());
    }
    let id = request
        .request_id
        .rsplit_once('-')
        .and_then(|(_, id)| u64::from_str_radix(id, 16).ok());
    let id = RequestId(id.ok_or("the request id is malformed")?);
    for rank in &incarnation.ranks {
        let (reply, released) = oneshot::channel();
        if rank.send(Command::Pull { id, reply }).await.is_ok() && matches!(released.await, Ok(true)) {
            return Ok(());
        }
    }
    Err("no blocks are held for this request id; they were pulled before, timed out, or never existed".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pull_from_a_silent_engine_fails_within_1s() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let remote = RemoteKv {
            host: "127.0.0.1".into(),
            port: silent.local_addr().unwrap().port(),
            engine_id: "e".into(),
            request_id: "r".into(),
            link: Link::Sound,
        };
        let pulled = tokio::time::timeout(Duration::from_secs(1), pull(&remote, Duration::ZERO)).await;
        assert!(matches!(pulled, Ok(Err(PullError::Timeout { .. }))), "{pulled:?}");
    }
}
