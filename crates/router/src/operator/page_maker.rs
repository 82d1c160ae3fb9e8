//! Makes the operator pages that grow with the fleet, one at a time and away from the I/O threads.

use std::sync::Arc;

use tokio::sync::Mutex;

use crate::error::ApiError;

/// A page of 2,000 workers takes tens of milliseconds and megabytes. An I/O thread would hold up its streams meanwhile.
#[derive(Default)]
pub(crate) struct PageMaker {
    turn: Arc<Mutex<()>>,
}

impl PageMaker {
    pub(super) async fn make<T: Send + 'static>(
        &self,
        page: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        // The thread keeps the turn, because it goes on if the client leaves.
        let making = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            page()
        });
        match making.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(page) => Ok(page),
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => Err(ApiError::unavailable("draining", "this router is shutting down")),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn page_blocks_the_next_page_but_not_the_caller() {
        let pages = PageMaker::default();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        // This client leaves at once.
        assert!(pages.make(move || finished.recv()).now_or_never().is_none());
        assert!(pages.turn.try_lock().is_err());
        finish.send(()).unwrap();
        assert_eq!(pages.make(|| 7).await, Ok(7));
    }
}
