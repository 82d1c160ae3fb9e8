//! Follows an engine's response from the head to the end, and derives a single outcome.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use cairn_facts::SplitKind;
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, ExchangeEnd, Failure, KeySource, Media};
use http::HeaderMap;

use super::cache_feedback::CacheFeedback;
use super::decode_span::DecodeSpan;
use super::finished::{Completion, RequestSummary};
use super::journal::Journal;
use super::watch::Watch;
use super::{Exchange, Tracker, add_debug_headers};
use crate::headers::REQUEST_ID;
use crate::metrics::Reason;
use crate::metrics::features::Feature;
use crate::metrics::interruption::Interruption;
use crate::output::fault::Fault;
use crate::output::reader::ResponseReader;
use crate::output::recorder::Recorder;
use crate::output::sse::Stage;
use crate::pipeline::aborts::Rollout;
use crate::pipeline::admit::Admitted;
use crate::pipeline::choose::Chosen;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::prepare::Prepared;
use crate::tokenize::Check;

/// The start of an engine's response.
pub(crate) struct ResponseHead<'a> {
    /// The worker that sent the response; `None` if a gateway chose a worker for which nothing is reserved.
    pub worker: Option<WorkerId>,
    /// Whether an error in the response may come from the other worker of a split, by way of a sidecar.
    pub is_of_sidecar: bool,
    /// The response's headers, to which the router's headers are added.
    pub headers: &'a mut HeaderMap,
    /// Has read what has arrived.
    pub reader: ResponseReader,
    pub watch: Watch,
}

/// A response in transit to the client. A drop before the end means that the client has disconnected.
pub(crate) struct TrackedResponse {
    tracker: Arc<Tracker>,
    admitted: Option<Admitted>,
    journal: Journal,
    received: Instant,
    /// When the first token of a stream came, also if the text was held back.
    first_token: Option<Instant>,
    worker: Option<WorkerId>,
    is_of_sidecar: bool,
    reader: ResponseReader,
    watch: Watch,
    /// How far the output had come after the last chunk.
    stage: Stage,
    /// `None` after the end.
    reservation: Option<Reservation>,
    /// Sent once the engine reports the cached tokens.
    feedback: Option<CacheFeedback>,
    /// Whether the predicted cache hit can be compared with the engine's number, because all token ids are known.
    comparable: bool,
    /// Whether the worker that computes the prompt has a store that the index doesn't list.
    has_unindexed_store: bool,
    /// If not set, the engine's number of cached tokens says nothing about the cache.
    uses_cache: bool,
    /// Whether a usage without that number means 0.
    omits_zero_hit: bool,
    /// How the pool splits requests, which decides what a decode engine's usage means.
    split: Option<SplitKind>,
    /// `None` unless a decode engine is sending the response.
    decode_span: Option<Box<DecodeSpan>>,
    prompt_tokens: u32,
    block_tokens: u32,
    check: Option<Check>,
    /// The media of the prompt, whose sizes the usage shows.
    media: Option<Arc<Media>>,
    /// The outcome that is counted if the stream's engine fails; `None` if streams aren't continued.
    interruption: Option<Interruption>,
    /// Number of tokens that an earlier engine has generated; `None` without an earlier engine.
    carried: Option<u32>,
    rollout: Option<Arc<Rollout>>,
    /// Whether the router has broken the client's connection instead of relaying the response.
    is_withheld: bool,
}

