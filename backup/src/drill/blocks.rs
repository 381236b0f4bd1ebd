//! Checks that the live cluster has the blocks that a backup references (BK-2, BK-6).
//!
//! During the replay, the spans of each shard are written to a file. The check then reads them from those
//! files in batches.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use eggs_client::upkeep::{BlockVerdict, Upkeep};
use eggs_machine::Table;
use eggs_proto::{BlockServiceId, InodeId, Message as _, ShardId, Time, flags, pb};
use eggs_shard::inventory;
use futures_util::stream::{self, StreamExt as _};

use crate::error::Result;
use crate::folder::{RecordReader, RecordWriter, WorkFolder};
use crate::progress::{RestoreProgress, RestoreStage};

/// Number of spans whose blocks are checked in one batch.
const BATCH_SPANS: usize = 512;
/// Maximum number of bucket objects that are read concurrently. Each read holds a whole span in memory.
const OBJECTS_IN_FLIGHT: usize = 2;
/// Maximum number of attempts, `TRY_PAUSE` apart, to query a block service that is busy or unresponsive.
const TRIES_MAX: usize = 3;
const TRY_PAUSE: Duration = Duration::from_secs(1);

/// The spans that a backup references, stored in one temporary file per shard.
#[derive(Debug)]
pub(super) struct BackupSpans {
    folder: Arc<WorkFolder>,
    /// Set if the backup is in a bucket. The bucket must then be sufficient for a restore without any disks.
    bucket: Option<BucketPlace>,
    count: AtomicU64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct BucketPlace {
    pub id: BlockServiceId,
    pub complete_at: Time,
}

/// Results of a drill's check of the spans in a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpanCounts {
    pub checked: u64,
    /// Number of spans that were read in full. `read_bytes` is their total size.
    pub read: u64,
    pub read_bytes: u64,
    /// Number of spans that have too few blocks left to be read.
    pub lost: u64,
    /// The file that contains the first lost span.
    pub first_lost: Option<InodeId>,
}

struct SpanChecker<'a> {
    upkeep: &'a Upkeep,
    /// Flags of the working disks and buckets, by block service id.
    services: BTreeMap<u64, u32>,
    bucket: Option<BlockServiceId>,
    counts: SpanCounts,
}

struct SpanToCheck {
    file: InodeId,
    span: pb::Span,
    /// Whether this span was sampled to be read in full.
    is_read: bool,
}

impl BackupSpans {
    pub fn new(folder: &Arc<WorkFolder>, bucket: Option<BucketPlace>) -> BackupSpans {
        BackupSpans { folder: Arc::clone(folder), bucket, count: AtomicU64::new(0) }
    }

    pub fn note_shard(&self, shard: ShardId, view: &dyn Table) -> Result {
        let mut records = RecordWriter::create(self.path(shard))?;
        inventory::spans(view, |file, row, span| {
            let changed_at = Time(row.created_at.max(row.changed_at).max(row.spans_changed_at));
            let is_later = |bucket: BucketPlace| changed_at >= bucket.complete_at;
            // Skip spans that changed at or after `complete_at`: the bucket is not yet guaranteed to have a
            // copy of them.
            if span.is_only_on_disks() && self.bucket.is_some_and(is_later) {
                return Ok(());
            }
            self.count.fetch_add(1, Relaxed);
            records.push(&[file.0], &span.encode_to_vec())
        })?;
        records.finish()
    }

    /// Checks that the blocks of all spans exist, and reads a sample of the spans in full. `share` is the
    /// fraction to read, from 0 to 1.
    pub async fn check(
        &self,
        upkeep: &Upkeep,
        map: &pb::ClusterMapReply,
        share: f64,
        progress: &RestoreProgress,
    ) -> Result<SpanCounts> {
        progress.begin(RestoreStage::CheckingBlocks, self.count.load(Relaxed));
        let working = map.block_services.iter().filter(|info| info.flags & (flags::STALE | flags::LOST) == 0);
        let services = working.map(|info| (info.id, info.flags)).collect();
        let bucket = self.bucket.map(|bucket| bucket.id);
        let mut checker = SpanChecker { upkeep, services, bucket, counts: SpanCounts::default() };
        // Start at a random offset, so that each drill samples different spans.
        let mut due = f64::from(getrandom::u32().unwrap_or(0)) / (f64::from(u32::MAX) + 1.0);
        let mut batch = Vec::new();
        for shard in ShardId::all() {
            let mut records = RecordReader::open(self.path(shard))?;
            while let Some(([file], encoded)) = records.read()? {
                due = due.fract() + share;
                batch.push(SpanToCheck {
                    file: InodeId(file),
                    span: records.decode(encoded)?,
                    is_read: due >= 1.0,
                });
                if batch.len() == BATCH_SPANS {
                    checker.check(std::mem::take(&mut batch)).await;
                    progress.set(checker.counts.checked);
                }
            }
        }
        checker.check(batch).await;
        Ok(checker.counts)
    }

    fn path(&self, shard: ShardId) -> PathBuf {
        self.folder.path().join(format!("{shard}.spans"))
    }
}

