//! Limits the bytes of concurrent uploads to what the network link can carry in a few seconds.
//!
//! When many uploads share a slow link, each appears stalled to both the client and the server, and none
//! finishes before the others. On a fast link, the window doubles with each round of requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Minimum upload rate that the window always allows, so that small objects do not wait for each other.
const BYTES_PER_SECOND_MIN: f64 = 512.0 * 1024.0;

#[derive(Debug)]
pub(crate) struct UploadWindow {
    load: Mutex<UploadLoad>,
    /// Keeps waiting uploads in FIFO order. Only the holder of this lock waits for the `ended` notification.
    queue: tokio::sync::Mutex<()>,
    ended: Notify,
}

#[derive(Debug)]
struct UploadLoad {
    /// Target time for uploading the maximum number of bytes that may be in flight (the window).
    horizon: Duration,
    in_flight: u64,
    /// Number of bytes uploaded as of `counted_at`. The count decays exponentially, with `horizon` as its
    /// time constant.
    arrived: f64,
    counted_at: Instant,
}

impl UploadLoad {
    fn new(horizon: Duration, now: Instant) -> UploadLoad {
        UploadLoad { horizon, in_flight: 0, arrived: 0.0, counted_at: now }
    }

    fn arrived_recently(&self, now: Instant) -> f64 {
        self.arrived * (-(now - self.counted_at).div_duration_f64(self.horizon)).exp()
    }

    /// Admits an upload of `bytes` if the window is not yet full. The last upload admitted may exceed the
    /// window, so that an upload of any size eventually gets its turn.
    fn admit(&mut self, bytes: u64, now: Instant) -> bool {
        let window = BYTES_PER_SECOND_MIN * self.horizon.as_secs_f64() + self.arrived_recently(now);
        let has_room = (self.in_flight as f64) < window;
        if has_room {
            self.in_flight += bytes;
        }
        has_room
    }

    /// Records a completed upload. If it took longer than `horizon`, its bytes are prorated to the last
    /// `horizon` of that time.
    fn count_arrived(&mut self, bytes: u64, began: Instant, now: Instant) {
        let share = self.horizon.div_duration_f64(now - began).min(1.0);
        self.arrived = self.arrived_recently(now) + bytes as f64 * share;
        self.counted_at = now;
    }
}

impl UploadWindow {
    pub fn new(horizon: Duration) -> UploadWindow {
        let load = UploadLoad::new(horizon.max(Duration::from_millis(1)), Instant::now());
        UploadWindow { load: load.into(), queue: ().into(), ended: Notify::new() }
    }

    /// Waits until the window has capacity, and then runs `upload`.
    pub async fn send<E>(&self, bytes: u64, upload: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let _room = self.acquire(bytes).await;
        let began = Instant::now();
        upload.await?;
        self.load.lock().count_arrived(bytes, began, Instant::now());
        Ok(())
    }

    async fn acquire(&self, bytes: u64) -> UploadPermit<'_> {
        let _first = self.queue.lock().await;
        while !self.load.lock().admit(bytes, Instant::now()) {
            self.ended.notified().await;
        }
        UploadPermit { window: self, bytes }
    }
}

struct UploadPermit<'a> {
    window: &'a UploadWindow,
    bytes: u64,
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        self.window.load.lock().in_flight -= self.bytes;
        self.window.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates eight rounds of uploads, and returns the number of parts admitted in each round (at most
    /// 32).
    fn rounds(bits_per_second: f64) -> [u64; 8] {
        const PART: u64 = 8 << 20;
        let mut now = Instant::now();
        let mut load = UploadLoad::new(Duration::from_millis(7500), now);
        [(); 8].map(|()| {
            let began = now;
            let parts = (0..32).take_while(|_| load.admit(PART, began)).count() as u64;
            now += Duration::from_secs_f64((8 * parts * PART) as f64 / bits_per_second);
            load.count_arrived(parts * PART, began, now);
            load.in_flight = 0;
            parts
        })
    }

    #[test]
    fn window_stays_small_on_slow_link_and_grows_on_fast_link() {
        assert_eq!(rounds(1e6), [1; 8]);
        assert_eq!(rounds(5e6).into_iter().max(), Some(2));
        assert_eq!(rounds(1e10), [1, 2, 4, 8, 16, 32, 32, 32]);
    }
}
