//! Sends registrations and batches of LMCache's caches to the leader, which may be this node.

use cairn_index::{Batch, BatchOutcome, Incarnation, SourceId, SourceSpec};
use cairn_proto::{BatchAnswer, RegisterAnswer, v1};
use tokio::sync::mpsc;
use tonic::{Request, Status};

use crate::batcher::{Outcome, Submission};
use crate::node::{COMMIT_TIMEOUT, Target};
use crate::peers::forwarded;
use crate::service::Service;

/// Registers a source.
pub(super) async fn register(service: &Service, spec: SourceSpec) -> Result<RegisterAnswer, Status> {
    match service.node.target("register", &Request::new(())).await? {
        Target::Local => service.register_local(spec, None).await,
        Target::Leader(address) => {
            let request = v1::RegisterRequest::from((spec, None));
            let reply = service
                .node
                .peers
                .ingest(&address)?
                .register(forwarded(request))
                .await?;
            RegisterAnswer::try_from(reply.into_inner()).map_err(|error| Status::internal(error.to_string()))
        }
    }
}

/// Removes a source. Does nothing for an unknown source.
pub(super) async fn remove(service: &Service, source: SourceId, incarnation: Incarnation) -> Result<(), Status> {
    use v1::ingest_server::Ingest;
    let request = v1::RemoveRequest {
        source: source.0,
        incarnation: incarnation.0,
        ..v1::RemoveRequest::default()
    };
    match service.remove(Request::new(request)).await {
        Ok(_) => Ok(()),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(()),
        Err(status) => Err(status),
    }
}

/// Sends batches, and renews leases. Returns the outcome of each batch, in order, once all are committed. After an
/// error, any batch may have been committed.
pub(super) async fn push(
    service: &Service,
    batches: Vec<Batch>,
    renew: &[(SourceId, Incarnation)],
) -> Result<Vec<BatchAnswer>, Status> {
    let pushed = async {
        match service.node.target("push", &Request::new(())).await? {
            Target::Local => push_local(service, batches, renew).await,
            Target::Leader(address) => push_to(service, &address, batches, renew).await,
        }
    };
    let late = |_| Err(Status::unavailable("no majority confirmed the events in time"));
    tokio::time::timeout(COMMIT_TIMEOUT, pushed).await.unwrap_or_else(late)
}

async fn push_local(
    service: &Service,
    batches: Vec<Batch>,
    renew: &[(SourceId, Incarnation)],
) -> Result<Vec<BatchAnswer>, Status> {
    let node = &service.node;
    for (source, incarnation) in renew {
        node.leases.renew(*source, *incarnation);
    }
    let mut answers = Vec::with_capacity(batches.len());
    let (outcomes, mut processed) = mpsc::channel(batches.len().max(1));
    for batch in batches {
        let reply = outcomes.clone().reserve_owned().await;
        let reply = reply.map_err(|_| Status::internal("the queue of replies was closed"))?;
        let submission = Submission {
            batch,
            trace: None,
            reply,
        };
        let submitted = node.batcher.submit(submission).await;
        submitted.map_err(|error| node.not_committed(&error))?;
    }
    drop(outcomes);
    while let Some(outcome) = processed.recv().await {
        match outcome {
            Outcome::Processed(answer, _) => {
                if matches!(answer.outcome, BatchOutcome::Applied { .. }) {
                    node.leases.renew(answer.source, answer.incarnation);
                }
                answers.push(answer);
            }
            Outcome::Failed(error) => return Err(node.not_committed(&error)),
        }
    }
    Ok(answers)
}

async fn push_to(
    service: &Service,
    address: &str,
    batches: Vec<Batch>,
    renew: &[(SourceId, Incarnation)],
) -> Result<Vec<BatchAnswer>, Status> {
    let expected = batches.len();
    let lease = |(source, incarnation): &(SourceId, Incarnation)| v1::Lease {
        source: source.0,
        incarnation: incarnation.0,
    };
    let renewal = v1::PushRequest {
        batches: Vec::new(),
        renew: renew.iter().map(lease).collect(),
    };
    // One batch a message, so that none is too large.
    let requests = batches.into_iter().map(|batch| v1::PushRequest {
        batches: vec![v1::Batch::from(batch)],
        renew: Vec::new(),
    });
    let requests: Vec<v1::PushRequest> = std::iter::once(renewal).chain(requests).collect();
    let mut client = service.node.peers.ingest(address)?;
    let mut replies = client.push(forwarded(tokio_stream::iter(requests))).await?.into_inner();
    let mut answers = Vec::with_capacity(expected);
    while let Some(reply) = replies.message().await? {
        for ack in reply.acks {
            let answer = BatchAnswer::try_from(ack).map_err(|error| Status::internal(error.to_string()))?;
            // Rejected lease renewals have the number 0.
            if answer.seq.0 != 0 {
                answers.push(answer);
            }
        }
    }
    if answers.len() == expected {
        Ok(answers)
    } else {
        Err(Status::unavailable(
            "the leader closed the stream before it had confirmed everything; retry",
        ))
    }
}
