//! Decides which files a janitor is responsible for (JA-10), when it may declare a disk empty (JA-11), and
//! when it asks to hand its share to others.
//!
//! The registry only numbers the janitors. Files are divided by a hash of their id, because a large directory
//! is on one shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::limits::LEVEL_0_6_0;
use eggs_proto::policy::DEFAULT_SPAN_BYTES;
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::SpanKey;

/// How finely files are divided. Janitors that disagree about this would leave some spans to nobody.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Division {
    /// Maximum number of janitors that divide the files of one shard. Each of them lists all of the shard's
    /// files, so this bounds the load on a shard.
    janitors_per_shard_max: u32,
    /// A larger file is divided by span.
    whole_file_bytes_max: u64,
}

impl Division {
    /// The division that janitors of all releases know.
    const COARSE: Division = Division { janitors_per_shard_max: 8, whole_file_bytes_max: u64::MAX };
    const FINE: Division =
        Division { janitors_per_shard_max: 16, whole_file_bytes_max: DEFAULT_SPAN_BYTES as u64 };
}

/// A file with more blocks than this on a disk is divided by span, whatever its size.
const LONG_FILE_BLOCKS: u32 = 16;
/// A janitor is stuck when all of its repairs have failed for this long. Restarting a host takes less time.
pub const STUCK_AFTER: Duration = Duration::from_secs(30);
/// A janitor whose repairs all failed asks for a share of the work again after this time, since only trying
/// shows whether it has recovered.
pub const STUCK_FOR: Duration = Duration::from_secs(120);
/// A janitor that was far too slow asks for a share of the work again after this time at the latest. Each
/// attempt makes all janitors restart their search for spans to repair.
const SLOW_FOR: Duration = Duration::from_secs(3600);
/// After failures on a span have made a janitor hand its work to others, further failures on that span are
/// ignored for this long. The span is then handed over again, because the other janitors may have recovered.
const HANDED_OVER_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of failed spans that a janitor remembers having handed to other janitors. A janitor that
/// fails on more spans counts as stuck as usual.
const HANDED_OVER_MAX: usize = 64;

/// The part of all files that one janitor repairs, scrubs and moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    index: u32,
    count: u32,
    division: Division,
}

impl Share {
    pub const NONE: Share = Share { index: 0, count: 0, division: Division::COARSE };
    pub const ALL: Share = Share { index: 0, count: 1, division: Division::COARSE };

    /// Returns share `index` of `count`, or the empty share if `index` is out of range.
    pub fn new(index: u32, count: u32) -> Share {
        if index < count { Share { index, count, division: Division::COARSE } } else { Share::NONE }
    }

    /// Returns the same share under the finer division, which makes no difference to a single janitor.
    fn finer(self) -> Share {
        if self.count > 1 { Share { division: Division::FINE, ..self } } else { self }
    }

    /// Returns the share of files that the registry has assigned to the janitor with this `boot` id.
    pub fn of(map: &pb::ClusterMapReply, boot: u64) -> Share {
        let Some(janitor) = &map.janitor else { return Share::NONE };
        // A 0.2.0 registry lists no members, and accepts reports only from the chosen janitor.
        if janitor.members.is_empty() && janitor.alive && janitor.boot == boot {
            return Share::ALL;
        }
        let member = janitor.members.iter().find(|member| member.boot == boot);
        let Some(assigned) = member.and_then(|member| member.share) else { return Share::NONE };
        let share = Share::new(assigned.index, assigned.count);
        // Below level 6, only some replicas of a shard may list the sizes of its files.
        let is_fine = map.level >= LEVEL_0_6_0 && janitor.members.iter().all(|member| member.divides_finely);
        if is_fine { share.finer() } else { share }
    }

    /// Returns the share of collection, tiering, totals and exports that is assigned to the janitor with this
    /// `boot` (JA-15).
    pub fn of_upkeep(map: &pb::ClusterMapReply, boot: u64) -> Share {
        let Some(janitor) = &map.janitor else { return Share::NONE };
        // The registry or the chosen janitor runs 0.3.0 or earlier.
        if janitor.members.iter().all(|member| member.upkeep_share.is_none()) {
            return if janitor.alive && janitor.boot == boot { Share::ALL } else { Share::NONE };
        }
        let member = janitor.members.iter().find(|member| member.boot == boot);
        member
            .and_then(|member| member.upkeep_share)
            .map_or(Share::NONE, |share| Share::new(share.index, share.count))
    }

