//! The spans of small files whose names are cached, so that reading them needs no request to their shard.
//!
//! Read delegations do not cover spans, so a cached span may name blocks that have moved. That is harmless: a
//! file's contents never change, and a read that misses its blocks requests the spans again, as it does for a
//! file that has been open for long. The spans of a file are dropped together with its name.
//!
//! Only reads of contents cause spans to be prefetched. A program that lists, stats or opens files costs
//! nothing here.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::policy::DEFAULT_INLINE_BYTES;
use eggs_proto::{InodeId, Message, pb};

/// Maximum size of a file whose spans are prefetched. For a larger file, one more request matters little.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Number of cache misses on a shard after which a batch of spans is prefetched.
const MISSES_FOR_A_BATCH: u32 = 4;
/// Maximum number of files in a batch.
const BATCH_FILES_MAX: usize = 256;
/// Maximum size of the contents that a batch is expected to carry, because the spans of tiny files contain
/// their bytes.
const BATCH_INLINE_BYTES_MAX: u64 = 256 << 10;
/// Approximate memory use of a cached file, excluding its encoded spans.
const FILE_BYTES: usize = 64;
/// How long a shard's spans are kept. Dropping them frees memory for the files that are read now, and stops
/// reads from working around a disk whose blocks have been repaired.
pub(super) const KEPT_FOR: Duration = Duration::from_mins(5);

/// The cached spans of one shard's files.
#[derive(Debug, Default)]
pub(super) struct SpanCache {
    /// An encoded `Opened` for each file. It is empty if the shard's reply was of no use, so that the file is
    /// not requested again.
    files: BTreeMap<InodeId, Box<[u8]>>,
    bytes: usize,
    /// When the first file was added.
    since: Duration,
    misses: u32,
    /// The file whose neighbours should be prefetched.
    pub wanted_near: Option<InodeId>,
}

/// Returns whether the spans of a file with these attributes are prefetched. Files with shared ranges
/// (pieces) are excluded, because reading them also needs the spans of their source files.
pub(super) fn is_small(attributes: &pb::Attributes) -> bool {
    let inode = InodeId(attributes.inode);
    let is_plain = inode.is_file() && !inode.is_link() && attributes.own_size.is_none();
    is_plain && (1..=FILE_BYTES_MAX).contains(&attributes.size)
}

/// Returns as many of the first `files` as fit in one batch.
pub(super) fn batch(files: impl Iterator<Item = pb::Attributes>) -> Vec<u64> {
    let mut inline_bytes = 0;
    let fits = |file: &pb::Attributes| {
        if file.size <= DEFAULT_INLINE_BYTES.into() {
            inline_bytes += file.size;
        }
        inline_bytes <= BATCH_INLINE_BYTES_MAX
    };
    files.take(BATCH_FILES_MAX).take_while(fits).map(|file| file.inode).collect()
}

impl SpanCache {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn was_fetched(&self, file: InodeId) -> bool {
        self.files.contains_key(&file)
    }

    /// Returns all spans of a file.
    pub fn get(&self, file: InodeId) -> Option<Vec<pb::Span>> {
        let opened = pb::Opened::decode_slice(self.files.get(&file)?).ok()?;
        opened.all_spans.then_some(opened.spans)
    }

    /// Makes the next miss start a prefetch.
    pub fn expect_reads(&mut self) {
        self.misses = MISSES_FOR_A_BATCH;
    }

    /// Records a read of a small file whose spans were not fetched.
    pub fn miss(&mut self, file: InodeId) {
        self.misses += 1;
        if self.misses >= MISSES_FOR_A_BATCH {
            self.misses = 0;
            self.wanted_near = Some(file);
        }
    }

    pub fn insert(&mut self, file: InodeId, opened: &pb::Opened, now: Duration) {
        self.remove(file);
        if self.files.is_empty() {
            self.since = now;
        }
        let spans = if opened.all_spans { opened.spans.clone() } else { Vec::new() };
        let packed = pb::Opened { spans, all_spans: opened.all_spans, ..Default::default() }.encode_to_vec();
        self.bytes += FILE_BYTES + packed.len();
        self.files.insert(file, packed.into());
    }

    pub fn remove(&mut self, file: InodeId) {
        if let Some(packed) = self.files.remove(&file) {
            self.bytes -= FILE_BYTES + packed.len();
        }
    }

    pub fn clear(&mut self) {
        *self = SpanCache::default();
    }

    pub fn expire(&mut self, now: Duration) {
        if !self.files.is_empty() && now >= self.since + KEPT_FOR {
            self.clear();
        }
    }
}
