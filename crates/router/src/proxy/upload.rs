//! Uploads: large forms that are passed on to an engine while the client is still sending.

use std::future::{Future, pending};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::timeout;

use crate::error::ApiError;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::proxy::body_clock::BodyClock;
use crate::proxy::client_body::ClientBody;
use crate::proxy::read_body::{BodyLimits, BodyReader, Delivery, ReadError};
use crate::upstream::{UploadBody, UploadFeed};

/// An upload whose start was read.
pub(crate) struct Upload<'a> {
    start: Bytes,
    rest: &'a mut ClientBody,
    length: Option<u64>,
    limits: BodyLimits,
    delivery: Delivery,
    begun: bool,
}

impl<'a> Upload<'a> {
    /// The upload that begins with `held`; `rest` is what the client still sends. `None` if `held` is the whole body.
    pub(crate) fn of(
        reader: &BodyReader,
        held: &HeldBody,
        rest: &'a mut ClientBody,
        delivery: Delivery,
    ) -> Option<Self> {
        if held.is_whole {
            return None;
        }
        let start = held.bytes.clone();
        let length = rest.size_hint().exact().map(|left| left + start.len() as u64);
        let limits = reader.limits();
        Some(Self {
            start,
            rest,
            length,
            limits,
            delivery,
            begun: false,
        })
    }

    /// Whether an engine got a part of the upload. The upload can't be sent to another engine then, because nobody has
    /// the part any more.
    pub(crate) fn has_begun(&self) -> bool {
        self.begun
    }

    /// Replaces the start by its edited form.
    pub(crate) fn set_start(&mut self, start: Bytes) {
        self.length = self
            .length
            .map(|length| length - self.start.len() as u64 + start.len() as u64);
        self.start = start;
    }

    /// The body for one attempt. The feed is for [`Upload::pass_on`].
    pub(crate) fn body(&self) -> (UploadBody, UploadFeed) {
        UploadBody::new(self.start.clone(), self.length)
    }

    /// Waits for `sending`, and passes the upload on meanwhile. Calls `on_end` once only the recipient is left to wait for.
    ///
    /// # Errors
    /// If the client's part of the upload is too large, too slow or incomplete, or if the recipient stops reading. `recipient` names
    /// it in that error. `sending` is dropped then.
    pub(crate) async fn pass_on<T>(
        &mut self,
        recipient: &str,
        feed: UploadFeed,
        sending: impl Future<Output = T>,
        on_end: impl FnOnce(),
    ) -> Result<T, ApiError> {
        let mut sending = pin!(sending);
        let reading = pin!(self.read(recipient, feed));
        let sent = tokio::select! {
            biased;
            sent = &mut sending => Some(sent),
            read = reading => {
                read?;
                None
            }
        };
        on_end();
        match sent {
            Some(sent) => Ok(sent),
            None => Ok(sending.await),
        }
    }

    async fn read(&mut self, recipient: &str, feed: UploadFeed) -> Result<(), ApiError> {
        if feed.begun.await.is_err() {
            // The request wasn't sent; the result says why.
            return pending().await;
        }
        self.begun = true;
        let bytes_max = self.limits.bytes_max;
        let mut size = self.start.len();
        let mut clock = BodyClock::new(self.limits.timeout);
        let patience = self.limits.timeout;
        let hand_over = |part| timeout(patience, feed.parts.send(part));
        let stalled = |_| stalled(recipient, patience);
        while let Some(frame) = clock.wait(self.rest.frame()).await.map_err(ReadError::from)? {
            let Ok(data) = frame.map_err(ReadError::from)?.into_data() else {
                continue;
            };
            clock.count(data.len());
            size += data.len();
            if size > bytes_max {
                return Err(ReadError::TooLarge { max: bytes_max }.into());
            }
            if hand_over(Some(data)).await.map_err(stalled)?.is_err() {
                // The engine's connection broke; the result of the request says why.
                return pending().await;
            }
        }
        self.delivery.check_end(self.rest)?;
        // The channel is closed if the engine didn't wait for the end.
        let _ = hand_over(None).await.map_err(stalled)?;
        Ok(())
    }
}

fn stalled(recipient: &str, after: Duration) -> ApiError {
    let message = format!(
        "{recipient} has read nothing of the upload for {} ms; send the request again, or raise `body_timeout_ms`",
        after.as_millis()
    );
    ApiError::new(StatusCode::GATEWAY_TIMEOUT, "upstream_error", "upload_stalled", message)
}
