//! One router's share of a trial. The lease lapses unless renewed by the command.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_blocks::BlockKey;
use parking_lot::Mutex;

use crate::trial::{LEASE_MS, Poll, Request, Side, Turn};

/// Ended requests that wait for the command: a lease's worth at 20,000 requests a second. The JSON stays below the 64
/// MiB that commands read.
const ENDED_MAX: usize = 100_000;
/// Prompts that are kept to recognise the next turns of conversations, in 3 MiB.
const PROMPTS_MAX: usize = 50_000;
/// The largest step in ms by which a poll may move the trial's clock back. The step is enough to follow any drift
/// between two hosts.
const DRIFT_MS: f64 = 1.0;

/// The router or policy that routes in the slices that aren't Cairn's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rival {
    /// The router to which the pool can pass requests through.
    Router,
    Policy(&'static str),
}

/// A trial on one pool.
pub(crate) struct Lease {
    pub id: u64,
    pub part: u64,
    pub rival: Rival,
    /// See [`Poll::slos_ms`].
    pub slos_ms: [Option<u64>; 2],
    /// The prefill engines and the other engines that the pool had at the start.
    pub engines: [u32; 2],
    started: Instant,
    state: Mutex<State>,
}

struct State {
    /// The trial's time at `started`, in ms.
    offset_ms: f64,
    end: Instant,
    turns: Vec<Turn>,
    spare: Arc<[u64]>,
    /// The open requests by number, each with the arrival time.
    open: HashMap<u64, (Instant, Request)>,
    next_number: u64,
    /// The arrival times of prompts, by the key of the second-to-last block. The last block may differ in the next
    /// turn.
    prompts: HashMap<BlockKey, Instant>,
    ended: VecDeque<Request>,
    /// See [`crate::trial::Page`].
    first: u64,
    dropped: u64,
    rescued: u64,
}

/// The requests for a page.
pub(crate) struct Collected {
    pub ended: Vec<Request>,
    pub first: u64,
    pub open: Vec<Request>,
    pub dropped: u64,
    pub rescued: u64,
}

impl Lease {
    /// Starts with the first poll. No side has a turn before [`Lease::renew`].
    pub(crate) fn new(poll: &Poll, rival: Rival, engines: [u32; 2], now: Instant) -> Self {
        Self {
            id: poll.id,
            part: rand::random(),
            rival,
            slos_ms: poll.slos_ms,
            engines,
            started: now,
            state: Mutex::new(State {
                offset_ms: poll.now_ms as f64,
                end: now + Duration::from_millis(LEASE_MS),
                turns: Vec::new(),
                spare: Arc::default(),
                open: HashMap::new(),
                next_number: 0,
                prompts: HashMap::new(),
                ended: VecDeque::new(),
                first: 0,
                dropped: 0,
                rescued: 0,
            }),
        }
    }

    pub(crate) fn end(&self) -> Instant {
        self.state.lock().end
    }

    pub(crate) fn holds(&self, now: Instant) -> bool {
        now < self.end()
    }

    /// Applies a poll, and returns the requests that the command doesn't have yet.
    pub(crate) fn renew(&self, poll: Poll, now: Instant) -> Collected {
        let mut state = self.state.lock();
        // The poll with the least delay has the best time, as in NTP's clock filter (RFC 5905, section 10).
        let offset_ms = poll.now_ms as f64 - ms(now.saturating_duration_since(self.started));
        state.offset_ms = offset_ms.max(state.offset_ms - DRIFT_MS);
        let left_ms = (LEASE_MS as f64 - (state.offset_ms - offset_ms)).max(0.0);
        let until = now + Duration::from_secs_f64(left_ms / 1e3);
        state.end = if poll.is_last { now } else { until.max(state.end) };
        (state.turns, state.spare) = (poll.turns, poll.spare.into());
        if let Some((_, position)) = poll.received.filter(|(part, _)| *part == self.part) {
            let received = position.saturating_sub(state.first).min(state.ended.len() as u64);
            state.ended.drain(..received as usize);
            state.first += received;
        }
        let with_age = |(received, request): &(Instant, Request)| Request {
            age_ms: ms(now.saturating_duration_since(*received)),
            ..request.clone()
        };
        Collected {
            ended: state.ended.iter().cloned().collect(),
            first: state.first,
            open: state.open.values().map(with_age).collect(),
            dropped: state.dropped,
            rescued: state.rescued,
        }
    }

    /// Ids of the engines that Cairn's side leaves unused; `None` once the lease has lapsed.
    pub(crate) fn spare(&self, now: Instant) -> Option<Arc<[u64]>> {
        let state = self.state.lock();
        (now < state.end).then(|| Arc::clone(&state.spare))
    }