impl SpanChecker<'_> {
    async fn check(&mut self, batch: Vec<SpanToCheck>) {
        self.counts.checked += batch.len() as u64;
        for item in batch.iter().filter(|item| item.is_read) {
            self.counts.read += 1;
            self.counts.read_bytes += u64::from(item.span.size);
        }
        let lacking = match self.bucket {
            Some(_) => batch,
            None => self.not_on_disks(batch).await,
        };
        let lost = self.not_in_bucket(lacking).await;
        self.counts.lost += lost.len() as u64;
        self.counts.first_lost = self.counts.first_lost.or(lost.first().map(|item| item.file));
    }

    /// Returns the spans that have too few blocks on disks to be read.
    async fn not_on_disks(&self, mut items: Vec<SpanToCheck>) -> Vec<SpanToCheck> {
        let mut right = vec![0; items.len()];
        for is_read in [false, true] {
            let mut blocks = Vec::new();
            for (index, item) in items.iter().enumerate().filter(|(_, item)| item.is_read == is_read) {
                let on_disks = expected(&item.span).filter(|block| self.is_bucket(block) == Some(false));
                blocks.extend(on_disks.map(|block| (index, block)));
            }
            for index in self
                .verify_blocks(blocks, if is_read { BlockCheckMode::Check } else { BlockCheckMode::Find })
                .await
            {
                right[index] += 1;
            }
        }
        let mut right = right.into_iter();
        items.retain(|item| right.next() < item.span.blocks.as_ref().map(|blocks| blocks.data));
        items
    }

    /// Returns the spans that have no intact object in a bucket.
    async fn not_in_bucket(&self, items: Vec<SpanToCheck>) -> Vec<SpanToCheck> {
        let object = |(index, item): (usize, &SpanToCheck)| {
            let object = expected(&item.span).find(|block| self.is_bucket(block) == Some(true))?;
            self.bucket.is_none_or(|bucket| bucket.0 == object.block_service).then_some((index, object))
        };
        let objects = items.iter().enumerate().filter_map(object).collect();
        let mut is_there = vec![false; items.len()];
        for index in self.verify_blocks(objects, BlockCheckMode::Check).await {
            is_there[index] = true;
        }
        let unless_good = |(item, is_there): (SpanToCheck, bool)| async move {
            let is_good = is_there && (!item.is_read || self.reads_object(&item).await);
            (!is_good).then_some(item)
        };
        let looks =
            stream::iter(items.into_iter().zip(is_there)).map(unless_good).buffered(OBJECTS_IN_FLIGHT);
        looks.filter_map(std::future::ready).collect().await
    }

    async fn reads_object(&self, item: &SpanToCheck) -> bool {
        for _ in 0..TRIES_MAX {
            match self.upkeep.read_object(item.file, &item.span).await {
                BlockVerdict::Unknown(_) => tokio::time::sleep(TRY_PAUSE).await,
                verdict => return verdict == BlockVerdict::Right,
            }
        }
        false
    }

    /// Verifies `blocks`, each of which is paired with the index of its span. Returns that index once for
    /// every block that passes.
    async fn verify_blocks(
        &self,
        mut blocks: Vec<(usize, pb::ExpectedBlock)>,
        look: BlockCheckMode,
    ) -> Vec<usize> {
        let mut right = Vec::new();
        for tries in 0..TRIES_MAX {
            if blocks.is_empty() {
                break;
            }
            if tries > 0 {
                tokio::time::sleep(TRY_PAUSE).await;
            }
            let asked: Vec<pb::ExpectedBlock> = blocks.iter().map(|&(_, block)| block).collect();
            let verdicts = match look {
                BlockCheckMode::Find => self.upkeep.find_blocks(&asked).await,
                BlockCheckMode::Check => self.upkeep.check_blocks(asked).await,
            };
            for ((index, block), verdict) in std::mem::take(&mut blocks).into_iter().zip(verdicts) {
                match verdict {
                    BlockVerdict::Right => right.push(index),
                    BlockVerdict::Unknown(_) => blocks.push((index, block)),
                    BlockVerdict::Missing | BlockVerdict::Corrupt | BlockVerdict::Refused(_) => {}
                }
            }
        }
        right
    }

    /// Returns whether `block` is stored in a bucket, or `None` if its block service was removed or is not
    /// working.
    fn is_bucket(&self, block: &pb::ExpectedBlock) -> Option<bool> {
        self.services.get(&block.block_service).map(|&of_service| flags::is_bucket(of_service))
    }
}

#[derive(Debug, Clone, Copy)]
enum BlockCheckMode {
    /// Checks only that a disk has the block.
    Find,
    /// Verifies the block. A disk reads the whole block, and a bucket compares the object's size and recorded
    /// CRC.
    Check,
}

fn expected(span: &pb::Span) -> impl Iterator<Item = pb::ExpectedBlock> {
    span.sized_blocks().map(|(block, size)| pb::ExpectedBlock {
        block_service: block.block_service,
        block: block.block,
        size,
        crc: block.crc,
    })
}
