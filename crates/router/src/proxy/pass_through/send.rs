//! Sends a request to the other router, with the `host` header that the other router's routes need.
//!
//! A gateway's route may be bound to the name that clients use, which now leads to Cairn. So a request that finds no route is repeated
//! with the other candidate. Once the configured name has worked, clients can't choose another host.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};

use crate::config::Config;
use crate::error::ApiError;
use crate::fleet::cluster::Cluster;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::other_routers::{HostHeader, OtherRouter};
use crate::metrics::Metrics;
use crate::proxy::forward::send_head;
use crate::proxy::upload::Upload;
use crate::upstream::{EngineBody, RequestBody, Upstream, UpstreamError};

/// The outer error is the client's.
type Sent = Result<Result<Response<EngineBody>, UpstreamError>, ApiError>;

/// The state that a request to the other router needs. A key check takes a copy into a separate task.
#[derive(Clone)]
pub(super) struct Sender {
    pub config: Arc<Config>,
    pub cluster: Arc<Cluster>,
    pub upstream: Upstream,
    pub metrics: Metrics,
}

impl Sender {
    /// `headers` are the client's. `upload` is the whole body, if `request` has only the start.
    pub(super) async fn send(
        &self,
        router: &OtherRouter,
        request: &EngineRequest,
        headers: &HeaderMap,
        mut upload: Option<&mut Upload<'_>>,
    ) -> Sent {
        let known = *router.host.lock();
        let (mut host, mut next) = match known {
            None if self.config.pass_through_host.is_empty() => (HostHeader::Configured, Some(HostHeader::OfClient)),
            Some(HostHeader::OfClient) => (HostHeader::OfClient, Some(HostHeader::Configured)),
            Some(HostHeader::Configured) | None => (HostHeader::Configured, None),
        };
        loop {
            let sent = tokio::select! {
                biased;
                () = router.liveness.frozen(&self.upstream), if self.config.frozen_after_ms > 0 => Err(UpstreamError::Stalled),
                sent = self.send_with(host, request.clone(), headers, upload.as_deref_mut()) => sent?,
            };
            let Ok(response) = &sent else { return Ok(sent) };
            router.liveness.responded();
            if response.status().is_success() && request.method == Method::POST {
                let mut known = router.host.lock();
                *known = known.filter(|known| *known == HostHeader::Configured).or(Some(host));
            }
            let lacks_route = matches!(
                response.status(),
                StatusCode::NOT_FOUND | StatusCode::MISDIRECTED_REQUEST
            );
            match next.take() {
                Some(other) if lacks_route && upload.is_none() => host = other,
                Some(_) | None => return Ok(sent),
            }
        }
    }

    async fn send_with(
        &self,
        host: HostHeader,
        mut request: EngineRequest,
        headers: &HeaderMap,
        upload: Option<&mut Upload<'_>>,
    ) -> Sent {
        let host = match host {
            HostHeader::Configured => HeaderValue::try_from(&self.config.pass_through_host).ok(),
            HostHeader::OfClient => headers.get(header::HOST).cloned(),
        };
        request
            .set
            .extend(host.filter(|host| !host.is_empty()).map(|host| (header::HOST, host)));
        let mark = self.cluster.other_routers.loops.mark();
        for via in headers.get_all(header::VIA).iter().cloned().chain([mark.header()]) {
            request.set.append(header::VIA, via);
        }
        let Some(upload) = upload else {
            let body = RequestBody::Whole(http_body_util::Full::new(std::mem::take(&mut request.body)));
            return Ok(send_head(&self.upstream, request, headers, body).await);
        };
        let (body, feed) = upload.body();
        let sending = send_head(&self.upstream, request, headers, RequestBody::Upload(body));
        upload.pass_on("the router behind this one", feed, sending, || ()).await
    }
}
