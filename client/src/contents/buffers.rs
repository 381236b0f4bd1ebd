//! A process-wide pool in which finished writers leave their large buffers for later writers (ADR 0048).
//!
//! The kernel zeroes each new page when it is first touched, which costs more than filling the page. The
//! allocator releases free pages within a second, so it keeps few of them from one file to the next. A reused
//! buffer still contains its old bytes, and the caller must clear or overwrite them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;

/// Minimum size of a pooled buffer. The allocator reuses smaller buffers well enough.
const KEPT_BYTES_MIN: usize = 1 << 20;
/// Maximum total size of the pool, enough for three writers with the default policies. The limit is lower on
/// a machine with little memory.
const POOL_BYTES_MAX: usize = 576 << 20;
/// A buffer is freed if no writer takes it for this long.
const KEPT_FOR: Duration = Duration::from_secs(3);
/// A reused buffer may exceed the requested size by at most `1 / EXCESS_SHARE`, because gateways only budget
/// for the requested size.
const EXCESS_SHARE: usize = 8;

static POOL: Mutex<BufferPool> = Mutex::new(BufferPool { kept: VecDeque::new(), has_thread: false });

#[derive(Debug, Default)]
struct BufferPool {
    /// The pooled buffers with the times when they were returned, oldest first.
    kept: VecDeque<(Instant, BytesMut)>,
    /// Whether the thread that frees unused buffers is running. The thread only runs while there are buffers,
    /// and needs no runtime.
    has_thread: bool,
}

/// Takes a pooled buffer with a capacity of at least `bytes`. If this returns `None`, the caller allocates a
/// buffer.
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

impl BufferPool {
    fn take(&mut self, bytes: usize) -> Option<BytesMut> {
        let fitting = bytes..=bytes + bytes / EXCESS_SHARE;
        if let Some(at) = self.kept.iter().rposition(|(_, buffer)| fitting.contains(&buffer.capacity())) {
            return self.kept.remove(at).map(|(_, buffer)| buffer);
        }
        // Free as many bytes as the caller is about to allocate, so that the pool does not raise the writers'
        // peak memory use.
        self.shrink_to(self.bytes().saturating_sub(bytes));
        None
    }

    fn keep(&mut self, buffer: BytesMut, now: Instant) {
        self.kept.push_back((now, buffer));
    }

    /// Frees expired buffers. Returns the time until the next buffer expires, or `None` if the pool is empty.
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
        let mut pool = BufferPool::default();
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
    fn unused_buffers_expire() {
        let mut pool = BufferPool::default();
        let now = Instant::now();
        pool.keep(BytesMut::with_capacity(MIB), now);
        pool.keep(BytesMut::with_capacity(2 * MIB), now + KEPT_FOR / 2);
        assert_eq!(pool.expire(now + KEPT_FOR), Some(KEPT_FOR / 2));
        assert_eq!(pool.bytes(), 2 * MIB);
        assert_eq!(pool.expire(now + 2 * KEPT_FOR), None);
    }
}
