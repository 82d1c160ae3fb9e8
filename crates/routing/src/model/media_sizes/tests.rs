//! What usages teach about sizes.

use super::*;
use crate::media::MediaContext;
use crate::media::Modality::{Audio, Image, Video};
use crate::media::tests::{CONTEXT, prompt};

fn images(ids: &[u64]) -> Media {
    prompt(CONTEXT, 0, &Vec::from_iter(ids.iter().map(|id| (*id, Image))))
}

fn estimate(sizes: &MediaSizes, mut media: Media) -> u32 {
    sizes.size(&mut media);
    media.prompt_tokens()
}

#[test]
fn new_items_share_what_the_rest_does_not_explain() {
    let mut sizes = MediaSizes::default();
    assert_eq!(estimate(&sizes, images(&[1])), ASSUMED_TOKENS);
    assert_eq!(sizes.learn(&prompt(CONTEXT, 100, &[(1, Image)]), 3_200), Some(3_200));
    assert_eq!(sizes.learn(&images(&[1, 2, 3]), 4_001), Some(4_001));
    let learned = [1, 2, 3].map(|id| estimate(&sizes, images(&[id])));
    assert_eq!(learned, [3_000, 500, 501]);
}

#[test]
fn unseen_item_gets_the_mean_of_its_modality() {
    let mut sizes = MediaSizes::default();
    let one = |id, modality| prompt(CONTEXT, 0, &[(id, modality)]);
    for id in 0..100 {
        sizes.learn(&one(id, Image), 1_000 + 2_000 * (id % 2));
        sizes.learn(&one(id, Video), 60_000);
    }
    let [image, video, audio] = [Image, Video, Audio].map(|modality| estimate(&sizes, one(777, modality)));
    assert!(image.abs_diff(2_000) < 100 && video.abs_diff(60_000) < 100 && audio == ASSUMED_TOKENS);
    sizes.learn(&prompt(CONTEXT, 0, &[(777, Image), (777, Video)]), 31_000);
    assert!(estimate(&sizes, one(777, Image)).abs_diff(1_000) < 50);
}

#[test]
fn items_of_later_turns_leave_the_mean_of_first_turns_alone() {
    let mut sizes = MediaSizes::default();
    sizes.learn(&images(&[0]), 8_000);
    assert_eq!(estimate(&sizes, images(&[0, 777])), 16_000);
    for id in 1..50 {
        sizes.learn(&images(&[0, id]), 8_064);
    }
    assert_eq!(
        [&[777][..], &[0, 777]].map(|ids| estimate(&sizes, images(ids))),
        [8_000, 8_064]
    );
}

#[test]
fn reports_show_sizes_only_while_the_first_usage_is_awaited() {
    let mut sizes = MediaSizes::default();
    (0..2).for_each(|_| sizes.on_probe());
    for (excess, expected) in [(0, ASSUMED_TOKENS), (7_000, 4_012), (100_000, REPORTED_TOKENS_MAX)] {
        sizes.on_report(excess, 30);
        assert_eq!(estimate(&sizes, images(&[1])), expected);
    }
    assert!(sizes.needs_reports());

    sizes.on_probe_ended(Some(true));
    assert_eq!(estimate(&sizes, images(&[1])), ASSUMED_TOKENS);
    assert!(!sizes.needs_reports());
}

#[test]
fn known_size_changes_unless_the_text_explains_the_error() {
    let mut sizes = MediaSizes::default();
    sizes.learn(&images(&[1]), 200);
    for counted in [16_000, 24_000] {
        assert_eq!(
            sizes.learn(&prompt(CONTEXT, 10_000, &[(1, Image)]), counted),
            Some(20_200)
        );
    }
    assert_eq!(sizes.learn(&images(&[1]), 90_000), Some(90_000));
    // Each later turn has a new item, which can't make up for the wrong size.
    assert_eq!(sizes.learn(&images(&[1, 2]), 400), Some(400));
}

