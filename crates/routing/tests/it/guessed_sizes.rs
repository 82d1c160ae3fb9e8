//! A guessed size rejects no request, and holds none next to an engine that has room.

use cairn_index::WorkerId;
use cairn_routing::{
    Action, Claim, LoadReport, Media, MediaContext, MediaItem, Micros, Modality, Refusal, RequestEvent, RequestFacts,
    ResponseEvent, Routing, WorkerEvent,
};

use crate::fixtures::{Drive, cold, core, keep, ms, request, served, whole, workers};

const NOW: Micros = Micros::from_ms(1_000);
const MODALITIES: [Modality; 4] = [Modality::Image, Modality::Audio, Modality::Video, Modality::File];
/// The tokens before the items.
const TEXT: u32 = 40;

fn with_memory(capacity_tokens: u64) -> Routing {
    let mut all = workers(1);
    all[0].capacity_tokens = capacity_tokens;
    core(1, &all)
}

/// A prompt with the router's present sizes for these items.
fn media(routing: &Routing, modality: Modality, ids: impl IntoIterator<Item = u64>) -> Media {
    let span = Media::span(16);
    let item = |(id, at): (u64, u32)| MediaItem {
        id,
        modality,
        start: TEXT + at * span,
    };
    let items = Vec::from_iter(ids.into_iter().zip(0..).map(item));
    let context = MediaContext {
        pool: 1,
        sender: 1,
        keyed_tokens: TEXT + span * items.len() as u32,
        estimated_tokens: 0,
        block_tokens: 16,
        max_model_len: Some(100_000),
        is_counted: true,
    };
    let mut media = Media::new(context, items);
    routing.size_media(&mut media);
    media
}

fn showing(media: &Media) -> RequestFacts<'_> {
    RequestFacts {
        media: Some(media),
        ..request(media.prompt_tokens())
    }
}

/// Item 0 has had 60,000 tokens, which also makes the mean large.
fn teach_large_size(routing: &mut Routing, modality: Modality) {
    let large = media(routing, modality, [0]);
    let (_, mut ticket) = routing.send(NOW, &showing(&large), &cold);
    routing.handle_response(NOW, &mut ticket, ResponseEvent::PromptCounted(&large, 60_000));
    routing.handle_end(NOW, ticket, served(1));
    assert_eq!(media(routing, modality, [0]).prompt_tokens(), 60_000);
}

fn offer(routing: &mut Routing, request: &RequestFacts<'_>, deadline: Option<Micros>) -> Action {
    let claim = Claim {
        deadline,
        ..Claim::default()
    };
    routing.handle_request(NOW, request, &cold, RequestEvent::Arrived(claim))
}

fn misses_deadline(routing: &mut Routing, request: &RequestFacts<'_>) -> bool {
    let action = offer(routing, request, Some(ms(500)));
    matches!(action, Action::Refuse(Refusal::Deadline(_)))
}

/// Whether a request is sent at once. Its first token then arrives, and its response goes on.
fn starts(routing: &mut Routing, request: &RequestFacts<'_>) -> bool {
    let Action::Send(mut sent) = offer(routing, request, None) else {
        return false;
    };
    routing.handle_response(NOW, &mut sent.ticket, ResponseEvent::FirstToken);
    keep(sent.ticket);
    true
}

#[test]
fn no_size_of_media_misses_a_deadline() {
    for modality in MODALITIES {
        // A learned size, a mean, and many unseen items.
        for ids in [0..1, 1..2, 1..41] {
            let routing = &mut with_memory(20_000);
            teach_large_size(routing, modality);
            let prompt = media(routing, modality, ids.clone());
            assert!(misses_deadline(routing, &request(prompt.prompt_tokens())));
            assert!(!misses_deadline(routing, &showing(&prompt)), "{modality:?} {ids:?}");
        }
    }
}

