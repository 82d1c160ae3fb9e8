//! A request that is kept while the stream runs, and the attempts to continue that stream.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, Attempts, Failure, Refusal, Retry};
use cairn_tokens::ModelTokens;
use prometheus_client::metrics::gauge::Gauge;
use tracing::Instrument;

use super::cut::Cut;
use super::joiner::Joiner;
use super::options::{Options, has_media};
use crate::body::EditPlan;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::edits::Edit;
use crate::fleet::pool::Pool;
use crate::metrics::interruption::Interruption;
use crate::output::recorder::Recording;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::admit::limit::Limit;
use crate::pipeline::admit::shares::Portion;
use crate::pipeline::choose::decision::Unsent;
use crate::pipeline::choose::{Cause, Chosen};
use crate::pipeline::prepare::{ExplainOptions, Prepared, Received, RequestHead};
use crate::pipeline::send::Attempt;
use crate::pipeline::track::Exchange;
use crate::pipeline::track::watch::Watch;
use crate::proxy::forward::{self, Outcome, Recipient, StartedResponse, ending_of, outcome, status_of};
use crate::proxy::state::Proxy;

/// Memory is counted in steps of this many bytes, so that most chunks change no shared number.
const STEP_BYTES: usize = 4 << 10;

/// One request's part of the memory for kept requests, until dropped.
pub(crate) struct Share {
    /// The bytes of all shares.
    all: Gauge,
    all_max: usize,
    bytes: usize,
    /// Counts the body and the prompt's ids for the request's party.
    portion: Portion,
}

/// A request whose stream may be continued.
pub(crate) struct Eligible {
    pub options: Options,
    share: Share,
}

/// Everything needed to continue a stream, apart from the recording.
pub(crate) struct Standby {
    proxy: Arc<Proxy>,
    pub options: Options,
    share: Share,
    head: RequestHead,
    body: Bytes,
    exchange: Exchange,
    attempts: Attempts,
    tokens: Arc<ModelTokens>,
    /// The worker of the stream, and the worker's variant when the stream began.
    worker: WorkerId,
    variant: u64,
}

/// A stream that has begun on the next engine.
pub(crate) struct Moved {
    pub chosen: Chosen,
    pub watch: Watch,
    pub response: StartedResponse,
    pub joiner: Joiner,
    /// Number of generated tokens in the next engine's prompt.
    pub carried: u32,
}

impl Share {
    /// Grows the share to `bytes`. Returns whether the memory was available.
    fn grow(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        }
        let more = bytes.next_multiple_of(STEP_BYTES) - self.bytes;
        let fits = self.all.inc_by(more as i64) as usize + more <= self.all_max;
        match fits {
            true => self.bytes += more,
            false => drop(self.all.dec_by(more as i64)),
        }
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.all.dec_by(self.bytes as i64);
    }
}

impl Eligible {
    /// Decides before the first attempt, so that engines send ids only for streams that can be continued.
    pub(crate) fn check(proxy: &Proxy, request: &Prepared) -> Result<Self, Interruption> {
        let options = Options::read(&request.body, request.parsed.endpoint)?;
        let variants = std::iter::once(&request.routing).chain(&request.routing.variants);
        let sends_ids = |pool: &&Arc<Pool>| pool.dialects().any(|dialect| dialect.accepts.return_token_ids);
        let mut pools = variants.map(|variant| &variant.pool).filter(sends_ids).peekable();
        if pools.peek().is_none() {
            return Err(Interruption::NoIds);
        }
        if !pools.any(|pool| proxy.preparer.tokenizers.of(pool).get().is_some()) {
            return Err(Interruption::NoTokenizer);
        }

        let bytes = request.body.bytes().len() + size_of::<u32>() * request.routing.prompt_tokens as usize;
        let shares = &proxy.preparer.shares;
        let mut share = Share {
            all: proxy.metrics.kept_bytes.clone(),
            all_max: proxy.tracker.config.body_memory_bytes,
            bytes: 0,
            portion: shares.hold(&request.head.party, Limit::KeptMemory, bytes as u64),
        };
        (share.portion.fits && share.grow(bytes))
            .then_some(Self { options, share })
            .ok_or(Interruption::Memory)
    }

