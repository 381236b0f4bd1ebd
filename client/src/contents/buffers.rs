//! The long buffers of writers that have ended, for the next writers of this process (ADR 0048).
//!
//! The kernel clears each new page when it is first touched, which costs more than to fill it. The allocator returns free pages within a
//! second, so it keeps few from one file to the next. A buffer comes back with its old bytes: its taker clears or overwrites them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;

/// The allocator reuses shorter buffers well.
const KEPT_BYTES_MIN: usize = 1 << 20;
/// The pool keeps enough buffers for three writers with the default policies. The limit is lower on a machine with little memory.
const POOL_BYTES_MAX: usize = 576 << 20;
/// A buffer is freed if no writer takes it for this long.
const KEPT_FOR: Duration = Duration::from_secs(3);
/// A buffer may be longer than its taker needs by this part, since gateways budget only what is needed.
const EXCESS_SHARE: usize = 8;

static POOL: Mutex<Pool> = Mutex::new(Pool { kept: VecDeque::new(), has_thread: false });

#[derive(Debug, Default)]
struct Pool {
    /// With the time when each came, the oldest first.
    kept: VecDeque<(Instant, BytesMut)>,
    /// A thread frees what is not taken. It runs only while there are buffers, and needs no runtime.
    has_thread: bool,
}

/// A used buffer with room for `bytes`. `None`: the caller allocates one.
pub(crate) fn take(bytes: usize) -> Option<BytesMut> {
    if bytes < KEPT_BYTES_MIN { None } else { POOL.lock().take(bytes) }
}

pub(crate) fn give_back(buffer: BytesMut) {
    if buffer.capacity() < KEPT_BYTES_MIN {
        return;
    }
    let mut pool = POOL.lock();
    if !pool.has_thread {
        let thread = std::thread::Builder::new().name("eggs-buffers".to_owned());
        pool.has_thread = thread.spawn(free_unused).is_ok();
    }
    if pool.has_thread {
        pool.keep(buffer, Instant::now());
        pool.shrink_to(eggs_wire::memory::scaled(POOL_BYTES_MAX));
    }
}

fn free_unused() {
    loop {
        let mut pool = POOL.lock();
        let Some(pause) = pool.expire(Instant::now()) else {
            pool.has_thread = false;
            return;
        };
        drop(pool);
        std::thread::sleep(pause);
    }
}

impl Pool {
    fn take(&mut self, bytes: usize) -> Option<BytesMut> {
        let fitting = bytes..=bytes + bytes / EXCESS_SHARE;
        if let Some(at) = self.kept.iter().rposition(|(_, buffer)| fitting.contains(&buffer.capacity())) {
            return self.kept.remove(at).map(|(_, buffer)| buffer);
        }
        // The new buffer takes the place of others. So the pool does not raise the most that writers hold at once.
        self.shrink_to(self.bytes().saturating_sub(bytes));
        None
    }

    fn keep(&mut self, buffer: BytesMut, now: Instant) {
        self.kept.push_back((now, buffer));
    }

    /// Frees old buffers. Returns how long until the next one is old, if there is one.
    fn expire(&mut self, now: Instant) -> Option<Duration> {
        self.kept.retain(|&(since, _)| now < since + KEPT_FOR);
        self.kept.front().map(|&(since, _)| since + KEPT_FOR - now)
    }

    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes() > bytes {
            self.kept.pop_front();
        }
    }

    fn bytes(&self) -> usize {
        self.kept.iter().map(|(_, buffer)| buffer.capacity()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_pool_is_bounded_and_hands_out_each_buffer_once() {
        let mut pool = Pool::default();
        let now = Instant::now();
        for _ in 0..10 {
            pool.keep(BytesMut::with_capacity(64 * MIB), now);
        }
        pool.shrink_to(POOL_BYTES_MAX);
        assert_eq!(pool.bytes(), POOL_BYTES_MAX);
        let one = pool.take(64 * MIB).unwrap();
        let other = pool.take(60 * MIB).unwrap();
        assert_ne!(one.as_ptr(), other.as_ptr());
        assert!(pool.take(8 * MIB).is_none(), "far too long");
        assert_eq!(pool.bytes(), POOL_BYTES_MAX - 3 * 64 * MIB, "it has made room for the new buffer");
    }

    #[test]
    fn buffers_that_are_not_taken_are_freed() {
        let mut pool = Pool::default();
        let now = Instant::now();
        pool.keep(BytesMut::with_capacity(MIB), now);
        pool.keep(BytesMut::with_capacity(2 * MIB), now + KEPT_FOR / 2);
        assert_eq!(pool.expire(now + KEPT_FOR), Some(KEPT_FOR / 2));
        assert_eq!(pool.bytes(), 2 * MIB);
        assert_eq!(pool.expire(now + 2 * KEPT_FOR), None);
    }
}
