//! Shares a query among all callers, each of which needs a result that is newer than the call.

use std::time::{Duration, Instant};

/// The latest answer to a query.
#[derive(Default)]
pub(crate) struct Fresh<T>(tokio::sync::Mutex<Option<(Instant, Option<T>)>>);

impl<T: Copy> Fresh<T> {
    /// The answer to a query that began after this call. Queries begin at least `interval` apart, also if callers leave.
    pub(crate) async fn get(&self, interval: Duration, query: impl Future<Output = T>) -> T {
        let asked = Instant::now();
        let mut last = self.0.lock().await;
        match *last {
            Some((began, Some(answer))) if began >= asked => return answer,
            Some((began, _)) => tokio::time::sleep_until((began + interval).into()).await,
            None => {}
        }
        let (_, answer) = last.insert((Instant::now(), None));
        *answer.insert(query.await)
    }
}