/// An image between two texts without ids, whose estimates are `tokens` together.
fn in_estimated_text(id: u64, tokens: u32) -> Media {
    let context = MediaContext {
        estimated_tokens: tokens,
        ..CONTEXT
    };
    prompt(context, tokens / 2, &[(id, Image)])
}

#[test]
fn dense_text_does_not_enlarge_a_known_item() {
    let mut sizes = MediaSizes::default();
    sizes.learn(&images(&[1]), 256);
    sizes.learn(&in_estimated_text(1, 7_500), 30_256);
    assert_eq!(estimate(&sizes, images(&[1])), 256);
    sizes.learn(&in_estimated_text(1, 100), 8_100);
    assert_eq!(estimate(&sizes, images(&[1])), 8_000);
}

#[test]
fn item_in_overestimated_text_teaches_a_mean() {
    for counted in [2_256, 1_000] {
        let mut sizes = MediaSizes::default();
        sizes.learn(&in_estimated_text(1, 2_500), counted);
        assert_eq!(estimate(&sizes, images(&[2])), 1);
    }
}

#[test]
fn senders_and_pools_have_their_own_sizes() {
    let mut sizes = MediaSizes::default();
    let of = |pool, sender, id| {
        prompt(
            MediaContext {
                pool,
                sender,
                ..CONTEXT
            },
            0,
            &[(id, Image)],
        )
    };
    sizes.learn(&of(1, 1, 0), 1_000);
    assert_eq!(
        [of(1, 2, 0), of(2, 1, 0)].map(|media| estimate(&sizes, media)),
        [1_000, 512]
    );
    for id in 0..100 {
        sizes.learn(&of(1, 2, id), 90_000);
    }
    assert_eq!([0, 1].map(|id| estimate(&sizes, of(1, 1, id))), [1_000; 2]);
}

#[test]
fn impossible_counts_teach_nothing() {
    let mut sizes = MediaSizes::default();
    for counted in [0, 49, 100_001, (1 << 32) + 1_000, u64::MAX] {
        assert_eq!(sizes.learn(&prompt(CONTEXT, 100, &[(1, Image)]), counted), None);
    }
    let truncated = MediaContext {
        is_counted: false,
        ..CONTEXT
    };
    assert_eq!(sizes.learn(&prompt(truncated, 0, &[(1, Image)]), 1_000), None);
    assert_eq!(sizes.take_unsent(), []);
}

#[test]
fn one_wrong_count_barely_moves_the_mean() {
    let mut sizes = MediaSizes::default();
    sizes.learn(&images(&[1]), 1_000);
    sizes.learn(&images(&[2]), 100_000);
    assert!(estimate(&sizes, images(&[9])) < 3_000);
    sizes.learn(&images(&Vec::from_iter(100..2_000)), 1);
    assert!(estimate(&sizes, images(&[9])) > 2_000);
}

#[test]
fn any_size_from_another_router_is_harmless() {
    for tokens in [0, u32::MAX] {
        let mut sizes = MediaSizes::default();
        let media = images(&[1, 2, 3]);
        for key in [media.key_of(&media.items()[0]), media.mean_keys(Image, true)[0]] {
            sizes.adopt(MediaSize { key, tokens });
        }
        assert!(estimate(&sizes, media.clone()) < 100_000);
        assert_eq!(sizes.learn(&media, 3_000), Some(3_000));
    }
}

#[test]
fn memory_is_bounded_and_keeps_the_sizes_in_use() {
    let mut sizes = MediaSizes::default();
    sizes.learn(&images(&[0]), 7_000);
    for round in 1..=120 {
        sizes.learn(&images(&Vec::from_iter(round * 1_000..(round + 1) * 1_000)), 10_000);
        assert_eq!(estimate(&sizes, images(&[0])), 7_000);
        sizes.learn(&images(&[0]), 7_000);
    }
    assert!(sizes.recent.len() + sizes.older.len() <= 2 * GENERATION_MAX);
    assert_eq!(sizes.take_unsent().len(), MAX_FRAME_MEDIA_SIZES);
}