    /// Keeps the request, whose stream has begun on `worker`.
    pub(crate) fn keep(
        self,
        proxy: &Arc<Proxy>,
        request: &Prepared,
        exchange: &Exchange,
        worker: WorkerId,
        attempts: Attempts,
    ) -> Result<Standby, Interruption> {
        let head = &request.head;
        let tokenizer = proxy.preparer.tokenizers.of(&request.routing.at(worker).pool);
        Ok(Standby {
            proxy: Arc::clone(proxy),
            options: self.options,
            share: self.share,
            head: RequestHead {
                method: head.method.clone(),
                uri: head.uri.clone(),
                headers: head.headers.clone(),
                gateway: None,
                queue: Arc::clone(&head.queue),
                party: head.party.clone(),
                ..*head
            },
            body: request.body.bytes().clone(),
            exchange: exchange.for_continuation(),
            attempts,
            tokens: tokenizer.get().ok_or(Interruption::NoTokenizer)?,
            worker,
            variant: variant_of(proxy, worker).ok_or(Interruption::NoEngine)?,
        })
    }
}

impl Standby {
    /// Whether there is memory for the request with a recording of this many bytes.
    pub(crate) fn has_room_for(&mut self, recording: usize) -> bool {
        self.share.grow(self.body.len() + recording)
    }

    /// Continues the stream on another engine, after the first engine has failed. Without a `failure`, the first engine
    /// has aborted the stream.
    pub(crate) async fn resume(
        self: Box<Self>,
        recording: Recording,
        failure: Option<Failure>,
    ) -> Result<Moved, Interruption> {
        let Self {
            proxy,
            options,
            share: _share,
            head,
            body,
            mut exchange,
            mut attempts,
            tokens,
            worker,
            variant,
        } = *self;
        let fleet = proxy.preparer.cluster.fleet();
        let failure = match failure {
            Some(failure) => failure,
            None => proxy
                .cause_of_abort(&fleet, worker)
                .await
                .ok_or(Interruption::Aborted)?,
        };
        proxy.chooser.exclude(&fleet, worker, failure, &mut attempts);
        // All streams of an engine end at once, and finding the cut of a long stream takes many milliseconds.
        let finding = (body.clone(), options.clone(), Arc::clone(&tokens));
        let finding = tokio::task::spawn_blocking(move || match has_media(finding.0) {
            true => Err(Interruption::Prompt),
            false => Cut::find(recording, &finding.1, &finding.2),
        });
        let cut = finding.await.map_err(|_| Interruption::TextDiffers)??;
        let mut request = prepare(&proxy, head, body, &mut exchange).await?;
        loop {
            let fleet = proxy.preparer.refresh(&mut request, &mut exchange.journal).await;
            let fleet = fleet.map_err(|_| Interruption::NoEngine)?;
            let count = |tokens: usize| u32::try_from(tokens).unwrap_or(u32::MAX);
            request.routing.prompt_tokens = count(cut.ids.len());
            request.routing.max_tokens = options.tokens_left(cut.carried).map(count);
            // Prefill and decode engines would both need the ids.
            request.routing.may_split = false;
            let edit = Edit::TokenIds.at(request.parsed.endpoint);
            let is_equal = |fleet: &Fleet, id| {
                let returns_ids = fleet.worker(id).is_some_and(|(_, other)| {
                    other.dialect().accepts.return_token_ids && other.engine.edits.allows(edit)
                });
                returns_ids && variant_of(&proxy, id) == Some(variant)
            };
            let others = fleet.workers().map(|(_, other)| other.id);
            attempts.excluded.extend(others.filter(|id| !is_equal(&fleet, *id)));
            let choosing = proxy
                .chooser
                .retry(fleet, &request, &mut attempts, Cause::BrokenStream, &mut exchange);
            let chosen = choosing.await.map_err(interruption_of)?;
            // A worker may have joined or restarted meanwhile.
            if !is_equal(&chosen.fleet, chosen.choice.answering_worker()) {
                return Err(Interruption::NoEngine);
            }
            let mut watch = Watch::new(&proxy.tracker, &chosen);
            let outcome = {
                let sending = pin!(send(&proxy, &request, &exchange, &chosen, (&cut, &options)));
                proxy
                    .wait_for_outcome(sending, &mut watch, &request, &chosen, Some(&attempts))
                    .await
            };
            let Outcome { worker, sent, .. } = outcome.map_err(|_| Interruption::NoEngine)?;
            match (ending_of(&sent), sent) {
                (Some(AttemptResult::Failed(failure)), _) => {
                    proxy.chooser.failed(&chosen, worker, failure, &mut attempts);
                }
                (_, Ok(response)) if response.reader.has_events() => {
                    return Ok(Moved {
                        carried: count(cut.carried),
                        joiner: Joiner::new(cut, options, &tokens)?,
                        chosen,
                        watch,
                        response,
                    });
                }
                _ => return Err(Interruption::IdsIgnored),
            }
        }
    }
}

