//! Reading from the caches of other hosts: which peer is the home of a piece (the peer that caches it), when
//! a home is late, and when the origin is faster (ADR 0051).
//!
//! The *origin* of a span is where the cluster stores it. Times are measured from an arbitrary instant that
//! the driver chooses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use eggs_proto::{BlockId, pb};

use crate::span::{Body, StoredSpan};

/// Target size of a piece, which is the part of a span that one peer caches as a unit. A piece has as many
/// whole cells as fit into this size, and at least one.
const PIECE_BYTES: u32 = 4 << 20;
/// The peer that caches a piece (its home) counts as late once it has sent nothing for `LATE_MIN` and has
/// taken [`LATE_TIMES`] times as long as expected.
const LATE_MIN: Duration = Duration::from_millis(500);
const LATE_TIMES: u32 = 3;
/// How long a peer's cache is avoided after that peer was late or failed.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
/// Minimum expected wait for the peers' caches before the cluster's own storage (the origin) is read in
/// parallel with them. The threshold exists because cloud providers charge for reads from the origin.
const HYBRID_AFTER: Duration = Duration::from_millis(200);
/// Minimum number of consecutive hits in the peers' caches before the cluster's own storage (the origin) is
/// read in parallel with them. With fewer hits, the peers are waiting for the origin themselves.
const HYBRID_HITS: u32 = 4;
/// Approximate busy time over which a source's throughput is measured. The initial estimate has the weight of
/// [`GUESS_SECONDS`] of measurement.
const MEASURED_SECONDS: f64 = 4.0;
const GUESS_SECONDS: f64 = 0.05;

/// Returns the range of the peer cache unit (piece) of `span` that contains the byte at `offset`, or `None`
/// if the span has no blocks or ends before `offset`.
pub fn piece_at(span: &StoredSpan, offset: u32) -> Option<Range<u32>> {
    let Body::Blocks { layout, .. } = &span.body else { return None };
    let cell = layout.cell_size() as u32;
    let size = (PIECE_BYTES / cell).max(1) * cell;
    let start = offset - offset % size;
    (offset < span.size).then(|| start..span.size.min(start + size))
}

/// Splits `range` at the boundaries of the units that peers cache (pieces). Returns each part together with
/// the offset of its piece.
pub fn parts(span: &StoredSpan, range: Range<u32>) -> Vec<(u32, Range<u32>)> {
    let pieces = std::iter::successors(piece_at(span, range.start), |piece| piece_at(span, piece.end));
    let touched = pieces.take_while(|piece| piece.start < range.end);
    touched.map(|piece| (piece.start, piece.start.max(range.start)..piece.end.min(range.end))).collect()
}

/// Returns the index in `caches` of the peer that is responsible for caching a piece of a span (the piece's
/// home), using rendezvous hashing. Caches get pieces in proportion to their sizes, and when a cache joins or
/// leaves, only its own pieces move.
pub fn home(caches: &[pb::PeerCache], block: BlockId, piece: u32) -> Option<usize> {
    let score = |cache: &pb::PeerCache| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&block.0.to_le_bytes()).update(&piece.to_le_bytes()).update(cache.address.as_bytes());
        let [a, b, c, d, ..] = *hasher.finalize().as_bytes();
        let chance = (f64::from(u32::from_le_bytes([a, b, c, d])) + 0.5) / 2f64.powi(32);
        // Round the cache's capacity down to a power of two, because a disk's free space changes constantly,
        // and the assignment of pieces to caches must not change with it.
        f64::from(1 << (cache.capacity_bytes >> 20).max(1).ilog2().min(30)) / -chance.ln()
    };
    caches.iter().map(score).enumerate().max_by(|a, b| a.1.total_cmp(&b.1)).map(|(index, _)| index)
}

/// Where a piece of a span is read from: the caches of other hosts, or the cluster's own storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Peers,
    /// The cluster's own storage (the origin), with its storage class, because the classes differ in speed.
    Origin(u8),
}

/// The bytes in flight from one source, and its throughput while it was busy.
#[derive(Debug, Clone, Copy, Default)]
struct SourceThroughput {
    in_flight: u64,
    at: Duration,
    bytes: f64,
    seconds: f64,
}

/// A client's throughput and availability statistics for the caches of its peers and for the cluster's own
/// storage (the origins).
#[derive(Debug, Clone, Default)]
pub struct Sources {
    throughputs: BTreeMap<Source, SourceThroughput>,
    hits: u32,
    /// Addresses of the peers that are avoided, each with the time at which that ends.
    avoided: BTreeMap<String, Duration>,
    sending: BTreeMap<String, Duration>,
}

impl Sources {
    fn throughput(&mut self, source: Source, now: Duration) -> &mut SourceThroughput {
        let throughput = self.throughputs.entry(source).or_default();
        if throughput.in_flight > 0 {
            throughput.seconds += now.saturating_sub(throughput.at).as_secs_f64();
        }
        if throughput.seconds > MEASURED_SECONDS {
            (throughput.bytes, throughput.seconds) = (throughput.bytes / 2.0, throughput.seconds / 2.0);
        }
        throughput.at = now;
        throughput
    }

    pub fn begin(&mut self, source: Source, bytes: u64, now: Duration) {
        self.throughput(source, now).in_flight += bytes;
    }

    pub fn end(&mut self, source: Source, bytes: u64, has_come: bool, now: Duration) {
        let throughput = self.throughput(source, now);
        throughput.in_flight = throughput.in_flight.saturating_sub(bytes);
        throughput.bytes += if has_come { bytes as f64 } else { 0.0 };
    }