impl TrackedResponse {
    /// Begins with the head of the response that the client gets.
    pub(crate) fn new(
        tracker: &Arc<Tracker>,
        exchange: &mut Exchange,
        request: &Prepared,
        chosen: Chosen,
        head: ResponseHead<'_>,
    ) -> Self {
        let parsed = &request.parsed;
        let status = head.reader.status();
        let routing = head
            .worker
            .map_or(&request.routing, |worker| request.routing.at(worker));
        tracker.count_response(parsed.endpoint.label(), status);
        let worker = head
            .worker
            .and_then(|id| chosen.fleet.worker(id))
            .map(|(_, worker)| worker);
        // Another rank's number of cached tokens says nothing about this rank's cache.
        let addressed = worker.filter(|worker| worker.is_addressed_at(parsed.endpoint));
        let reader = chosen.fleet.worker(chosen.choice.prefill_worker());
        let has_unindexed_store = reader.is_some_and(|(_, worker)| worker.caches.unindexed_store.is_some());
        // An engine repeats the id that it got, which isn't the client's.
        head.headers.insert(REQUEST_ID, exchange.request_id.clone());
        if exchange.debug {
            add_debug_headers(head.headers, &chosen.choice, worker);
        }
        let mut tracked = Self {
            tracker: Arc::clone(tracker),
            admitted: exchange.admitted.take(),
            journal: std::mem::take(&mut exchange.journal),
            received: request.head.received,
            first_token: None,
            worker: head.worker,
            is_of_sidecar: head.is_of_sidecar,
            reader: head.reader,
            watch: head.watch,
            // A gateway that buffers the response hides the time of the first token.
            stage: if request.routing.streamed {
                Stage::Waiting
            } else {
                Stage::Output
            },
            reservation: Some(chosen.reservation),
            feedback: addressed.map(|worker| CacheFeedback::new(routing, &chosen.choice, worker)),
            comparable: routing.key_source == KeySource::Exact && addressed.is_some(),
            has_unindexed_store,
            uses_cache: parsed.uses_cache,
            omits_zero_hit: worker
                .and_then(|worker| worker.dialect().accepts.omits_zero_hit_at)
                .is_some_and(|path| parsed.endpoint.api().paths.contains(&path)),
            split: routing.pool.split,
            decode_span: None,
            prompt_tokens: routing.prompt_tokens,
            block_tokens: routing.pool.block_size.tokens(),
            check: routing.check.clone(),
            media: request.routing.media.clone(),
            interruption: None,
            carried: None,
            rollout: exchange.rollout.take(),
            is_withheld: false,
        };
        tracked.journal.answered(parsed.account.clone(), routing.prompt_tokens);
        tracked.reader.note_request(&request.body);
        tracked.follow_stage();
        tracked
    }

    /// Whether the response is a stream of events. The client may then get other bytes than the engine sent.
    pub(crate) fn has_events(&self) -> bool {
        self.reader.has_events()
    }

    /// See [`ResponseReader::is_unfinished`].
    pub(crate) fn is_unfinished(&self) -> bool {
        self.reader.is_unfinished()
    }