    /// Returns whether this share owns a shard, for work that is divided by whole shards. Each shard is in
    /// exactly one share. `ListDue` divides shards in the same way.
    pub fn owns(self, shard: ShardId) -> bool {
        u32::from(shard.0).checked_rem(self.count) == Some(self.index)
    }

    /// Returns this janitor's share of a task in which every participant must list all items. Only the first
    /// few janitors take part in such tasks.
    #[must_use]
    pub fn among_few(self) -> Share {
        Share::new(self.index, self.per_shard())
    }

    /// The number of janitors that have a share; at least 1.
    pub fn count(self) -> u32 {
        self.count.max(1)
    }

    /// The number of janitors that list each shard.
    pub fn per_shard(self) -> u32 {
        self.count.min(self.division.janitors_per_shard_max)
    }

    /// Returns whether this is the first janitor's share. That janitor also determines whether a disk is
    /// empty.
    pub fn is_first(self) -> bool {
        self.count > 0 && self.index == 0
    }

    /// The shards in which this share has files.
    pub fn shards(self) -> impl Iterator<Item = ShardId> {
        ShardId::all().filter(move |&shard| self.meets(shard))
    }

    pub fn meets(self, shard: ShardId) -> bool {
        (0..self.per_shard()).any(|part| self.has_part(shard, part))
    }

    pub fn has(self, file: InodeId) -> bool {
        self.has_at(file, 0)
    }

    /// Whether this share has any of the spans that a listed file has on a disk.
    pub fn has_some_of(self, file: &pb::ServiceFile) -> bool {
        let id = InodeId(file.file);
        if self.divides_by_span(file) { self.meets(id.shard()) } else { self.has(id) }
    }

    /// Whether this share has the span at `offset` of a file that is listed for a disk.
    pub fn has_span(self, file: &pb::ServiceFile, offset: u64) -> bool {
        self.has_at(InodeId(file.file), if self.divides_by_span(file) { offset } else { 0 })
    }

    /// Large files are divided by span, so that a few of them keep all janitors busy.
    fn divides_by_span(self, file: &pb::ServiceFile) -> bool {
        file.blocks > LONG_FILE_BLOCKS || file.size > self.division.whole_file_bytes_max
    }

    /// This janitor's part of an amount that is meant for all of them, rounded up.
    pub fn part_of(self, amount: u64) -> u64 {
        amount.div_ceil(u64::from(self.count()))
    }

    /// Returns how much `bytes` count against a rate limit that applies to all janitors together (JA-6).
    pub fn charge(self, bytes: u64) -> u64 {
        bytes.saturating_mul(u64::from(self.count()))
    }

    fn has_at(self, file: InodeId, offset: u64) -> bool {
        let part = mix(mix(file.0) ^ offset).checked_rem(u64::from(self.per_shard()));
        part.is_some_and(|part| self.has_part(file.shard(), part as u32))
    }

    fn has_part(self, shard: ShardId, part: u32) -> bool {
        (u32::from(shard.0) * self.per_shard() + part) % self.count == self.index
    }
}

impl From<Share> for pb::JanitorShare {
    fn from(Share { index, count, .. }: Share) -> pb::JanitorShare {
        pb::JanitorShare { index, count }
    }
}

/// The finalizer of SplitMix64. Janitors of all versions must agree on it.
pub(crate) fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// One janitor's search of the shards' index for a disk that should be emptied.
///
/// The results of several janitors are never combined to conclude that a disk is empty, because shares can
/// change at any time. Instead, the first janitor examines the files of all shares until it finds one
/// (JA-11).
#[derive(Debug, Clone)]
pub struct Search {
    share: Share,
    has_found: bool,
    is_in_doubt: bool,
}

impl Search {
    pub fn new(share: Share) -> Search {
        Search { share, has_found: false, is_in_doubt: false }
    }

