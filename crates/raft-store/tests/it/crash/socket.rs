//! Connects members in different processes over Unix sockets. The address of a member is the socket path.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cairn_raft_store::{ChunkReceiver, Consensus, Peer, PeerFuture, PeerTransport, TransportError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const SNAPSHOT: u8 = 3;
const STATUS: u8 = 4;
const PRE_VOTE: u8 = 5;
const TAKE_OVER: u8 = 6;

/// One connection per message.
pub struct Sockets;

/// A frame is a length followed by the bytes.
async fn send(stream: &mut UnixStream, frame: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(frame.len()).unwrap()).await?;
    stream.write_all(frame).await
}

async fn receive(stream: &mut UnixStream) -> io::Result<Bytes> {
    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame.into())
}

async fn call(address: &str, kind: u8, payload: &[u8]) -> io::Result<Bytes> {
    let mut stream = UnixStream::connect(address).await?;
    stream.write_u8(kind).await?;
    send(&mut stream, payload).await?;
    receive(&mut stream).await
}

async fn send_snapshot(address: &str, mut chunks: ChunkReceiver) -> io::Result<Bytes> {
    let mut stream = UnixStream::connect(address).await?;
    stream.write_u8(SNAPSHOT).await?;
    while let Some(chunk) = chunks.recv().await {
        send(&mut stream, &chunk?).await?;
    }
    // An empty frame ends the snapshot.
    send(&mut stream, &[]).await?;
    receive(&mut stream).await
}

fn unreachable(error: io::Error) -> TransportError {
    TransportError::Unreachable(error.to_string())
}

impl PeerTransport for Sockets {
    fn append(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let address = peer.address.clone();
        Box::pin(async move { call(&address, APPEND, &payload).await.map_err(unreachable) })
    }

    fn vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let address = peer.address.clone();
        Box::pin(async move { call(&address, VOTE, &payload).await.map_err(unreachable) })
    }

    fn pre_vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let address = peer.address.clone();
        Box::pin(async move { call(&address, PRE_VOTE, &payload).await.map_err(unreachable) })
    }

    fn take_over(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let address = peer.address.clone();
        Box::pin(async move { call(&address, TAKE_OVER, &payload).await.map_err(unreachable) })
    }

    fn snapshot(&self, peer: &Peer, chunks: ChunkReceiver) -> PeerFuture {
        let address = peer.address.clone();
        Box::pin(async move { send_snapshot(&address, chunks).await.map_err(unreachable) })
    }
}

/// Applied index and digest of a member.
pub async fn status(address: &str) -> io::Result<(u64, u64)> {
    let mut reply = call(address, STATUS, &[]).await?;
    Ok((bytes::Buf::get_u64(&mut reply), bytes::Buf::get_u64(&mut reply)))
}

async fn reply(member: &Consensus, mut stream: UnixStream) -> io::Result<()> {
    let kind = stream.read_u8().await?;
    let first = receive(&mut stream).await?;
    let reply = match kind {
        APPEND => member.receive_append(first).await,
        VOTE => member.receive_vote(first).await,
        PRE_VOTE => member.receive_pre_vote(first).await,
        TAKE_OVER => member.receive_take_over(first).await,
        SNAPSHOT => {
            let (sender, chunks) = tokio::sync::mpsc::channel(1);
            let receiving = tokio::spawn({
                let member = member.clone();
                async move { member.receive_snapshot(chunks).await }
            });
            let mut chunk = first;
            while !chunk.is_empty() && sender.send(Ok(chunk)).await.is_ok() {
                chunk = receive(&mut stream).await?;
            }
            drop(sender);
            receiving.await.map_err(io::Error::other)?
        }
        _ => {
            let (applied, digest) = member.read(|state| (state.applied().0, state.digest().0));
            Ok([applied.to_be_bytes(), digest.to_be_bytes()].concat().into())
        }
    };
    // Without a reply the caller gets an error, because the connection ends.
    send(&mut stream, &reply.map_err(io::Error::other)?).await
}

/// Serves a member at `socket` until the process exits.
pub fn serve(member: Consensus, socket: &Path) {
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket).unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let member = member.clone();
            tokio::spawn(async move { reply(&member, stream).await });
        }
    });
}