    /// See [`ResponseReader::is_in_doubt`].
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.reader.is_in_doubt()
    }

    /// See [`ResponseReader::settle`].
    pub(crate) fn settle(&mut self, held: Bytes, is_aborted: bool) -> Bytes {
        self.reader.settle(held, is_aborted)
    }

    /// Whether a stream has had output of the model.
    pub(crate) fn has_output(&self) -> bool {
        self.reader.stage() == Stage::Output
    }

    /// Ready if the rest of the response won't come. Polled while the engine is awaited.
    pub(crate) fn poll_given_up(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(reservation) = &self.reservation else {
            return Poll::Pending;
        };
        let given_up = self.watch.poll_given_up(cx, reservation, self.reader.shown());
        given_up.map(drop)
    }

    /// Reads a chunk. Returns the bytes for the client, which may be empty.
    pub(crate) fn chunk(&mut self, data: Bytes) -> Bytes {
        let data = self.reader.push(data);
        self.follow_stage();
        if let Some(trial) = &mut self.journal.trial {
            trial.streamed(self.reader.shown());
        }
        data
    }

    fn follow_stage(&mut self) {
        if let Some(id) = self.reader.take_id() {
            self.journal.response_id(id);
        }
        if self.reader.stage() <= self.stage {
            return;
        }
        self.stage = self.reader.stage();
        if self.stage == Stage::Opened {
            return self.watch.expect_text(self.reader.first_token());
        }
        self.watch.expect_text(None);
        self.note_first_token();
        match (&self.reservation, self.reader.first_token()) {
            (Some(reservation), Some(_)) => reservation.first_token(),
            (Some(reservation), None) => reservation.assume_first_token(),
            (None, _) => {}
        }
    }

    /// Call once it is clear that the stream's output didn't open for an error.
    fn note_first_token(&mut self) {
        if let (None, Some(at)) = (self.first_token, self.reader.first_token()) {
            let ttft = self.first_token.insert(at).duration_since(self.received);
            self.journal.first_token(ttft);
        }
    }

    /// The engine's body has ended. Returns the last bytes for the client. Records the outcome and releases what the request
    /// holds; only the first call counts.
    pub(crate) fn end(&mut self, end: ExchangeEnd) -> Bytes {
        let last = self.close(end);
        if let Some(reservation) = self.reservation.take() {
            self.record(&reservation);
        }
        last
    }

    /// Sets the outcome that is counted if the stream's engine fails.
    pub(crate) fn set_interruption(&mut self, interruption: Interruption) {
        self.interruption = Some(interruption);
    }

    /// Lets the span of a disaggregated request last until the end of the decode engine's response.
    pub(crate) fn set_decode_span(&mut self, span: Option<Box<DecodeSpan>>) {
        self.decode_span = span;
    }

    pub(crate) fn recorder(&mut self) -> Option<&mut Recorder> {
        self.reader.recorder.as_deref_mut()
    }

    /// Like [`TrackedResponse::end`], but records nothing yet, because another engine may continue.
    pub(crate) fn close(&mut self, end: ExchangeEnd) -> Bytes {
        if let Some((span, at)) = self.decode_span.take().zip(self.reader.first_token()) {
            span.first_token(at);
        }
        self.reader.end(end)
    }

    /// How the engine has failed to send the whole response.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let failure = self.reader.observed().ending().and_then(AttemptResult::failure);
        failure.filter(|failure| *failure != Failure::Empty)
    }

    /// Whether the engine has aborted the request. A trainer's queue hears of that.
    pub(crate) fn note_abort(&self) -> bool {
        self.reservation.as_ref().is_some_and(|own| self.note_abort_of(own))
    }

    fn note_abort_of(&self, reservation: &Reservation) -> bool {
        let is_aborted = self.reader.fault() == Some(&Fault::ABORT);
        if let Some((rollout, worker)) = self.rollout.as_ref().zip(self.worker)
            && is_aborted
        {
            rollout.on_aborted(worker, reservation);
        }
        is_aborted
    }

    /// Ends the attempt that has failed, or else was aborted. The response stays open.
    pub(crate) fn release(&self, failure: Option<Failure>) {
        if let Some(reservation) = &self.reservation {
            reservation.set_output(self.reader.shown(), None);
            reservation.finish(
                failure.map_or(AttemptResult::Interrupted, AttemptResult::Failed),
                self.worker,
            );
        }
    }

    /// Goes on with the stream of another engine, whose prompt ends with `carried` tokens of the answer.
    pub(crate) fn move_to(&mut self, chosen: Chosen, reader: ResponseReader, watch: Watch, carried: u32) {
        let worker = chosen.choice.answering_worker();
        let name = || chosen.fleet.worker(worker).map(|(_, worker)| worker.name());
        self.journal.chosen(&chosen.choice, || name().unwrap_or_default());
        self.journal.retry(Interruption::Continued.as_str());
        (self.worker, self.reservation, self.reader, self.watch) =
            (Some(worker), Some(chosen.reservation), reader, watch);
        (self.interruption, self.carried) = (Some(Interruption::Continued), Some(carried));
        // These checks apply to the client's prompt, and this engine has a longer prompt.
        (self.feedback, self.check, self.comparable) = (None, None, false);
        self.stage = Stage::Waiting;
        self.follow_stage();
    }

    /// The response is complete, although the engine would go on. `last_event` is the event that ends the engine's
    /// streams.
    pub(crate) fn end_early(&mut self, last_event: &'static [u8]) {
        self.chunk([b"\n\n", last_event].concat().into());
        self.end(ExchangeEnd::Complete);
    }

    /// Ends a continued response with an error.
    pub(crate) fn give_up(&mut self, interruption: Interruption) {
        self.set_interruption(interruption);
        // An engine is only blamed for failures of its own.
        if let Some(reservation) = self.reservation.as_ref()
            && self.failure().is_none()
        {
            reservation.finish(AttemptResult::Cancelled, None);
        }
        self.end(ExchangeEnd::Cut);
    }

    /// Ends a response that the client can't get. The request has failed, but the engine isn't blamed for that.
    pub(crate) fn withhold(&mut self) {
        self.is_withheld = true;
        self.end(ExchangeEnd::ClientGone);
    }

    fn record(&mut self, reservation: &Reservation) {
        if self.stage == Stage::Opened
            && matches!(
                self.reader.observed().ending(),
                Some(AttemptResult::Done { .. } | AttemptResult::Cancelled)
            )
        {
            self.note_first_token();
        }
        let Tracker {
            metrics,
            view,
            load_sync,
            ..
        } = &*self.tracker;
        let mut observed = self.reader.observed();
        let usage = self.reader.usage();
        let status = self.reader.status();
        if self.omits_zero_hit && usage.is_some_and(|usage| usage.whole_prompt() > 0) {
            observed.cached_tokens.get_or_insert(0);
        }
        let cached = reservation.cached(observed.cached_tokens.map(u64::from));
        let most = self.carried.map_or(u64::MAX, |_| self.prompt_tokens.into());
        let cached = if self.uses_cache {
            cached.map(|cached| cached.min(most))
        } else {
            None
        };
        let cached_tokens = cached.map(|tokens| u32::try_from(tokens).unwrap_or(u32::MAX));
        observed.cached_tokens = cached_tokens;
        let is_given_up =
            self.is_withheld || (self.carried.is_some() && self.interruption != Some(Interruption::Continued));
        let ending = observed
            .ending()
            .filter(|ending| !is_given_up || ending.failure().is_some());
        let ending = ending.unwrap_or(AttemptResult::Cancelled);
        let is_aborted = self.note_abort_of(reservation);
        let (reason, has_failed) = match self.reader.end_reason() {
            (_, false) if is_given_up && !is_aborted => ("failed", true),
            ended => ended,
        };
        metrics.responses_ended.inc(&Reason { reason });
        if let Some(interruption) = self.interruption
            && (has_failed || observed.is_aborted || self.carried.is_some())
        {
            if matches!(interruption, Interruption::Continued | Interruption::IdsIgnored) {
                metrics
                    .features
                    .count(Feature::Continuation, interruption == Interruption::Continued);
            }
            let reason = interruption.as_str();
            metrics.interrupted.get_or_create(&Reason { reason }).inc();
        }
        // A stream that breaks off may have had the usage of the start, or of one choice.
        let shown = self.reader.shown();
        let counted = if observed.end == Some(ExchangeEnd::Complete) {
            observed.output_tokens
        } else {
            None
        };
        let length = reservation.set_output(shown, counted);
        let length = if counted.is_some() || shown.events > 0 {
            length
        } else {
            None
        };
        let pooled_tokens = self.reader.pooled_tokens();
        let with_carried = |tokens: u32| u64::from(tokens) + u64::from(self.carried.unwrap_or(0));
        let longest = length.map(|length| length.longest.saturating_add(self.carried.unwrap_or(0)));
        let completion = matches!(ending, AttemptResult::Done { .. }).then_some(Completion {
            longest: longest.or(pooled_tokens.map(|_| 0)),
            shows_tpot: counted.is_some(),
        });
        // The prompt of a continued stream ends with the carried tokens.
        let without_carried = |tokens: u64| tokens.saturating_sub(self.carried.unwrap_or(0).into());
        // SGLang's decode engines report the prefill engine's hit.
        let reported = match self.split {
            Some(SplitKind::BootstrapRoom) if self.uses_cache => cached.or(usage.and_then(|usage| usage.cached())),
            Some(SplitKind::BootstrapRoom | SplitKind::TransferParams) | None => cached,
        };
        let summary = RequestSummary {
            status: match observed.error {
                Some(error) if !observed.has_output => error,
                Some(_) | None => status.as_u16(),
            },
            error: (reason != "done").then_some(reason),
            failed: has_failed,
            unserved: (has_failed || !status.is_success()).then_some(status),
            completion,
            hides_first_token: self.first_token.is_none() && shown.events > 0,
            input_tokens: self.reader.input_tokens().map(without_carried),
            output_tokens: observed.output_tokens.map(with_carried),
            estimated_tokens: length.map_or(0, |length| with_carried(length.total)),
            cached_tokens: reported,
            pooled_tokens,
            skips_cache: !self.uses_cache,
            comparable: self.comparable,
            has_unindexed_store: self.has_unindexed_store,
            is_hit_relayed: reported != cached,
            prefilled: reservation.prefilled(),
            speeds: None,
        };
        if let (AttemptResult::Done { .. }, Some(tokens), true) = (ending, reported, summary.is_hit_relayed) {
            reservation.hit_relayed(tokens);
        }
        let predicted = reservation.predicted();
        if let (AttemptResult::Done { .. }, Some(check), Some(usage)) = (ending, &self.check, &usage) {
            // A prediction lacks at most the blocks of the previous answer, unless ids or events are wrong. A store outside
            // of the index is no excuse here: with one, only this check finds wrong ids of the right length.
            let expected = predicted.saturating_add(self.block_tokens).saturating_mul(2);
            let is_surprise = self.comparable && cached_tokens.is_some_and(|cached| cached > expected);
            check.finish(usage.whole_prompt(), is_surprise);
        }
        if let (AttemptResult::Done { .. }, Some(cached)) = (ending, cached_tokens)
            && let Some((feedback, worker)) = self.feedback.take().zip(self.worker)
        {
            feedback.send(view, load_sync, worker, predicted, cached);
        }
        if let (AttemptResult::Done { .. }, Some(fetch)) = (ending, &reservation.fetch) {
            fetch.on_done(cached_tokens);
        }
        if let (Some(media), AttemptResult::Done { .. }, Some(usage)) = (&self.media, ending, &usage) {
            reservation.prompt_counted(media, usage.whole_prompt());
        }
        // The cache writes of vLLM's decode engines show a failed transfer.
        if self.split == Some(SplitKind::TransferParams)
            && let Some(tokens) = usage.and_then(|usage| usage.written())
        {
            reservation.prompt_computed(tokens);
        }
        let worker = if self.is_of_sidecar { None } else { self.worker };
        let speeds = reservation.finish(ending, worker);
        self.journal.end(RequestSummary { speeds, ..summary });
        self.admitted = None;
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        self.end(ExchangeEnd::ClientGone);
    }
}
