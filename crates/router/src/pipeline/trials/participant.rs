//! A request in a trial.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_blocks::BlockKey;
use cairn_routing::Shown;

use super::lease::{Lease, Rival, ms};
use super::stream_meter::StreamMeter;
use crate::trial::{Outcome, Rejection, Request, Side};

/// The policy of Cairn's side, whatever the pool uses outside of the trial.
const CAIRN_POLICY: &str = "kv";

/// Says how a request is routed, and reports the request's events. The journal ends the participation.
#[derive(Clone)]
pub(crate) struct Participant {
    lease: Arc<Lease>,
    number: u64,
    meter: StreamMeter,
    /// `None` before the first slice and after the last slice.
    pub side: Option<Side>,
}

impl Participant {
    /// `request` has the fields that are known at arrival.
    pub(crate) fn new(lease: Arc<Lease>, received: Instant, request: Request) -> Self {
        let (number, side) = lease.open(received, request);
        Self {
            lease,
            number,
            meter: StreamMeter::default(),
            side,
        }
    }

    /// The policy of the request's side; `None` for the other router, or without a side.
    pub(crate) fn policy(&self) -> Option<&'static str> {
        match (self.side?, self.lease.rival) {
            (Side::Cairn, _) => Some(CAIRN_POLICY),
            (Side::Rival, Rival::Policy(name)) => Some(name),
            (Side::Rival, Rival::Router) => None,
        }
    }

    /// Whether the request's side has another policy than Cairn's.
    pub(crate) fn has_rival_policy(&self) -> bool {
        self.policy().is_some_and(|policy| policy != CAIRN_POLICY)
    }

    /// Whether the request's side passes requests through; `None` without a side.
    pub(crate) fn passes_through(&self) -> Option<bool> {
        self.side.map(|_| self.policy().is_none())
    }

    /// The TTFT and TPOT SLO in ms that apply where the pool has none.
    pub(crate) fn slos_ms(&self) -> [Option<u64>; 2] {
        self.side.map_or([None; 2], |_| self.lease.slos_ms)
    }

    /// Ids of the engines that the request shouldn't use now.
    pub(crate) fn spare(&self) -> Option<Arc<[u64]>> {
        let is_cairn = self.side == Some(Side::Cairn);
        is_cairn.then(|| self.lease.spare(Instant::now()))?
    }

    /// Records a crossover: the request isn't routed by the assigned side's rules.
    pub(crate) fn cross_over(&self) {
        self.lease.update(self.number, |request| request.is_crossover = true);
    }

    /// Records that the other router gets the request.
    pub(crate) fn pass(&self) {
        self.lease.update(self.number, |request| request.is_passed = true);
    }

    pub(crate) fn waited_for_key_check(&self, time: Duration) {
        self.lease
            .update(self.number, |request| request.key_check_ms = Some(ms(time)));
    }

    pub(crate) fn rejected(&self, rejection: Rejection) {
        self.lease
            .update(self.number, |request| _ = request.rejection.get_or_insert(rejection));
    }

    /// Cairn routes the request after all. `has_failed`: the other router didn't respond.
    pub(crate) fn take_back(&self, has_failed: bool) {
        self.lease.update(self.number, |request| request.is_passed = false);
        if has_failed && self.passes_through() == Some(true) {
            self.cross_over();
            self.lease.count_rescue();
        }
    }

    pub(crate) fn prepared(&self, prompt_tokens: u32, sequences: u32, keys: &[BlockKey]) {
        let gap = self
            .side
            .is_none()
            .then(|| self.lease.turn_gap(self.number, keys))
            .flatten();
        self.lease.update(self.number, |request| {
            request.turn_gap_ms = request.turn_gap_ms.or(gap.map(ms));
            (request.prompt_tokens, request.sequences) = (prompt_tokens.into(), sequences);
        });
    }

    pub(crate) fn first_token(&self, after: Duration) {
        self.lease
            .update(self.number, |request| request.ttft_ms = Some(ms(after)));
    }

    /// Records the output of a stream so far.
    pub(crate) fn streamed(&mut self, shown: Shown) {
        if let Some(progress) = self.meter.add(shown, Instant::now()) {
            self.lease
                .update(self.number, |request| request.progress = Some(progress));
        }
    }

    /// Records a complete response. `tokens` is the length of the longest choice.
    pub(crate) fn served(&self, tokens: Option<u32>) {
        self.lease.update(self.number, |request| {
            request.output_tokens = tokens.unwrap_or(0).into()
        });
    }

    pub(crate) fn end(self, outcome: Outcome, cached_tokens: Option<u64>) {
        self.lease.update(self.number, |request| {
            (request.outcome, request.cached_tokens) = (outcome, cached_tokens);
            request.progress = None;
        });
        self.lease.close(self.number, Instant::now());
    }
}
