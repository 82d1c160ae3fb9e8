//! Leads a request from its body to its first workers. It may have to wait for an engine, and then in the queue.

use std::time::{Duration, Instant};

use cairn_routing::WaitReason;

use super::Proxy;
use crate::body::Endpoint;
use crate::error::ApiError;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::choose::routing_core::{Decided, Step};
use crate::pipeline::choose::{Chosen, Waited, decision_span};
use crate::pipeline::prepare::{ExplainOptions, Prepared, Received, RequestHead};
use crate::pipeline::queue::first_engine::Vacancy;
use crate::pipeline::queue::{Place, Wait};
use crate::pipeline::track::Exchange;

/// How far a request has come.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all requests go at once, and a box would cost each an allocation"
)]
pub(crate) enum Begun {
    Chosen(Prepared, Chosen),
    Waiting(Box<Waiting>),
}

/// A request that waits.
pub(crate) struct Waiting {
    pub endpoint: Endpoint,
    pub is_streamed: bool,
    wait: Wait,
    stage: Stage,
}

#[expect(clippy::large_enum_variant, reason = "it is part of a box")]
enum Stage {
    NoEngine(Received, Vacancy),
    Queued(Prepared, Place),
}

/// What one offer of a request leads to.
#[expect(clippy::large_enum_variant, reason = "as for `Begun`")]
enum Offered {
    Chosen(Prepared, Chosen),
    Queued(Prepared, Place),
    Failed(Received, ApiError),
}

impl Proxy {
    /// Prepares a new request, and chooses its workers unless it has to wait.
    pub(crate) async fn begin(
        &self,
        head: RequestHead,
        held: HeldBody,
        exchange: &mut Exchange,
    ) -> Result<Begun, ApiError> {
        let (endpoint, is_streamed, stage) = match self.offer(Received::new(head, held)?, None, exchange).await {
            Offered::Chosen(request, chosen) => return Ok(Begun::Chosen(request, chosen)),
            Offered::Queued(request, place) => (
                request.parsed.endpoint,
                request.parsed.streamed,
                Stage::Queued(request, place),
            ),
            Offered::Failed(_, error) if error.pool.is_none() => return Err(error),
            Offered::Failed(request, error) => {
                let (parsed, _) = self.preparer.parse(&request.head, &request.body)?;
                let vacancy = self
                    .queue
                    .first_engines
                    .join(error, parsed.claim, request.head.received)?;
                (parsed.endpoint, parsed.streamed, Stage::NoEngine(request, vacancy))
            }
        };
        Ok(Begun::Waiting(Box::new(Waiting {
            endpoint,
            is_streamed,
            wait: Wait::begin(&self.metrics),
            stage,
        })))
    }

    /// Waits until a request has its workers.
    pub(crate) async fn wait(
        &self,
        mut waiting: Box<Waiting>,
        exchange: &mut Exchange,
    ) -> Result<(Prepared, Chosen), ApiError> {
        loop {
            match self.wait_for(Duration::from_secs(3_600), waiting, exchange).await? {
                Begun::Chosen(request, chosen) => return Ok((request, chosen)),
                Begun::Waiting(still) => waiting = still,
            }
        }
    }

    /// Like [`Proxy::wait`], but gives the request back after `time`.
    pub(crate) async fn wait_for(
        &self,
        time: Duration,
        mut waiting: Box<Waiting>,
        exchange: &mut Exchange,
    ) -> Result<Begun, ApiError> {
        let until = Instant::now() + time;
        while Instant::now() < until {
            waiting.stage = match waiting.stage {
                Stage::NoEngine(request, vacancy) => {
                    let paused = vacancy.pause().await;
                    let waited = waiting.wait.note(WaitReason::NoEngine, &mut exchange.journal);
                    paused?;
                    if !self.chooser.routing.lock().has_usable_worker(vacancy.pool()) {
                        Stage::NoEngine(request, vacancy)
                    } else {
                        match self.offer(request, Some(waited), exchange).await {
                            Offered::Chosen(request, chosen) => return Ok(Begun::Chosen(request, chosen)),
                            Offered::Queued(request, place) => Stage::Queued(request, place),
                            Offered::Failed(request, error) if error.pool.is_some() => {
                                Stage::NoEngine(request, vacancy)
                            }
                            Offered::Failed(_, error) => return Err(error),
                        }
                    }
                }
                Stage::Queued(request, mut place) => match tokio::time::timeout_at(until.into(), place.leave()).await {
                    Err(_) => Stage::Queued(request, place),
                    Ok((decision, reason)) => {
                        let waited = Some(waiting.wait.note(reason, &mut exchange.journal));
                        let (fleet, span) = (self.chooser.cluster.fleet(), decision_span());
                        let chosen = self.chooser.adopt(fleet, &request, decision?, waited, exchange, &span);
                        return Ok(Begun::Chosen(request, chosen));
                    }
                },
            };
        }
        Ok(Begun::Waiting(waiting))
    }

    /// Offers a request to the routing core. It has `waited` for an engine.
    async fn offer(&self, request: Received, waited: Option<Waited>, exchange: &mut Exchange) -> Offered {
        let (options, journal) = (ExplainOptions::default(), Some(&mut exchange.journal));
        let mut request = match self.preparer.prepare(request, &options, journal).await {
            Ok(request) => request,
            Err(failed) => return Offered::Failed(failed.0, failed.1),
        };
        if waited.is_none() {
            self.chooser.routing.count_request();
        }
        exchange.journal.prompt_tokens(request.routing.prompt_tokens);
        let fleet = match self.preparer.refresh(&mut request, &mut exchange.journal).await {
            Ok(fleet) => fleet,
            Err(error) => return Offered::Failed(request.into(), error),
        };
        let (routing, parsed, span) = (&request.routing, &request.parsed, decision_span());
        let step = Step::Offer(waited.map_or(parsed.claim, |waited| parsed.claim.after(waited.micros())));
        let received = request.head.received;
        let offered = match span.in_scope(|| self.chooser.decide(routing, parsed.endpoint, &routing.unsuitable, step)) {
            Ok(Decided::Goes(decision)) => {
                let chosen = self.chooser.adopt(fleet, &request, decision, waited, exchange, &span);
                Offered::Chosen(request, chosen)
            }
            Ok(Decided::Waits(id, reason)) => {
                let place = self.queue.join(id, reason, &request);
                Offered::Queued(request, place)
            }
            Err(error) => return Offered::Failed(request.into(), error),
        };
        let time = received
            .elapsed()
            .saturating_sub(waited.map_or(Duration::ZERO, |waited| waited.time));
        self.metrics.router_seconds.observe(time.as_secs_f64());
        offered
    }
}
