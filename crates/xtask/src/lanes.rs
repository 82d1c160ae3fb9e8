//! Works through a list on a few threads.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Calls `work` for each item, for at most `lanes` of them at once. The items begin in their order.
pub fn side_by_side<T: Sync>(lanes: usize, items: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..lanes {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    work(item);
                }
            });
        }
    });
}
