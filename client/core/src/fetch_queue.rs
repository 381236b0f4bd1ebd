//! Queues one client's fetches from one host, and chooses between hosts (ADR 0087).
//!
//! A host interleaves all its replies. If a reader requested its whole read-ahead concurrently, the first
//! bytes would arrive together with the last. Long fetches therefore wait here in order, and only as many run
//! as the host can deliver in about a third of a second.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::BlockServiceId;

/// Fetches shorter than this are never queued, since a program is probably waiting for them.
pub const LONG_FETCH_BYTES: u64 = 1 << 20;
/// Number of bytes that may always be in flight from a host. This allows two fetches of the usual size, so
/// that the link does not idle between them.
const RUNNING_BYTES_MIN: u64 = 4 << 20;
/// The half-life of the decaying count of delivered bytes.
const HALF_LIFE: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

#[derive(Debug, Clone, Copy)]
struct QueuedFetch {
    disk: BlockServiceId,
    bytes: u64,
}

/// The running and waiting fetches for one host. `W` wakes a fetch that has waited.
#[derive(Debug)]
pub struct FetchQueue<W> {
    next: u64,
    waiting: BTreeMap<Ticket, (QueuedFetch, W)>,
    running: BTreeMap<Ticket, QueuedFetch>,
    running_bytes: u64,
    delivered_bytes: f64,
    delivered_at: Duration,
}

impl<W> Default for FetchQueue<W> {
    fn default() -> Self {
        FetchQueue {
            next: 0,
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            running_bytes: 0,
            delivered_bytes: 0.0,
            delivered_at: Duration::ZERO,
        }
    }
}

impl<W> FetchQueue<W> {
    /// Adds a fetch. The fetch may start once its `waker` is dropped, which may happen immediately.
    pub fn add(&mut self, disk: BlockServiceId, bytes: u64, waker: W) -> Ticket {
        self.next += 1;
        let ticket = Ticket(self.next);
        self.start_or_keep(ticket, QueuedFetch { disk, bytes }, waker);
        ticket
    }

    /// Removes a fetch that has finished or was cancelled, and starts waiting fetches.
    pub fn remove(&mut self, ticket: Ticket, delivered_bytes: u64, now: Duration) {
        self.waiting.remove(&ticket);
        let Some(entry) = self.running.remove(&ticket) else { return };
        self.running_bytes -= entry.bytes;
        let age = now.saturating_sub(self.delivered_at);
        self.delivered_bytes =
            self.delivered_bytes * 0.5_f64.powf(age.div_duration_f64(HALF_LIFE)) + delivered_bytes as f64;
        self.delivered_at = now;
        for (ticket, (entry, waker)) in std::mem::take(&mut self.waiting) {
            self.start_or_keep(ticket, entry, waker);
        }
    }

    /// Starts a fetch, or keeps it waiting. Every disk may have one running fetch, so that a hung disk does
    /// not hold up the others.
    fn start_or_keep(&mut self, ticket: Ticket, entry: QueuedFetch, waker: W) {
        let has_capacity = self.running_bytes < RUNNING_BYTES_MIN.max(self.delivered_bytes as u64);
        if has_capacity
            || entry.bytes < LONG_FETCH_BYTES
            || self.running.values().all(|other| other.disk != entry.disk)
        {
            self.running_bytes += entry.bytes;
            self.running.insert(ticket, entry);
        } else {
            self.waiting.insert(ticket, (entry, waker));
        }
    }

    pub fn running_bytes(&self) -> u64 {
        self.running_bytes
    }

    /// Returns the total bytes of running and waiting fetches.
    pub fn bytes(&self) -> u64 {
        self.running_bytes + self.waiting.values().map(|(entry, _)| entry.bytes).sum::<u64>()
    }
}

/// A candidate block for reading a span.
#[derive(Debug, Clone, Copy)]
pub struct Source<H> {
    pub disk: BlockServiceId,
    pub host: H,
    /// The bytes in the fetch queue of the block's host.
    pub queued_bytes: u64,
    /// Whether this is a parity block, whose use means that a data block must be reconstructed.
    pub is_parity: bool,
}

/// Chooses the `needed` blocks with the shortest fetch queues, and returns the disks of the blocks that were
/// not chosen. Any `needed` blocks suffice to read whole stripes. Decoding from parity costs CPU time, so a
/// parity block is chosen only if that saves waiting for more than one fetch of `bytes`.
pub fn passed_over<H: PartialEq>(
    mut sources: Vec<Source<H>>,
    needed: usize,
    bytes: u64,
) -> Vec<BlockServiceId> {
    let cost = |source: &Source<H>| source.queued_bytes + if source.is_parity { bytes + 1 } else { 0 };
    for _ in 0..needed {
        let Some(best) = (0..sources.len()).min_by_key(|&at| cost(&sources[at])) else { break };
        let chosen = sources.remove(best);
        for source in sources.iter_mut().filter(|source| source.host == chosen.host) {
            source.queued_bytes += bytes;
        }
    }
    sources.iter().map(|source| source.disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FETCH: u64 = 2 << 20;
    const DISK: BlockServiceId = BlockServiceId(1);

    #[test]
    fn long_fetches_wait_in_order_and_hold_up_no_others() {
        let mut queue = FetchQueue::default();
        let tickets = [(); 5].map(|()| queue.add(DISK, FETCH, ()));
        assert!(queue.waiting.keys().eq(&tickets[2..]));
        queue.remove(tickets[2], 0, Duration::ZERO);
        queue.remove(tickets[0], 0, Duration::ZERO);
        queue.add(DISK, 4096, ());
        queue.add(BlockServiceId(2), FETCH, ());
        assert!(queue.waiting.keys().eq(&tickets[4..]));
        assert_eq!(queue.bytes(), 4 * FETCH + 4096);
    }

    #[test]
    fn faster_host_gets_more_concurrent_fetches() {
        for (millis, running) in [(1000, 2..4), (20, 16..21)] {
            let mut queue = FetchQueue::default();
            let tickets = [(); 200].map(|()| queue.add(DISK, FETCH, ()));
            for (n, ticket) in (0..100).zip(tickets) {
                queue.remove(ticket, FETCH, Duration::from_millis(n * millis));
            }
            assert!(running.contains(&queue.running.len()), "{millis} ms: {}", queue.running.len());
        }
    }

    #[test]
    fn parity_is_read_only_to_avoid_a_long_queue() {
        for (hosts, queued, expected) in [
            ([0, 1, 2, 3, 4, 5], [0, 1, 1, 0, 0, 0], [4, 5]),
            ([0, 1, 2, 3, 4, 5], [0, 2, 0, 0, 3, 0], [1, 4]),
            ([0, 0, 1, 1, 2, 2], [0; 6], [4, 5]),
            ([0; 6], [9; 6], [4, 5]),
        ] {
            let source = |n: usize| Source {
                disk: BlockServiceId(n as u64),
                host: hosts[n],
                queued_bytes: queued[n] * FETCH,
                is_parity: n >= 4,
            };
            assert_eq!(passed_over((0..6).map(source).collect(), 4, FETCH), expected.map(BlockServiceId));
        }
    }
}
