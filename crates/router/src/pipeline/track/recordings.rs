//! Buffers the arrivals and ends of requests for `cairn record`.
//!
//! A request only appends to a bounded buffer, and a reader only swaps that buffer. Without a recording, a request reads one flag.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairn_facts::Settings;
use cairn_index::{SyncState, WorkerOverlap};
use cairn_routing::{Choice, KeySource};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::body::ScannedBody;
use crate::fleet::Fleet;
use crate::fleet::pool::Worker;
use crate::fleet::view::View;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::record::{Arrival, Attempt, Counts, Course, Fate, Outcome, Place, Prompt, Sender, Stamp, Then};

/// Each recording costs a buffer, and a copy of each request's keys.
pub(crate) const RECORDINGS_MAX: usize = 4;
/// Size of a buffer in ids of 8 bytes. A buffer's JSON stays far below the 64 MiB that commands read.
const BUFFER_IDS_MAX: usize = 1 << 20;
/// The size, in ids, that is counted for a prompt's other fields and end event.
const PROMPT_IDS: usize = 32;
/// Time without a poll after which a recording ends: four timeouts of a poll.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The recordings of a router.
#[derive(Default)]
pub(crate) struct Recordings {
    has_any: AtomicBool,
    all: Mutex<Vec<Arc<Recording>>>,
}

/// One router's part of a recording.
pub(crate) struct Recording {
    key: [u8; 16],
    pub part: u64,
    pub started: Instant,
    pub pools: Vec<String>,
    /// The settings of some engines whose cache size routing doesn't know, each with the engine's tag.
    pub settings: Vec<(u64, Settings)>,
    pub block_size: u32,
    state: Mutex<State>,
}

struct State {
    polled: Instant,
    then: Then,
    counts: Counts,
    buffer: Buffer,
}

/// The events since the last poll. The ids aren't keyed yet, and end where the router's block keys end.
#[derive(Default)]
pub(crate) struct Buffer {
    pub arrivals: Vec<Arrival>,
    pub ends: Vec<(Stamp, Outcome)>,
    pub courses: Vec<(Stamp, Course)>,
    ids: usize,
}

impl Recordings {
    pub(crate) fn find(&self, key: [u8; 16]) -> Option<Arc<Recording>> {
        self.all.lock().iter().find(|recording| recording.key == key).cloned()
    }

    /// `None` if there are too many.
    pub(crate) fn start(
        self: &Arc<Self>,
        key: [u8; 16],
        pools: Vec<String>,
        settings: Vec<(u64, Settings)>,
        block_size: u32,
    ) -> Option<Arc<Recording>> {
        let mut all = self.all.lock();
        let known = all.iter().find(|recording| recording.key == key);
        if known.is_some() || all.len() >= RECORDINGS_MAX {
            return known.cloned();
        }
        let started = Instant::now();
        let state = State {
            polled: started,
            then: Then::Record,
            counts: Counts::default(),
            buffer: Buffer::default(),
        };
        let recording = Arc::new(Recording {
            key,
            part: rand::random(),
            started,
            pools,
            settings,
            block_size,
            state: Mutex::new(state),
        });
        all.push(Arc::clone(&recording));
        self.has_any.store(true, Ordering::Relaxed);
        tracing::info!("recording started");
        let recordings = Arc::clone(self);
        let watched = Arc::downgrade(&recording);
        tokio::spawn(async move {
            while watched.strong_count() > 0 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                recordings.remove_ended(Instant::now());
            }
        });
        Some(recording)
    }

    /// Empties a recording's buffer.
    pub(crate) fn collect(&self, recording: &Recording, then: Then) -> (Buffer, Counts) {
        let now = Instant::now();
        let mut state = recording.state.lock();
        (state.polled, state.then) = (now, then);
        let collected = (std::mem::take(&mut state.buffer), state.counts);
        drop(state);
        self.remove_ended(now);
        collected
    }

    fn remove_ended(&self, now: Instant) {
        let mut all = self.all.lock();
        all.retain(|recording| {
            let state = recording.state.lock();
            state.then != Then::Stop && now.duration_since(state.polled) < READER_TIMEOUT
        });
        self.has_any.store(!all.is_empty(), Ordering::Relaxed);
    }

    /// Follows a new request, if anybody records.
    pub(crate) fn follow(&self, received: Instant) -> Option<Box<Followed>> {
        self.has_any.load(Ordering::Relaxed).then(|| {
            let all = self.all.lock();
            let open = all
                .iter()
                .filter(|recording| recording.state.lock().then == Then::Record);
            Box::new(Followed {
                received,
                unread: open.map(Arc::downgrade).collect(),
                arrived: Vec::new(),
                course: Course::default(),
            })
        })
    }
}

