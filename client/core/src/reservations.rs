//! Decides when a writer of many small files reserves disk locations (places) for blocks in advance, and
//! which reservation it uses (CL-21, ADR 0064).
//!
//! Nothing is reserved for the first few files. After that, batches grow with the number of files written, so
//! that few reservations are left over at the end. The caller must abandon every reservation that is returned
//! as unused. All times are from a monotonic clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use eggs_proto::limits::{CLASS_CLOUD, RESERVED_BLOCK_BYTES_MAX};
use eggs_proto::{BlockServiceId, InodeId, ServiceError, ShardError, ShardId, pb};

use crate::layout::Storage;
use crate::write::WriteBlock;

/// Idle time after which unused block reservations are given up and the count of written files restarts.
pub const IDLE: Duration = Duration::from_secs(2);
/// Number of files with the same shard and layout (kind) that are written before block locations are reserved
/// in advance.
const FILES_BEFORE: usize = 8;
/// Maximum number of block reservations per request. The client has at most one and a half times as many
/// unused reservations.
const BATCH_MAX: usize = 32;
const BATCH_MIN: usize = 4;
/// Maximum number of classes of files (kinds) for which block reservations are tracked at the same time.
const KINDS_MAX: usize = 256;

/// A class of files that can use the same block reservations, in any directory of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    pub shard: ShardId,
    pub storage_class: u8,
    data: u32,
    parity: u32,
    fit: pb::Fit,
    parity_min: u32,
    is_small: bool,
}

impl Kind {
    /// Returns the kind for a span with this storage, or `None` if the span cannot use a reservation.
    pub fn of(shard: ShardId, storage: Storage) -> Option<Kind> {
        let Storage::Blocks { layout, storage_class } = storage else { return None };
        let fits = storage_class != CLASS_CLOUD && layout.block_size() <= RESERVED_BLOCK_BYTES_MAX;
        fits.then(|| Kind {
            shard,
            storage_class,
            data: layout.data() as u32,
            parity: layout.parity() as u32,
            fit: layout.fit(),
            parity_min: layout.fitting().map_or(0, |fitting| fitting.parity_min),
            is_small: layout.fitting().is_some()
                && layout.capacity() <= eggs_proto::policy::mirror_bytes_max(storage_class.into()) as usize,
        })
    }

    /// Returns whether the blocks reserved for this kind of file may be on disks of any storage class.
    pub fn mixes_classes(self) -> bool {
        self.fit == pb::Fit::AnyClass
    }

    /// Returns the operation that makes one reservation. The writer's permissions are checked in `directory`.
    pub fn request(self, directory: InodeId) -> pb::write_op::Op {
        let Kind { storage_class, data, parity, fit, parity_min, is_small, .. } = self;
        let fitting = (fit != pb::Fit::Exact).then(|| pb::Fitting::new(fit, parity_min));
        let reserve =
            Some(pb::ReservedLayout { storage_class: storage_class.into(), data, parity, fitting, is_small });
        pb::write_op::Op::StartEden(pb::StartEden { directory: directory.0, reserve, ..Default::default() })
    }
}

/// An unfinished (eden) file with reserved disk locations for the blocks of one span.
#[derive(Debug)]
pub struct Reservation {
    pub file: InodeId,
    pub cookie: u64,
    places: Vec<pb::PlacedBlock>,
}

impl Reservation {
    /// Returns the block writes for `span`. Consumes the reservation, because a reserved location that may
    /// already contain a block cannot accept another.
    pub fn into_writes(self, span: &pb::NewBlocks) -> Vec<WriteBlock> {
        let size = span.stripes * span.cell_size;
        let write = |(index, (place, block)): (usize, (&pb::PlacedBlock, &pb::NewBlock))| WriteBlock {
            index,
            size,
            crc: block.crc,
            ..WriteBlock::placed(place, 1)
        };
        self.places.iter().zip(&span.blocks).enumerate().map(write).collect()
    }
}

/// Returns whether `LinkEden` was rejected because of the block reservation, in which case the file must be
/// written to other block locations.
pub fn is_outdated(error: &pb::Error) -> bool {
    use ShardError::{BadProof, Expired, NotWriter};
    matches!(ShardError::from_code(error.code), Some(Expired | NotWriter | BadProof))
}

