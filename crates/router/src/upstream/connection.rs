//! One HTTP/1 connection to an engine. The connection has no separate task, and reads and writes only when polled.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use cairn_net::http::closes_unannounced;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::error::error_chain;
use super::request_body::RequestBody;
use crate::runtime::ready_flag::ReadyFlag;

type Io = MaybeHttpsStream<TokioIo<TcpStream>>;

/// An open connection.
pub(super) struct Connection {
    sender: http1::SendRequest<RequestBody>,
    /// hyper's connection future; `None` once the connection is closed.
    driver: Option<Box<http1::Connection<Io, RequestBody>>>,
    /// Signaled when the connection has something to do since the last poll.
    pub(super) ready: Arc<ReadyFlag>,
    waker: Waker,
    /// Whether the engine may close the connection after the response, without saying so.
    is_closing: bool,
}

/// Why a request got no response over this connection.
pub(super) enum ExchangeError {
    /// The connection was closed before anything of the request was written.
    Unsent(Box<Request<RequestBody>>),
    /// The connection ended before the response.
    Broken(String),
}

impl Connection {
    /// Starts HTTP/1 over a connected stream.
    pub(super) async fn open(io: Io) -> Result<Self, hyper::Error> {
        let (sender, driver) = http1::handshake(io).await?;
        let ready = ReadyFlag::new();
        Ok(Self {
            sender,
            driver: Some(Box::new(driver)),
            waker: ready.waker(),
            ready,
            is_closing: false,
        })
    }

    /// Reads and writes as much as possible without waiting. Ready once the connection is closed.
    pub(super) fn drive(&mut self) -> Poll<()> {
        self.ready.begin_poll();
        if let Some(driver) = &mut self.driver {
            match Pin::new(driver).poll(&mut Context::from_waker(&self.waker)) {
                Poll::Pending => return Poll::Pending,
                // hyper reports the error to the request or body that was in progress.
                Poll::Ready(_) => self.driver = None,
            }
        }
        Poll::Ready(())
    }

    /// Whether the connection is open and can take the next request: the last response was read to the end, and the
    /// engine hasn't closed the connection.
    pub(super) fn is_idle(&mut self) -> bool {
        if self.is_closing {
            return false;
        }
        let unchanged = self.ready.is_unchanged() && self.driver.is_some() && self.sender.is_ready();
        unchanged || (self.drive().is_pending() && self.sender.is_ready())
    }

    /// Sends a request and waits for the head of the response. Dropping the future closes the connection.
    pub(super) async fn exchange(
        mut self,
        request: Request<RequestBody>,
    ) -> Result<(Response<Incoming>, Self), ExchangeError> {
        let mut response = pin!(self.sender.try_send_request(request));
        self.ready.set();
        let result = poll_fn(|cx| {
            if self.ready.is_waiting(cx) {
                return Poll::Pending;
            }
            loop {
                let closed = self.drive().is_ready();
                // Takes what `drive` has just read. Only the connection wakes the task, so this needs no waker.
                match response.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(result) => return Poll::Ready(Some(result)),
                    Poll::Pending if closed => return Poll::Ready(None),
                    Poll::Pending if self.ready.wait(cx) => return Poll::Pending,
                    Poll::Pending => {}
                }
            }
        })
        .await;
        match result {
            Some(Ok(response)) => {
                self.is_closing = closes_unannounced(&response);
                Ok((response, self))
            }
            Some(Err(mut failed)) => Err(match failed.take_message() {
                Some(request) => ExchangeError::Unsent(Box::new(request)),
                None => ExchangeError::Broken(error_chain(failed.error())),
            }),
            None => Err(ExchangeError::Broken(
                "the connection was closed before the response".into(),
            )),
        }
    }
}