    /// Whether the next page of this shard is needed.
    pub fn lists(&self, shard: ShardId) -> bool {
        self.share.meets(shard) || self.is_empty()
    }

    /// Notes a listed file, and returns whether its spans are needed.
    pub fn reads(&mut self, file: &pb::ServiceFile) -> bool {
        // Unpublished files that have expired are garbage, so their blocks are erased rather than repaired.
        if !file.published && file.expired {
            return false;
        }
        if self.share.has_some_of(file) {
            return true;
        }
        self.has_found |= file.published;
        // For a file that is still being written, only its spans show whether it still needs the disk.
        !file.published && self.share.is_first()
    }

    /// Notes a span with a block on the disk, and returns whether this janitor repairs it.
    pub fn takes(&mut self, file: &pb::ServiceFile, offset: u64) -> bool {
        self.has_found = true;
        self.share.has_span(file, offset)
    }

    /// Records that the disk may have more blocks, because a shard has not replied or a writer has yet to
    /// finish.
    pub fn doubt(&mut self) {
        self.is_in_doubt = true;
    }

    /// Whether the search has found a file that still needs the disk, in any janitor's share.
    pub fn has_found(&self) -> bool {
        self.has_found
    }

    /// Returns whether the disk is empty. Only valid once everything that [`Search::lists`] requires has been
    /// listed.
    pub fn is_empty(&self) -> bool {
        self.share.is_first() && !self.has_found && !self.is_in_doubt
    }
}

/// Detects that a janitor's repairs make no progress, for example because it can reach the registry but no
/// disks.
#[derive(Debug, Clone, Default)]
pub struct Headway {
    failing_since: Option<Time>,
    /// Spans that have failed since `failing_since`.
    failing: BTreeSet<SpanKey>,
    stuck_at: Option<Time>,
    slow_at: Option<Time>,
    /// The spans whose failed repairs have made this janitor hand its share to others, and when that
    /// happened.
    handed_over: BTreeMap<SpanKey, Time>,
}

impl Headway {
    pub fn succeeded(&mut self) {
        self.pause();
        self.stuck_at = None;
    }

    /// Resets the failure tracking, because there is nothing left to try.
    pub fn pause(&mut self) {
        self.failing_since = None;
        self.failing.clear();
    }

    /// Records a failed repair. Ignores a span that comes back to this janitor after being handed to others,
    /// because they failed on it too. Counting it would pass the work from janitor to janitor forever.
    pub fn span_failed(&mut self, span: SpanKey, now: Time) {
        self.handed_over.retain(|_, at| now.since(*at) < HANDED_OVER_FOR);
        if self.handed_over.contains_key(&span) && !self.is_stuck(now) {
            return;
        }
        if self.failing.len() + self.handed_over.len() < HANDED_OVER_MAX {
            self.failing.insert(span);
        }
        self.failed(now);
    }

    pub fn failed(&mut self, now: Time) {
        if now.since(*self.failing_since.get_or_insert(now)) >= STUCK_AFTER {
            self.handed_over.extend(self.failing.iter().map(|&span| (span, now)));
            self.pause();
            self.stuck_at = Some(now);
        }
    }

    /// Records that the janitor's repairs succeed, but far too slowly (JA-19).
    pub fn fell_behind(&mut self, now: Time) {
        self.slow_at = Some(now);
    }

    /// Stops treating this janitor as too slow, because the repair has ended or no other janitor could take
    /// it over.
    pub fn forget_lag(&mut self) {
        self.slow_at = None;
    }

    pub fn is_slow(&self, now: Time) -> bool {
        self.slow_at.is_some_and(|at| now.since(at) < SLOW_FOR)
    }

    /// Returns whether the janitor asks the registry to give its share to others.
    pub fn wants_relief(&self, now: Time) -> bool {
        self.is_stuck(now) || self.is_slow(now)
    }

    pub fn is_stuck(&self, now: Time) -> bool {
        self.stuck_at.is_some_and(|at| now.since(at) < STUCK_FOR)
    }
}

#[cfg(test)]
#[path = "share_tests.rs"]
mod tests;
