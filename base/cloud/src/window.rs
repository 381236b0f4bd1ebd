//! Limits the bytes that are being uploaded to what the line carries in a few seconds.
//!
//! Many uploads that share a slow line each seem silent, to us and to the server, and none ends before the others.
//! On a fast line the window doubles with each round of requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The window always has room for this rate, so that small objects do not wait for each other.
const BYTES_PER_SECOND_MIN: f64 = 512.0 * 1024.0;

#[derive(Debug)]
pub(crate) struct Window {
    load: Mutex<Load>,
    /// Keeps the uploads that wait in order. Only its holder waits for `ended`.
    queue: tokio::sync::Mutex<()>,
    ended: Notify,
}

#[derive(Debug)]
struct Load {
    /// The time in which the bytes of a full window should arrive.
    horizon: Duration,
    in_flight: u64,
    /// The bytes that have arrived up to `counted_at`, which decay over `horizon`.
    arrived: f64,
    counted_at: Instant,
}

impl Load {
    fn new(horizon: Duration, now: Instant) -> Load {
        Load { horizon, in_flight: 0, arrived: 0.0, counted_at: now }
    }

    fn arrived_recently(&self, now: Instant) -> f64 {
        self.arrived * (-(now - self.counted_at).div_duration_f64(self.horizon)).exp()
    }

    /// The last upload may exceed the window, so one of any size gets its turn.
    fn admit(&mut self, bytes: u64, now: Instant) -> bool {
        let window = BYTES_PER_SECOND_MIN * self.horizon.as_secs_f64() + self.arrived_recently(now);
        let has_room = (self.in_flight as f64) < window;
        if has_room {
            self.in_flight += bytes;
        }
        has_room
    }

    /// Of a long upload, only the share within the horizon counts.
    fn count_arrived(&mut self, bytes: u64, began: Instant, now: Instant) {
        let share = self.horizon.div_duration_f64(now - began).min(1.0);
        self.arrived = self.arrived_recently(now) + bytes as f64 * share;
        self.counted_at = now;
    }
}

impl Window {
    pub fn new(horizon: Duration) -> Window {
        let load = Load::new(horizon.max(Duration::from_millis(1)), Instant::now());
        Window { load: load.into(), queue: ().into(), ended: Notify::new() }
    }

    /// Waits for room, and then runs `upload`.
    pub async fn send<E>(&self, bytes: u64, upload: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let _room = self.room(bytes).await;
        let began = Instant::now();
        upload.await?;
        self.load.lock().count_arrived(bytes, began, Instant::now());
        Ok(())
    }

    async fn room(&self, bytes: u64) -> Room<'_> {
        let _first = self.queue.lock().await;
        while !self.load.lock().admit(bytes, Instant::now()) {
            self.ended.notified().await;
        }
        Room { window: self, bytes }
    }
}

struct Room<'a> {
    window: &'a Window,
    bytes: u64,
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.window.load.lock().in_flight -= self.bytes;
        self.window.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of parts in each of eight rounds, of at most 32.
    fn rounds(bits_per_second: f64) -> [u64; 8] {
        const PART: u64 = 8 << 20;
        let mut now = Instant::now();
        let mut load = Load::new(Duration::from_millis(7500), now);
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
    fn the_window_stays_small_on_a_slow_line_and_opens_on_a_fast_one() {
        assert_eq!(rounds(1e6), [1; 8]);
        assert_eq!(rounds(5e6).into_iter().max(), Some(2));
        assert_eq!(rounds(1e10), [1, 2, 4, 8, 16, 32, 32, 32]);
    }
}
