//! gRPC health, with the names of services that llm-d's picker has.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, unfold};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};

use super::stream::SERVICE;
use crate::front::Front;
use crate::operator::readiness::ready_without_engines;

/// Time between two looks for a watcher.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The health of a router.
#[derive(Clone)]
pub(super) struct Health {
    pub front: Arc<Front>,
    /// Ends watches, which would keep the connections open.
    pub close: CancellationToken,
}

impl Health {
    /// Without engines, a picker stays ready and tells clients that there is none.
    fn of(&self, service: &str) -> ServingStatus {
        let is_ready = || ready_without_engines(&self.front.admission, &self.front.cluster).is_ok();
        match service {
            "liveness" => ServingStatus::Serving,
            "" | "readiness" | SERVICE if is_ready() => ServingStatus::Serving,
            "" | "readiness" | SERVICE => ServingStatus::NotServing,
            _ => ServingStatus::ServiceUnknown,
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match self.of(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!(
                "no such service; use liveness, readiness, {SERVICE} or the empty name"
            ))),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let state = (self.clone(), request.into_inner().service, None);
        let changes = unfold(state, |(health, service, last)| async move {
            loop {
                let status = health.of(&service);
                if last != Some(status) {
                    let response = HealthCheckResponse { status: status.into() };
                    return Some((Ok(response), (health, service, Some(status))));
                }
                if health.close.is_cancelled() {
                    return None;
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