#[test]
fn media_of_earlier_requests_miss_no_deadline() {
    let routing = &mut with_memory(20_000);
    teach_large_size(routing, Modality::Image);
    for id in 0..30 {
        let prompt = media(routing, Modality::Image, [id]);
        assert!(!misses_deadline(routing, &showing(&prompt)), "{id}");
    }
    assert!(!misses_deadline(routing, &request(1_000)));
}

#[test]
fn estimated_text_misses_a_deadline_only_at_its_least() {
    let misses = [10_000, 40_000].map(|tokens| {
        let estimated = RequestFacts {
            estimated_tokens: tokens,
            ..request(tokens)
        };
        misses_deadline(&mut with_memory(0), &estimated)
    });
    assert_eq!(misses, [false, true]);
    assert!(misses_deadline(&mut with_memory(0), &request(10_000)));
}

#[test]
fn first_media_seem_small_until_an_engine_shows_more() {
    let routing = &mut with_memory(20_000);
    for id in 0..32 {
        let prompt = media(routing, Modality::Image, [id]);
        assert_eq!(prompt.prompt_tokens(), TEXT + 512);
        assert!(starts(routing, &showing(&prompt)));
    }

    let routing = &mut with_memory(20_000);
    let first = media(routing, Modality::Image, [0]);
    assert!(starts(routing, &showing(&first)));
    let half_full = LoadReport {
        running: 1,
        kv_usage: 0.5,
        ..LoadReport::default()
    };
    routing.handle_worker(NOW, WorkerId(0), WorkerEvent::Load(half_full));
    assert!(media(routing, Modality::Image, [1]).prompt_tokens().abs_diff(10_000) < 200);
}

#[test]
fn only_the_report_shows_that_media_fill_the_memory() {
    for modality in MODALITIES {
        let routing = &mut with_memory(20_000);
        teach_large_size(routing, modality);
        for id in 0..32 {
            let prompt = media(routing, modality, [id]);
            assert!(starts(routing, &showing(&prompt)), "{modality:?} {id}");
        }

        let over_half_full = LoadReport {
            running: 32,
            kv_usage: 0.6,
            ..LoadReport::default()
        };
        routing.handle_worker(NOW, WorkerId(0), WorkerEvent::Load(over_half_full));
        let prompt = media(routing, modality, [0]);
        assert!(!starts(routing, &showing(&prompt)));
    }
}

#[test]
fn guess_takes_memory_only_until_reports_can_show_it() {
    for (reports, has_room) in [(1, false), (2, true)] {
        let routing = &mut with_memory(100_000);
        teach_large_size(routing, Modality::Image);
        let report = |routing: &mut Routing, running| {
            let nearly_empty = LoadReport {
                running,
                kv_usage: 0.01,
                ..LoadReport::default()
            };
            routing.handle_worker(NOW, WorkerId(0), WorkerEvent::Load(nearly_empty));
        };
        report(routing, 0);
        let prompt = media(routing, Modality::Image, [0]);
        assert!(starts(routing, &showing(&prompt)));

        (0..reports).for_each(|_| report(routing, 1));
        assert_eq!(starts(routing, &showing(&prompt)), has_room, "{reports}");
    }
}

#[test]
fn guess_excludes_a_short_context_only_beside_a_long_one() {
    let mut all = workers(2);
    all[0].max_model_len = 8_000;
    all[1].max_model_len = 100_000;
    let routing = &mut core(1, &all);
    teach_large_size(routing, Modality::Video);
    let video = media(routing, Modality::Video, [0]);
    let estimated = RequestFacts {
        estimated_tokens: 10_000,
        ..request(10_000)
    };
    for (is_healthy, chosen) in [(true, 1), (false, 0)] {
        routing.change(WorkerId(1), |facts| facts.healthy = is_healthy);
        for request in [&showing(&video), &estimated] {
            assert_eq!(whole(&routing.choose(NOW, request, &cold).unwrap()), WorkerId(chosen));
        }
    }
    assert!(routing.choose(NOW, &request(10_000), &cold).is_err());
}