    /// Records a reply from a peer's cache. A cache miss resets the measured throughput of the peers, because
    /// a peer that first had to fetch the data does not show how fast the caches are.
    pub fn answered(&mut self, was_hit: bool, now: Duration) {
        self.hits = if was_hit { self.hits.saturating_add(1) } else { 0 };
        if !was_hit {
            let throughput = self.throughput(Source::Peers, now);
            (throughput.bytes, throughput.seconds) = (0.0, 0.0);
        }
    }

    /// Records that the peer at `address` has sent part of the requested data.
    pub fn heard(&mut self, address: &str, now: Duration) {
        self.sending.retain(|_, until| *until > now);
        self.sending.insert(address.to_owned(), now + LATE_MIN);
    }

    /// Returns how much longer a peer that has recently sent data counts as merely slow rather than late. A
    /// slow peer is compensated for by reading from the cluster's own storage in parallel.
    pub fn sends_for(&self, address: &str, now: Duration) -> Option<Duration> {
        self.sending.get(address).filter(|until| **until > now).map(|until| *until - now)
    }

    pub fn avoid(&mut self, address: &str, now: Duration) {
        self.avoided.retain(|_, until| *until > now);
        self.avoided.insert(address.to_owned(), now + AVOIDED_FOR);
    }

    pub fn avoids(&self, address: &str, now: Duration) -> bool {
        self.avoided.get(address).is_some_and(|until| *until > now)
    }

    /// Estimates how long `source` would take to deliver `bytes` more bytes. `guess` is the initial rate
    /// estimate in bytes per second.
    fn wait(&self, source: Source, bytes: u64, guess: u64) -> Duration {
        let throughput = self.throughputs.get(&source).copied().unwrap_or_default();
        let rate =
            (throughput.bytes + guess.max(1) as f64 * GUESS_SECONDS) / (throughput.seconds + GUESS_SECONDS);
        Duration::try_from_secs_f64((throughput.in_flight + bytes) as f64 / rate).unwrap_or(Duration::MAX)
    }

    /// Returns whether these bytes should be read from the cluster's own storage (the origin), in parallel
    /// with the reads from the peers' caches.
    pub fn is_origin_sooner(&self, class: u8, bytes: u64, guess: u64) -> bool {
        let at_peers = self.wait(Source::Peers, bytes, guess);
        self.hits >= HYBRID_HITS
            && at_peers > HYBRID_AFTER.max(self.wait(Source::Origin(class), bytes, guess))
    }

    /// Returns how long a request that is sent to a peer's cache now may take before it counts as late,
    /// unless the peer reports that it is still fetching the data.
    pub fn late_after(&self, bytes: u64, guess: u64) -> Duration {
        self.wait(Source::Peers, bytes, guess).saturating_mul(LATE_TIMES).max(LATE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = PIECE_BYTES as u64;
    const GUESS: u64 = 200_000_000;

    fn homes(caches: &[pb::PeerCache]) -> Vec<String> {
        (0..4000)
            .map(|n| caches[home(caches, BlockId(n / 16), n as u32 % 16).unwrap()].address.clone())
            .collect()
    }

    #[test]
    fn peer_caches_get_data_by_capacity_and_keep_it_when_another_cache_leaves() {
        let cache = |(n, gib): (usize, u64)| pb::PeerCache {
            address: format!("h{n}:1"),
            capacity_bytes: gib << 30,
            ..Default::default()
        };
        let caches = [1, 1, 2].into_iter().enumerate().map(cache).collect::<Vec<_>>();
        let before = homes(&caches);
        let largest = before.iter().filter(|home| *home == "h2:1").count();
        assert!((1850..2150).contains(&largest), "{largest} of 4000");
        assert!(
            before
                .iter()
                .zip(homes(&caches[1..]))
                .all(|(before, after)| before == "h0:1" || *before == after)
        );
    }

    /// Returns the state after the peers have delivered ten pieces in sequence and have eight more in flight.
    fn after(each: Duration, were_hits: bool) -> Sources {
        let mut sources = Sources::default();
        for n in 0..10 {
            sources.begin(Source::Peers, PIECE, each * n);
            sources.end(Source::Peers, PIECE, true, each * (n + 1));
            sources.answered(were_hits, each * (n + 1));
        }
        sources.begin(Source::Peers, 8 * PIECE, each * 10);
        sources
    }

    #[test]
    fn peer_cache_that_is_still_sending_is_not_considered_late() {
        let mut sources = Sources::default();
        sources.heard("a:1", LATE_MIN);
        assert_eq!(sources.sends_for("a:1", LATE_MIN), Some(LATE_MIN));
        assert_eq!([sources.sends_for("a:1", 2 * LATE_MIN), sources.sends_for("b:1", LATE_MIN)], [None; 2]);
    }

    #[test]
    fn origin_is_used_only_when_peers_are_slow_despite_cache_hits() {
        let fast = Duration::from_millis(10);
        let slow = Duration::from_millis(100);
        assert!(!after(fast, true).is_origin_sooner(2, PIECE, GUESS));
        assert!(!after(slow, false).is_origin_sooner(2, PIECE, GUESS));
        let mut sources = after(slow, true);
        assert!(sources.is_origin_sooner(2, PIECE, GUESS));
        sources.begin(Source::Origin(2), 100 * PIECE, slow * 10);
        assert!(!sources.is_origin_sooner(2, PIECE, GUESS) && sources.is_origin_sooner(255, PIECE, GUESS));
    }
}
