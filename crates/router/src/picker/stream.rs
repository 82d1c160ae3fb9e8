//! The gRPC stream of one request.
//!
//! The stream must never end with status OK before the response is complete: the gateway would carry on without the
//! chunks in flight, and the client wouldn't notice. So every early end is an error.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use envoy_types::pb::envoy::service::ext_proc::v3::external_processor_server::{
    ExternalProcessor, ExternalProcessorServer,
};
use envoy_types::pb::envoy::service::ext_proc::v3::{ProcessingRequest, ProcessingResponse};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::messages::{self, Edits, Mode, Part, Reply, Side};

/// The name of the service in gRPC health.
pub(super) const SERVICE: &str = "envoy.service.ext_proc.v3.ExternalProcessor";
/// Largest chunk for a gateway. Some accept messages of only 64 KiB.
const CHUNK_BYTES_MAX: usize = 62_000;
/// Number of replies that wait for the connection. Then the stream isn't read, and the gateway slows the sender down.
const REPLIES_MAX: usize = 4;
/// Bytes allowed for a message's fields other than the body.
const MESSAGE_OVERHEAD_BYTES: usize = 1 << 20;
/// Time that the gateway has to close a stream that is complete.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the request of a stream.
pub(super) trait Handler: Send + Sync + 'static {
    /// `Ok` only if the gateway has been sent a whole response.
    fn serve<'a>(&'a self, stream: &'a mut Stream) -> BoxFuture<'a, Result<(), Status>>;
}

/// The `ext_proc` stream of a request.
pub(super) struct Stream {
    incoming: Streaming<ProcessingRequest>,
    replies: mpsc::Sender<Result<ProcessingResponse, Status>>,
    /// The modes of the request's and the response's body.
    pub modes: (Mode, Mode),
}

impl Stream {
    /// Waits for the next part. Can be cancelled.
    pub(super) async fn next(&mut self) -> Result<(Side, Part), Status> {
        loop {
            let message = self.incoming.message().await?.ok_or_else(closed)?;
            if let Some(part) = messages::read(message)? {
                return Ok(part);
            }
        }
    }

    pub(super) async fn send(&self, side: Side, reply: Reply) -> Result<(), Status> {
        let sent = self.replies.send(Ok(messages::write(side, reply))).await;
        sent.map_err(|_| closed())
    }

    /// Sends a whole or partial body in the gateway's mode.
    pub(super) async fn send_body(&self, side: Side, mut data: Bytes, is_last: bool) -> Result<(), Status> {
        let mode = match side {
            Side::Request => self.modes.0,
            Side::Response => self.modes.1,
        };
        if mode != Mode::Duplex {
            return self.send(side, Reply::Body(data, Edits::default())).await;
        }
        while data.len() > CHUNK_BYTES_MAX {
            let data = data.split_to(CHUNK_BYTES_MAX);
            self.send(side, Reply::Chunk { data, is_last: false }).await?;
        }
        if is_last || !data.is_empty() {
            self.send(side, Reply::Chunk { data, is_last }).await?;
        }
        Ok(())
    }

    async fn finish(mut self, served: Result<(), Status>) {
        match served {
            // The gateway may still be sending a body that was rejected.
            Ok(()) => drop(tokio::time::timeout(CLOSE_TIMEOUT, async { while self.next().await.is_ok() {} }).await),
            Err(status) => {
                tracing::debug!(reason = status.message(), "a gateway's stream ended early");
                let _ = self.replies.send(Err(status)).await;
            }
        }
    }
}

fn closed() -> Status {
    Status::cancelled("the gateway closed the stream before the end of the response")
}

/// The error for a part that can't come now.
pub(super) fn out_of_order() -> Status {
    Status::failed_precondition(
        "the gateway's messages are out of order; it must send the headers, body and trailers of the request, and then those of \
         the response",
    )
}

/// Gives each stream to a handler.
pub(super) struct Processor<H>(std::sync::Arc<H>);

/// The gRPC service.
pub(super) type Service<H> = ExternalProcessorServer<Processor<H>>;

/// The service for bodies of up to `body_bytes_max`.
pub(super) fn service<H: Handler>(handler: H, body_bytes_max: usize) -> Service<H> {
    ExternalProcessorServer::new(Processor(handler.into()))
        .max_decoding_message_size(body_bytes_max.saturating_add(MESSAGE_OVERHEAD_BYTES))
}

#[tonic::async_trait]
impl<H: Handler> ExternalProcessor for Processor<H> {
    type ProcessStream = Pin<Box<dyn futures::Stream<Item = Result<ProcessingResponse, Status>> + Send>>;

    async fn process(
        &self,
        request: tonic::Request<Streaming<ProcessingRequest>>,
    ) -> Result<tonic::Response<Self::ProcessStream>, Status> {
        let (replies, sent) = mpsc::channel(REPLIES_MAX);
        let mut stream = Stream {
            incoming: request.into_inner(),
            replies,
            modes: (Mode::Duplex, Mode::Duplex),
        };
        let handler = self.0.clone();
        let work = async move {
            let served = handler.serve(&mut stream).await;
            stream.finish(served).await;
        };
        // The work is part of the response and no task: a reset of the stream drops the work, with all that the request
        // holds.
        let work = work.into_stream().filter_map(|()| std::future::ready(None));
        let replies = futures::stream::select(work, ReceiverStream::new(sent));
        Ok(tonic::Response::new(Box::pin(replies)))
    }
}