/// Tells the writer of a file which block reservation to use, and how many new ones to make.
#[derive(Debug, Default)]
pub struct ReservationDecision {
    /// The block reservation to use. If it is `None`, the writer requests block locations from the shard now.
    pub reservation: Option<Reservation>,
    /// Number of new reservations to make. If it is not 0, the writer sends this many [`Kind::request`]
    /// operations in one write, and then calls [`Reservations::stock`] regardless of the outcome.
    pub to_reserve: usize,
    pub unused: Vec<Reservation>,
}

/// A client's reservations of block locations for small files that it is likely to write.
#[derive(Debug)]
pub struct Reservations {
    files_before: usize,
    pools: BTreeMap<Kind, ReservationPool>,
}

#[derive(Debug, Default)]
struct ReservationPool {
    /// Unused reservations, oldest first.
    stock: VecDeque<Reservation>,
    /// Number of files written since the last pause or failure.
    files: usize,
    used_at: Duration,
    is_reserving: bool,
}

impl ReservationPool {
    fn is_idle(&self, now: Duration) -> bool {
        now >= self.used_at + IDLE
    }

    fn reset(&mut self) -> Vec<Reservation> {
        self.files = 0;
        self.stock.drain(..).collect()
    }
}

impl Default for Reservations {
    fn default() -> Reservations {
        Reservations::after(FILES_BEFORE)
    }
}

impl Reservations {
    /// Creates an empty set of block reservations that starts reserving once `files_before` files of the same
    /// kind have been written.
    pub fn after(files_before: usize) -> Reservations {
        Reservations { files_before, pools: BTreeMap::new() }
    }

    /// Picks a reservation for a file of `kind` that is about to be written. `is_usable` returns whether a
    /// disk should currently get a block.
    pub fn take(
        &mut self,
        kind: Kind,
        now: Duration,
        is_usable: impl Fn(BlockServiceId) -> bool,
    ) -> ReservationDecision {
        let mut taken = ReservationDecision::default();
        if self.pools.len() >= KINDS_MAX && !self.pools.contains_key(&kind) {
            taken.unused = self.idle(now);
            if self.pools.len() >= KINDS_MAX {
                return taken;
            }
        }
        let pool = self.pools.entry(kind).or_default();
        if pool.is_idle(now) {
            taken.unused.extend(pool.reset());
        }
        pool.files += 1;
        pool.used_at = now;
        let fits = |next: &Reservation| {
            next.places.len() == (kind.data + kind.parity) as usize
                && next.places.iter().all(|place| is_usable(BlockServiceId(place.block_service)))
        };
        match pool.stock.pop_front() {
            Some(next) if fits(&next) => taken.reservation = Some(next),
            // The reservation is unusable. The shard may not know about a problem with one of its disks and
            // would choose that disk again, so pause reserving.
            Some(next) => taken.unused.extend(pool.reset().into_iter().chain([next])),
            None => {}
        }
        let batch = (pool.files / 2).clamp(BATCH_MIN, BATCH_MAX);
        if pool.files > self.files_before && !pool.is_reserving && pool.stock.len() <= batch / 2 {
            pool.is_reserving = true;
            taken.to_reserve = batch;
        }
        taken
    }

    /// Stores the shard's replies to the requests for [`ReservationDecision::to_reserve`]. Returns the last
    /// new reservation.
    pub fn stock(&mut self, kind: Kind, results: Vec<pb::WriteResult>) -> Option<InodeId> {
        let pool = self.pools.get_mut(&kind)?;
        pool.is_reserving = false;
        let mut last = None;
        for result in results {
            if let Some(pb::write_result::Result::Eden(reply)) = result.result {
                let file = InodeId(reply.file);
                pool.stock.push_back(Reservation { file, cookie: reply.cookie, places: reply.blocks });
                last = Some(file);
            }
        }
        if last.is_none() {
            pool.files = 0;
        }
        last
    }

    /// Returns whether the reservation with the inode `file` is still available for use.
    pub fn has(&self, kind: Kind, file: InodeId) -> bool {
        self.pools.get(&kind).is_some_and(|pool| pool.stock.iter().any(|stocked| stocked.file == file))
    }

    /// Records that a reservation failed. Removes and returns the other reservations of its kind, which may
    /// use the same disks.
    pub fn failed(&mut self, kind: Kind) -> Vec<Reservation> {
        self.pools.get_mut(&kind).map(ReservationPool::reset).unwrap_or_default()
    }

