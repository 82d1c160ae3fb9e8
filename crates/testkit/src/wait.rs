//! Waits for conditions, with one bound against hangs.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// A test that waits for this long hangs, even on a busy machine. The bound says nothing about speed.
pub const HANG: Duration = Duration::from_secs(120);

/// The result of one check: a `bool`, an `Option`, a `Result` whose error shows the current state, or a `bool` with that state.
pub trait Check {
    /// The value that ends the wait.
    type Value;

    /// The value, or the state for the failure message.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Check for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<S: Debug> Check for (bool, S) {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.0.then_some(()).ok_or(self.1).into_result()
    }
}

impl<T> Check for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> Check for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|state| format!("; last state: {state:?}"))
    }
}

/// Repeats `check` until it succeeds. Panics after [`HANG`] on tokio's clock, which may be paused.
pub async fn eventually<C: Check>(what: &str, mut check: impl AsyncFnMut() -> C) -> C::Value {
    let started = tokio::time::Instant::now();
    loop {
        let pause = match bounded(what, check()).await.into_result() {
            Ok(value) => return value,
            Err(state) => pause(started.elapsed(), what, &state),
        };
        tokio::time::sleep(pause).await;
    }
}

/// [`eventually`] for tests without a runtime.
#[track_caller]
pub fn eventually_blocking<C: Check>(what: &str, mut check: impl FnMut() -> C) -> C::Value {
    let started = Instant::now();
    loop {
        match check().into_result() {
            Ok(value) => return value,
            Err(state) => std::thread::sleep(pause(started.elapsed(), what, &state)),
        }
    }
}

/// Awaits a future. Panics after [`HANG`].
pub async fn bounded<F: Future>(what: &str, future: F) -> F::Output {
    let result = tokio::time::timeout(HANG, future).await;
    result.unwrap_or_else(|_| panic!("not within {HANG:?}: {what}"))
}

/// Awaits a future that uses real sockets, while only `tokio::time::advance` moves the clock. Panics after [`HANG`] of real time.
/// Needs a runtime with one thread.
pub async fn with_frozen_clock<F: Future>(what: &str, future: F) -> F::Output {
    tokio::time::pause();
    // Without a blocking task, a paused clock jumps to the next timer whenever the runtime waits for a socket.
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    let output = tokio::select! {
        output = future => output,
        _ = tokio::task::spawn_blocking(move || ended.recv_timeout(HANG)) => panic!("not within {HANG:?}: {what}"),
    };
    tokio::time::resume();
    output
}

/// The pause before the next check. Pauses grow, so that long waits leave the CPU to other tests.
#[track_caller]
fn pause(waited: Duration, what: &str, state: &str) -> Duration {
    assert!(waited < HANG, "not within {HANG:?}: {what}{state}");
    (waited / 10).clamp(Duration::from_millis(5), Duration::from_millis(200))
}

#[cfg(test)]
mod tests {
    use super::eventually;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "it is ready; last state: 503")]
    async fn false_condition_fails_with_its_last_state() {
        eventually("it is ready", async || Err::<(), _>(503)).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "it replies")]
    async fn check_that_never_returns_fails() {
        eventually("it replies", std::future::pending::<bool>).await;
    }
}