/// A request's state in the running recordings.
pub(crate) struct Followed {
    received: Instant,
    /// The recordings that wait for the request's prompts.
    unread: Vec<Weak<Recording>>,
    /// The recordings that have counted the request. The stamp is `None` where a recording dropped the request.
    arrived: Vec<(Weak<Recording>, Option<Stamp>)>,
    course: Course,
}

impl Followed {
    /// Records the request's parsed prompts. Only the first call counts.
    pub(crate) fn arrive(
        &mut self,
        request: &RoutingRequest,
        body: &ScannedBody,
        sender: Sender,
        has_several_answers: bool,
    ) {
        if !self.unread.is_empty() {
            self.course.read_us = self.received.elapsed().as_micros() as u64;
        }
        let recordings = self.unread.drain(..).filter_map(|recording| recording.upgrade());
        for recording in recordings.filter(|recording| recording.pools.contains(&request.pool.name)) {
            let (prompts, pooled_inputs) = match request.prompt_tokens {
                0 => (Vec::new(), pooled_inputs(body)),
                _ => (prompts_of(request, recording.block_size), 0),
            };
            if prompts.is_empty() && pooled_inputs == 0 {
                recording.state.lock().counts.without_prompt += 1;
                continue;
            }
            let ids = prompts
                .iter()
                .map(|prompt| PROMPT_IDS + (prompt.tokens / recording.block_size) as usize)
                .sum::<usize>()
                .max(PROMPT_IDS);
            let session = (!request.affinity.is_empty()).then(|| xxh3_64_with_seed(&request.affinity, request.root.0));
            let mut state = recording.state.lock();
            state.counts.arrived += 1;
            let stamp = Stamp {
                at_us: self.received.duration_since(recording.started).as_micros() as u64,
                number: state.counts.arrived,
            };
            let fits = state.buffer.ids + ids <= BUFFER_IDS_MAX;
            if fits {
                state.buffer.ids += ids;
                state.buffer.arrivals.push(Arrival {
                    stamp,
                    prompts,
                    pooled_inputs,
                    session,
                    max_tokens: request.max_tokens,
                    is_exact: request.degraded.is_none(),
                    has_several_answers,
                    choices: request.choices,
                    sender,
                });
            }
            self.arrived.push((Arc::downgrade(&recording), fits.then_some(stamp)));
        }
    }

    /// Records that the request is sent to the workers of `choice`.
    pub(crate) fn send(&mut self, request: &RoutingRequest, choice: &Choice, fleet: &Fleet, view: &View) {
        let prefill = choice.prefill_worker();
        let decode = choice.answering_worker();
        let decode = (decode != prefill).then_some(decode);
        let worker = |id| fleet.worker(id).map(|(_, worker)| worker);
        let of_decode = decode.and_then(|id| request.overlap(view).into_iter().find(|found| found.worker == id));
        self.course.attempt = worker(prefill).map(|prefill| Attempt {
            sent_us: self.received.elapsed().as_micros() as u64,
            prefill: place_of(prefill),
            decode: decode.and_then(worker).map(place_of),
            predicted_tokens: (request.key_source == KeySource::Exact && prefill.sync_state == SyncState::Exact)
                .then(|| choice.predicted.tokens()),
            loaded_tokens: choice.predicted.tokens() - choice.predicted.gpu,
            transferred_tokens: of_decode.map_or(0, |found| request.prompt_tokens.saturating_sub(found.overlap.gpu)),
        });
    }

    /// Infers the worker that another router has chosen. `before` is what the workers had cached at the request's
    /// arrival. The result is the only worker whose GPU has gained the whole prompt since then, or else the only worker
    /// that has the prompt. Returns whether the result is certain.
    pub(crate) fn find_worker(&mut self, request: &RoutingRequest, before: &[WorkerOverlap], view: &View) -> bool {
        let now = request.overlap(view);
        let whole = now.iter().filter_map(|found| {
            let worker = request
                .pool
                .workers
                .binary_search_by_key(&found.worker, |worker| worker.id);
            let had = before.binary_search_by_key(&found.worker, |had| had.worker);
            let worker = &request.pool.workers[worker.ok()?];
            let had = before[had.ok()?].overlap;
            let block = worker.spec.engine_block_size.max(request.pool.block_size.tokens());
            let is_whole = found.overlap.gpu > 0 && found.overlap.gpu.saturating_add(block) >= request.prompt_tokens;
            is_whole.then_some((worker, had, found.overlap.gpu > had.gpu))
        });
        let mut whole: Vec<_> = if request.pool.split.is_none() {
            whole.collect()
        } else {
            Vec::new()
        };
        if whole.iter().any(|(.., has_gained)| *has_gained) {
            whole.retain(|(.., has_gained)| *has_gained);
        }
        let [(worker, had, has_gained)] = whole[..] else {
            self.course.attempt = None;
            return false;
        };
        let reused = had.gpu.max(had.cpu).max(had.shared);
        self.course.attempt = Some(Attempt {
            sent_us: 0,
            prefill: place_of(worker),
            decode: None,
            predicted_tokens: (worker.sync_state == SyncState::Exact).then_some(reused),
            loaded_tokens: reused - had.gpu,
            transferred_tokens: 0,
        });
        // The events of another worker may still come.
        has_gained
    }