    /// Removes and returns the reservations for every kind of file that has not been written for [`IDLE`].
    pub fn idle(&mut self, now: Duration) -> Vec<Reservation> {
        let idle = self.pools.values_mut().filter(|pool| pool.is_idle(now));
        let unused = idle.flat_map(ReservationPool::reset).collect();
        self.pools.retain(|_, pool| pool.is_reserving || !pool.is_idle(now));
        unused
    }

    /// Removes and returns all reservations.
    pub fn all(&mut self) -> Vec<Reservation> {
        self.pools.values_mut().flat_map(ReservationPool::reset).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Rules;

    fn kind(shard: u8, size: u32) -> Option<Kind> {
        let rules = Rules::new(&pb::Policies::default()).unwrap();
        Kind::of(ShardId(shard), rules.storage(size).unwrap())
    }

    /// Returns `count` reservations on disks 1 to 3, with ids starting at `first`.
    fn granted(first: u64, count: usize) -> Vec<pb::WriteResult> {
        let place = |block_service| pb::PlacedBlock { block_service, ..Default::default() };
        let result = |file| {
            let reply = pb::EdenReply { file, blocks: (1..=3).map(place).collect(), ..Default::default() };
            pb::WriteResult { result: Some(pb::write_result::Result::Eden(reply)), time: 0 }
        };
        (first..).take(count).map(result).collect()
    }

    /// Simulates writing files with a shard that replies immediately. Returns the reservations that were
    /// used, and the number of requests.
    fn write(reservations: &mut Reservations, files: u64, now: Duration) -> (Vec<InodeId>, usize) {
        let kind = kind(1, 5000).unwrap();
        let mut used = Vec::new();
        let mut requests = 0;
        for file in 1..=files {
            let taken = reservations.take(kind, now, |_| true);
            used.extend(taken.reservation.map(|reservation| reservation.file));
            if taken.to_reserve > 0 {
                requests += 1;
                reservations.stock(kind, granted(100 * file, taken.to_reserve));
            }
        }
        (used, requests)
    }

    #[test]
    fn spans_with_same_shard_and_block_counts_share_a_reservation_pool() {
        assert_eq!(kind(1, 5000), kind(1, 60_000));
        assert_ne!(kind(1, 5000), kind(1, 100_000));
        assert_ne!(kind(1, 5000), kind(2, 5000));
        assert_eq!((kind(1, 100), kind(1, 5 << 20)), (None, None));
        assert_eq!(Kind::of(ShardId(1), Storage::object(5000).unwrap()), None);
    }

    #[test]
    fn reserving_needs_many_files_and_uses_each_reservation_once() {
        let mut reservations = Reservations::default();
        for pauses in 1..4 {
            assert_eq!(write(&mut reservations, FILES_BEFORE as u64, pauses * IDLE), (vec![], 0));
        }
        let (used, requests) = write(&mut reservations, 1000, 4 * IDLE);
        assert_eq!(used.len(), 1000 - FILES_BEFORE - 1);
        assert!(used.is_sorted_by(|a, b| a < b), "{used:?}");
        assert!(requests < 45, "{requests}");
        assert!(reservations.idle(4 * IDLE + IDLE / 2).is_empty());
        let unused = reservations.idle(5 * IDLE);
        assert!((1..=BATCH_MAX * 3 / 2).contains(&unused.len()), "{unused:?}");
        assert!(reservations.pools.is_empty());
    }

    #[test]
    fn bad_disk_or_rejection_pauses_reserving() {
        let mut reservations = Reservations::default();
        let kind = kind(1, 5000).unwrap();
        write(&mut reservations, 100, IDLE);
        let taken = reservations.take(kind, IDLE, |disk| disk.0 != 2);
        assert!(taken.reservation.is_none() && taken.to_reserve == 0 && !taken.unused.is_empty());
        assert_eq!(write(&mut reservations, FILES_BEFORE as u64, IDLE), (vec![], 0));

        assert_eq!(reservations.take(kind, IDLE, |_| true).to_reserve, BATCH_MIN);
        assert_eq!(reservations.take(kind, IDLE, |_| true).to_reserve, 0, "one request at a time");
        assert_eq!(reservations.stock(kind, Vec::new()), None);
        assert_eq!(write(&mut reservations, FILES_BEFORE as u64, IDLE), (vec![], 0));
    }
}
