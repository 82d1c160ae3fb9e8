//! Hands the blocks of a finished vLLM prefill over to the decode engine, also if the client leaves meanwhile.
//!
//! A decode engine frees the prefill's blocks when it aborts a request that has reached its scheduler. A request that is
//! cancelled earlier can leave the blocks pinned until their lease ends. A release right after the cancellation would be
//! unsafe: the scheduler may have the request after all, and would then read and cache blocks of other prompts. So a
//! task takes over the unfinished step, and cancels the request later.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use tokio::time::Instant;

use super::release::{Blocks, Release, may_be_unused};
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::pool::Worker;
use crate::pipeline::send::Attempt;
use crate::proxy::forward::{self, Recipient, Sent};
use crate::upstream::{FrameFilter, Upstream};

/// A decode request stays open for this long after it was sent, unless its first output comes earlier. An API server
/// needs far less to read and tokenize a prompt. A request without a stream shows no first output, so this is also the
/// longest time for which an engine works for a client that has left.
const OPEN_FOR: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Clone, Copy)]
pub(super) struct HandOver<'a> {
    pub upstream: &'a Upstream,
    pub decode: &'a Worker,
    pub attempt: &'a Attempt<'a>,
}

impl HandOver<'_> {
    /// Waits for the parameters of the decode request. If the client leaves, the blocks are released with them.
    pub(super) async fn name_blocks(self, query: BoxFuture<'static, Result<Blocks, String>>) -> Result<Blocks, String> {
        let mut query = OnDrop::new(query, |query| {
            let release = self.release();
            tokio::spawn(async move {
                if let Ok(blocks) = query.await {
                    release.send(&blocks);
                }
            });
        });
        let blocks = query.value().await;
        drop(query.into_value());
        blocks
    }

    /// Sends the decode request that fetches `blocks`, and waits for the first bytes of the response. Releases the
    /// blocks if the engine doesn't take the request on.
    pub(super) async fn send(
        self,
        request: EngineRequest,
        to: Recipient<'_>,
        filter: FrameFilter,
        blocks: &Blocks,
    ) -> Sent {
        let until = Instant::now() + OPEN_FOR;
        let keep_open = |head| self.keep_open(head, to, blocks, until);
        let sent = async {
            let mut head = OnDrop::new(forward::begin(self.upstream, request, to, filter), keep_open);
            let begun = head.value().await;
            drop(head.into_value());
            let mut response = OnDrop::new(begun?, |response| keep_open(std::future::ready(Ok(response)).boxed()));
            let opened = response.value().open(to.expected, to.reservation).await;
            let response = response.into_value();
            opened.map(|()| response)
        };
        let sent = sent.await;
        if may_be_unused(&sent) {
            self.release().send_if_unused(blocks, &sent);
        }
        sent
    }

    /// Lets a task wait for the first output of a request that nobody needs any longer.
    fn keep_open(self, head: BoxFuture<'static, Sent>, to: Recipient<'_>, blocks: &Blocks, until: Instant) {
        let release = self.release();
        let blocks = blocks.clone();
        let expected = to.expected;
        let opening = async move {
            let mut response = head.await?;
            response.open(expected, None).await?;
            Ok(response)
        };
        tokio::spawn(async move {
            if let Ok(sent) = tokio::time::timeout_at(until, opening).await {
                release.send_if_unused(&blocks, &sent);
            }
        });
    }

    fn release(self) -> Release {
        Release::new(self.upstream, self.decode, self.attempt)
    }
}

/// A value that a drop passes to a function.
struct OnDrop<T, F: FnOnce(T)>(Option<(T, F)>);

impl<T, F: FnOnce(T)> OnDrop<T, F> {
    fn new(value: T, on_drop: F) -> Self {
        Self(Some((value, on_drop)))
    }

    fn value(&mut self) -> &mut T {
        &mut self.0.as_mut().expect("only the last use takes the value").0
    }

    /// The value, without a call of the function.
    fn into_value(mut self) -> T {
        self.0.take().expect("only the last use takes the value").0
    }
}

impl<T, F: FnOnce(T)> Drop for OnDrop<T, F> {
    fn drop(&mut self) {
        // The functions start tasks, and a router that stops may have no runtime left.
        if let Some((value, on_drop)) = self.0.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            on_drop(value);
        }
    }
}