    pub(crate) fn first_token(&mut self, after: Duration) {
        self.course.first_token_us = Some(after.as_micros() as u64);
    }

    pub(crate) fn end(
        &self,
        outcome: Outcome,
        fate: Fate,
        prefilled: Option<Instant>,
        cached_tokens: Option<u64>,
        pooled_tokens: Option<u32>,
    ) {
        let since_arrival = |at: Instant| (at - self.received).as_micros() as u64;
        let course = Course {
            fate,
            prefilled_us: prefilled.map(since_arrival),
            end_us: since_arrival(Instant::now()),
            cached_tokens,
            pooled_tokens,
            ..self.course
        };
        for recording in self.unread.iter().filter_map(Weak::upgrade) {
            recording.state.lock().counts.unread += u64::from(outcome != Outcome::Invalid);
        }
        for (recording, stamp) in &self.arrived {
            let Some(recording) = recording.upgrade() else { continue };
            let mut state = recording.state.lock();
            state.counts.ended += 1;
            state.buffer.ends.extend(stamp.map(|stamp| (stamp, outcome)));
            state.buffer.courses.extend(stamp.map(|stamp| (stamp, course)));
        }
    }
}

/// The place of a worker. The hash isn't keyed yet.
pub(crate) fn place_of(worker: &Worker) -> Place {
    match worker.group() {
        Some(group) => Place {
            engine: group.id,
            rank: group.workers.iter().position(|id| *id == worker.id).unwrap_or(0) as u32,
        },
        None => Place {
            engine: xxh3_64_with_seed(&worker.spec.rank.to_le_bytes(), worker.engine.tag),
            rank: 0,
        },
    }
}

/// The members that hold the inputs at the pooling routes of vLLM and SGLang.
const POOLED_INPUTS: [&str; 10] = [
    "input",
    "documents",
    "text_2",
    "data_2",
    "items",
    "texts",
    "images",
    "inputs",
    "text",
    "input_ids",
];

/// The number of inputs in the body of an embedding, classification, rerank or score; 0 for other bodies.
fn pooled_inputs(body: &ScannedBody) -> u32 {
    let count = |key| {
        let raw = body.raw(key)?;
        match raw.strip_prefix(b"[").map(<[u8]>::trim_ascii_start) {
            // A list of numbers is one input of token ids.
            None | Some([b'-' | b'0'..=b'9', ..]) => Some(1),
            Some(_) => u32::try_from(serde_json::from_slice::<Vec<IgnoredAny>>(raw).ok()?.len()).ok(),
        }
    };
    POOLED_INPUTS.into_iter().find_map(count).unwrap_or(0)
}

/// Gives each block of `block_size` tokens the key of the pool's block that contains the last token.
fn prompts_of(request: &RoutingRequest, block_size: u32) -> Vec<Prompt> {
    let more = request.more_prompts.iter().map(|(keys, tokens)| (keys, *tokens));
    // With learned sizes, the ids after a media item would move between the turns of a conversation.
    let first_tokens = match &request.media {
        Some(media) => media
            .keyed_tokens()
            .min(request.pool.max_model_len.map_or(u32::MAX, |max| max.saturating_sub(1))),
        None => request.first_prompt_tokens,
    };
    std::iter::once((&request.keys, first_tokens))
        .chain(more)
        .map(|(keys, tokens)| {
            let places =
                (1..=tokens / block_size).map(|blocks| (blocks * block_size - 1) / request.pool.block_size.tokens());
            let ids = places.map_while(|place| Some(keys.get(place as usize)?.0)).collect();
            Prompt { tokens, ids }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn recording_without_a_reader_is_forgotten() {
        let recordings = Arc::new(Recordings::default());
        let started = recordings.start([1; 16], Vec::new(), Vec::new(), 16).unwrap().started;
        recordings.remove_ended(started + READER_TIMEOUT / 2);
        assert!(recordings.follow(started).is_some());
        recordings.remove_ended(started + READER_TIMEOUT);
        assert!(recordings.follow(started).is_none() && recordings.find([1; 16]).is_none());
    }
}