    /// Adds a request. Returns the request's number, and the side that was active at the arrival.
    pub(super) fn open(&self, received: Instant, request: Request) -> (u64, Option<Side>) {
        let mut state = self.state.lock();
        let arrival_ms = (state.offset_ms + ms(received.saturating_duration_since(self.started))) as u64;
        let turn = state.turns.iter().rfind(|turn| turn.from_ms <= arrival_ms);
        let number = state.next_number;
        let side = turn.and_then(|turn| turn.side);
        let request = Request {
            arrival_ms,
            side,
            ..request
        };
        state.next_number += 1;
        state.open.insert(number, (received, request));
        (number, side)
    }

    /// Changes an open request.
    pub(super) fn update(&self, number: u64, change: impl FnOnce(&mut Request)) {
        if let Some((_, request)) = self.state.lock().open.get_mut(&number) {
            change(request);
        }
    }

    /// Time between an open request and the earlier prompt that the request continues. `keys` are the request's own
    /// block keys.
    pub(super) fn turn_gap(&self, number: u64, keys: &[BlockKey]) -> Option<Duration> {
        let (mark, earlier) = keys.split_last()?.1.split_last()?;
        let mut state = self.state.lock();
        let received = state.open.get(&number)?.0;
        let previous = earlier.iter().rev().find_map(|key| state.prompts.remove(key));
        if state.prompts.len() < PROMPTS_MAX {
            state.prompts.insert(*mark, received);
        }
        Some(received.saturating_duration_since(previous?))
    }

    pub(super) fn count_rescue(&self) {
        self.state.lock().rescued += 1;
    }

    /// Ends an open request.
    pub(super) fn close(&self, number: u64, now: Instant) {
        let mut state = self.state.lock();
        let Some((received, mut request)) = state.open.remove(&number) else {
            return;
        };
        request.age_ms = ms(now.saturating_duration_since(received));
        if state.ended.len() < ENDED_MAX {
            state.ended.push_back(request);
        } else {
            state.dropped += 1;
        }
    }
}

pub(super) fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(now_ms: u64) -> Poll {
        let turn = |from_ms, side| Turn { from_ms, side };
        Poll {
            id: 1,
            pool: None,
            against: "random".into(),
            slos_ms: [None; 2],
            now_ms,
            turns: vec![
                turn(1_000, Some(Side::Cairn)),
                turn(2_000, Some(Side::Rival)),
                turn(3_000, None),
            ],
            spare: vec![7],
            received: None,
            is_last: false,
        }
    }

    fn started(now_ms: u64) -> (Lease, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        let lease = Lease::new(&poll(now_ms), Rival::Router, [0, 2], start);
        lease.renew(poll(now_ms), start);
        (lease, move |ms| start + Duration::from_millis(ms))
    }

    #[test]
    fn request_belongs_to_the_side_of_its_arrival() {
        let (lease, at) = started(500);
        let sides = [499, 501, 1_499, 1_501, 2_501].map(|ms| lease.open(at(ms), Request::default()).1);
        let cairn = Some(Side::Cairn);
        let rival = Some(Side::Rival);
        assert_eq!(sides, [None, cairn, cairn, rival, None]);
    }

    #[test]
    fn delayed_poll_moves_neither_clock_nor_lease() {
        let (lease, at) = started(0);
        lease.renew(poll(1_000), at(4_000));
        assert!(lease.spare(at(5_900)).is_some() && lease.spare(at(6_100)).is_none());
        assert_eq!(lease.open(at(2_100), Request::default()).1, Some(Side::Rival));
    }

    #[test]
    fn ended_requests_stay_until_the_command_has_them() {
        let (lease, at) = started(0);
        for number in 0..3 {
            lease.open(at(10), Request::default());
            lease.close(number, at(30));
        }
        let collect = |received| {
            let collected = lease.renew(Poll { received, ..poll(50) }, at(50));
            (collected.first, collected.ended.len())
        };
        assert_eq!(collect(Some((lease.part ^ 1, 3))), (0, 3));
        assert_eq!(collect(Some((lease.part, 2))), (2, 1));
        assert_eq!(collect(Some((lease.part, u64::MAX))), (3, 0));
    }

    #[test]
    fn only_a_continued_prompt_has_a_turn_gap() {
        let (lease, at) = started(0);
        let gap = |ms, keys: &[u64]| {
            let keys: Vec<BlockKey> = keys.iter().copied().map(BlockKey).collect();
            lease.turn_gap(lease.open(at(ms), Request::default()).0, &keys)
        };
        assert_eq!(
            (gap(100, &[1, 2, 3]), gap(200, &[1, 8, 9]), gap(250, &[1])),
            (None, None, None)
        );
        assert_eq!(gap(400, &[1, 2, 4, 5]), Some(Duration::from_millis(300)));
    }

    #[test]
    fn full_buffer_counts_what_it_drops() {
        let (lease, at) = started(0);
        for _ in 0..ENDED_MAX + 2 {
            lease.close(lease.open(at(1), Request::default()).0, at(2));
        }
        let collected = lease.renew(poll(3), at(3));
        assert_eq!((collected.ended.len(), collected.dropped), (ENDED_MAX, 2));
    }
}
