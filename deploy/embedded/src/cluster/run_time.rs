//! A timeout for startup that gets longer when this process is short of CPU (ADR 0033).
//!
//! The timeout counts the ticks of a timer, and does not make up for late ticks. A hung start still times out,
//! because the timer of an idle process is punctual.

use std::time::Duration;

/// The time that one tick counts for. It is shorter than the period in which a cgroup grants CPU time.
const TICK: Duration = Duration::from_millis(50);

/// Waits until this process has run for `time`.
pub(super) async fn sleep(time: Duration) {
    for _ in 0..time.as_millis() / TICK.as_millis() {
        tokio::time::sleep(TICK).await;
    }
}

/// Runs `work`, and returns `None` if it has not finished after this process has run for `limit`.
pub(super) async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = sleep(limit) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn time_in_which_the_process_does_not_run_is_not_counted() {
        let limit = 3 * TICK;
        let stalled = async {
            tokio::task::yield_now().await;
            std::thread::sleep(2 * limit);
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        assert_eq!(timeout(limit, stalled).await, Some(()));
        assert_eq!(timeout(limit, std::future::pending::<()>()).await, None);
    }
}
