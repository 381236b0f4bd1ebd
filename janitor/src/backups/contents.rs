//! Copies every span to a bucket, regardless of policies. This includes the spans of deleted files, and of
//! files that only exist because other files share their data (BK-6).

use std::collections::BTreeSet;

use eggs_client::{ClientError, Directory, Refusal, Span};
use eggs_janitor_core::tiers::Step;
use eggs_janitor_core::{Disks, Presence};
use eggs_proto::{BlockServiceId, InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::present;

/// Concurrency limits for shards, files per shard, and spans per file. The repair memory budget bounds the
/// bytes in flight.
const SHARDS_IN_FLIGHT: usize = 8;
const FILES_IN_FLIGHT: usize = 8;
const SPANS_IN_FLIGHT: usize = 4;
/// Copying to the bucket stops after this many consecutive failures, because the bucket is then probably
/// offline.
const FAILURES_MAX: u64 = 256;
/// Total number of attempts for a span that repair changes while it is being copied.
const TRIES_MAX: usize = 3;

struct BucketCopyPass<'a> {
    context: &'a JanitorContext,
    /// The directory argument that copying a span requires. Any directory works.
    beside: Directory,
    since: Time,
    until: Time,
    disks: Disks,
    /// The written-off disks of the spans that were skipped.
    skipped_disks: Mutex<BTreeSet<BlockServiceId>>,
    failures: Mutex<Failures>,
}

#[derive(Default)]
struct Failures {
    in_a_row: u64,
    first: Option<String>,
}

/// Copies the spans of the files that changed at `since` or later, and were created by `until`. Skips lost
/// spans, and returns their written-off disks.
///
/// # Errors
/// Returns the reason for the first span that could not be copied. The other spans are still copied.
pub(super) async fn copy(
    context: &JanitorContext,
    shards: Vec<ShardId>,
    since: Time,
    until: Time,
) -> Result<BTreeSet<BlockServiceId>, String> {
    let beside = context.client.directory_with(InodeId::ROOT, pb::Policies::default(), "/");
    let beside = beside.map_err(|error| error.to_string())?;
    let pass = &BucketCopyPass {
        context,
        beside,
        since,
        until,
        disks: context.disks(),
        skipped_disks: Mutex::default(),
        failures: Mutex::default(),
    };
    let of_shard = |shard| async move { pass.note(pass.shard(shard).await) };
    stream::iter(shards).for_each_concurrent(SHARDS_IN_FLIGHT, of_shard).await;
    match pass.failures.lock().first.take() {
        Some(why) => Err(why),
        None => Ok(pass.skipped_disks.lock().clone()),
    }
}

/// Returns whether any file that [`copy`] would still have to copy was created by `instant`. Such a file may
/// have been published after `instant`, but its row cannot prove that, because a rename also sets the time of
/// the last change.
pub(super) async fn lacks_copies(
    context: &JanitorContext,
    shards: Vec<ShardId>,
    since: Time,
    instant: Time,
) -> Result<bool, ClientError> {
    for shard in shards {
        let mut after = Some(InodeId::NULL);
        while let Some(last) = after {
            let page = context.upkeep.uncopied_of_shard(shard, since, last, PAGE).await?;
            after = page.more.then_some(InodeId(page.looked_at));
            if page.files.iter().any(|file| Time(file.created_at) <= instant) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

impl BucketCopyPass<'_> {
    async fn shard(&self, shard: ShardId) -> Result<(), ClientError> {
        let mut after = InodeId::NULL;
        while self.failures.lock().in_a_row < FAILURES_MAX {
            let page = self.context.upkeep.uncopied_of_shard(shard, self.since, after, PAGE).await?;
            let due = page.files.iter().filter(|file| Time(file.created_at) <= self.until);
            let due: Vec<InodeId> = due.map(|file| InodeId(file.file)).collect();
            let of_file = |file| async move { self.note(self.file(file).await) };
            stream::iter(due).for_each_concurrent(FILES_IN_FLIGHT, of_file).await;
            if !page.more {
                break;
            }
            after = InodeId(page.looked_at);
        }
        Ok(())
    }

    async fn file(&self, file: InodeId) -> Result<(), ClientError> {
        let mut tries = 0;
        loop {
            let mut spans = present(self.context.client.spans(file).await)?;
            spans.retain(|span| span.is_only_on_disks() && !self.skip_if_lost(span));
            let copies = spans.into_iter().map(|span| self.span(file, span)).collect::<Vec<_>>();
            let copied: Vec<_> = stream::iter(copies).buffer_unordered(SPANS_IN_FLIGHT).collect().await;
            let Some(error) = copied.into_iter().find_map(Result::err) else { return Ok(()) };
            tries += 1;
            // A file that was purged has no spans at the next try.
            if tries == TRIES_MAX || !matches!(error.refusal(), Some(Refusal::Changed | Refusal::NotFound)) {
                return Err(error);
            }
        }
    }

    /// Returns whether too many of the span's disks are written off, and records them if so. Repair reports such a
    /// span, and it must not keep the backup of the other files incomplete.
    fn skip_if_lost(&self, span: &Span) -> bool {
        let Some(blocks) = &span.blocks else { return false };
        let holders = blocks.blocks.iter().map(|block| BlockServiceId(block.block_service));
        let is_gone =
            |id: &BlockServiceId| self.disks.get(*id).is_some_and(|disk| disk.presence() == Presence::Gone);
        let gone = holders.filter(is_gone).collect::<Vec<_>>();
        let is_lost = gone.len() > blocks.parity as usize;
        if is_lost {
            self.skipped_disks.lock().extend(gone);
        }
        is_lost
    }

    async fn span(&self, file: InodeId, span: Span) -> Result<(), ClientError> {
        let context = self.context;
        let bytes = u64::from(span.size);
        context.spend(Step::Copy, &span)?;
        let _memory = context.repair.memory(bytes).await;
        context.upkeep.copy_to_bucket(file, &span, &self.beside).await?;
        metrics::counter!("eggs_janitor_copied_to_bucket_bytes_total").increment(bytes);
        self.failures.lock().in_a_row = 0;
        Ok(())
    }

    fn note(&self, outcome: Result<(), ClientError>) {
        let Err(error) = outcome else { return };
        metrics::counter!("eggs_janitor_bucket_failures_total").increment(1);
        let mut failures = self.failures.lock();
        // Unreadable files fail in every pass, so they must not stop the pass before it reaches the remaining
        // files.
        let is_unreadable = matches!(error, ClientError::DataLost { .. } | ClientError::Corrupt { .. });
        failures.in_a_row += u64::from(!is_unreadable);
        failures.first.get_or_insert_with(|| error.to_string());
    }
}