fn variant_of(proxy: &Proxy, worker: WorkerId) -> Option<u64> {
    let routing = proxy.chooser.routing.lock();
    routing.status().worker(worker).map(|facts| facts.variant)
}

/// Prepares the request again. The keys and tokens aren't kept, because few streams are continued.
async fn prepare(
    proxy: &Proxy,
    head: RequestHead,
    bytes: Bytes,
    exchange: &mut Exchange,
) -> Result<Prepared, Interruption> {
    let held = HeldBody {
        bytes,
        is_whole: true,
        _share: None,
        portion: None,
    };
    let received = Received::new(head, held).map_err(|_| Interruption::Prompt)?;
    let options = ExplainOptions::default();
    let prepared = proxy.preparer.prepare(received, &options, Some(&mut exchange.journal));
    prepared.await.map_err(|_| Interruption::NoEngine)
}

fn interruption_of(unsent: Unsent) -> Interruption {
    match unsent {
        Unsent::GivenUp(Retry::NoWorker) | Unsent::Refused(Refusal::NoWorker(_)) | Unsent::AtLimit => {
            Interruption::NoEngine
        }
        Unsent::GivenUp(_) | Unsent::Refused(_) | Unsent::Later(_) => Interruption::Attempts,
    }
}

async fn send(
    proxy: &Proxy,
    request: &Prepared,
    exchange: &Exchange,
    chosen: &Chosen,
    (cut, options): (&Cut, &Options),
) -> Result<Outcome, ApiError> {
    let attempt = Attempt {
        request,
        exchange,
        fleet: &chosen.fleet,
        is_repeated: true,
        split: None,
    };
    let worker = attempt.worker(chosen.choice.answering_worker())?;
    let mut edits = attempt.edits(worker);
    chosen.name_peer(&mut edits);
    begin_at(cut, options, &mut edits);
    let edited = attempt.edit(&edits)?;
    let to = Recipient {
        headers: &request.head.headers,
        expected: attempt.expected(worker, &edited),
        reservation: Some(&chosen.reservation),
        records: false,
    };
    let span = tracing::info_span!("forward", otel.kind = "client", worker = worker.name());
    let sending = forward::send(&proxy.upstream, attempt.engine_request(worker, &span, edited.body), to);
    let sent = sending.instrument(span.clone()).await;
    attempt.record(&span, worker, status_of(&sent));
    Ok(outcome(worker, sent))
}

/// Adds the edits with which an engine begins at the cut.
fn begin_at(cut: &Cut, options: &Options, edits: &mut EditPlan) {
    let ids = serde_json::to_string(&cut.ids).unwrap_or_default();
    if options.is_chat {
        let others = edits
            .kv_transfer_params
            .as_deref()
            .and_then(|params| params.strip_prefix('{'));
        let others = others.map_or_else(|| "}".to_owned(), |others| format!(",{others}"));
        edits.kv_transfer_params = Some(format!("{{\"prompt_token_ids\":{ids}{others}"));
    } else {
        edits.replaced.push(("prompt", ids));
    }
    if let Some(left) = options.tokens_left(cut.carried) {
        edits.replaced.push(("max_tokens", left.to_string()));
        edits
            .replaced
            .extend(options.is_chat.then(|| ("max_completion_tokens", left.to_string())));
    }
    if options.min_tokens > 0 {
        edits
            .replaced
            .push(("min_tokens", options.min_tokens.saturating_sub(cut.carried).to_string()));
    }
}
