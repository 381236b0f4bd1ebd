//! Gives every span a copy in a bucket, whatever policies say: also those of deleted files, and of files that
//! only lend (BK-6).

use std::collections::BTreeSet;

use eggs_client::{ClientError, Directory, Refusal, Span};
use eggs_janitor_core::Presence;
use eggs_janitor_core::tiers::Step;
use eggs_proto::{BlockServiceId, InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::context::{Context, PAGE};
use crate::repair::scan::present;

/// Shards, files of a shard, and spans of a file that are worked on at a time. The memory of repairs bounds
/// their bytes.
const SHARDS_IN_FLIGHT: usize = 8;
const FILES_IN_FLIGHT: usize = 8;
const SPANS_IN_FLIGHT: usize = 4;
/// A pass ends after this many failures in a row, because then the bucket is probably away.
const FAILURES_MAX: u64 = 256;
/// A span that repair changes during its copy is read again, this many times in all.
const TRIES_MAX: usize = 3;

struct Pass<'a> {
    context: &'a Context,
    /// Any directory will do for a copy.
    beside: Directory,
    since: Time,
    until: Time,
    /// The disks that were given up.
    gone: BTreeSet<BlockServiceId>,
    failures: Mutex<Failures>,
}

#[derive(Default)]
struct Failures {
    in_a_row: u64,
    first: Option<String>,
}

/// Copies the spans of the files that have changed at `since` or later, and were begun by `until`.
///
/// # Errors
/// Why the first span that still has no copy has none. The others were copied all the same.
pub(super) async fn copy(
    context: &Context,
    shards: Vec<ShardId>,
    since: Time,
    until: Time,
) -> Result<(), String> {
    let beside = context.client.directory_with(InodeId::ROOT, pb::Policies::default(), "/");
    let beside = beside.map_err(|error| error.to_string())?;
    let disks = context.disks();
    let gone = disks.iter().filter(|(_, disk)| disk.presence() == Presence::Gone).map(|(id, _)| id).collect();
    let pass = &Pass { context, beside, since, until, gone, failures: Mutex::default() };
    let of_shard = |shard| async move { pass.note(pass.shard(shard).await) };
    stream::iter(shards).for_each_concurrent(SHARDS_IN_FLIGHT, of_shard).await;
    pass.failures.lock().first.take().map_or(Ok(()), Err)
}

/// Whether one of the files that [`copy`] would find was begun by `instant`. It may have been published
/// later, but no row shows that: a rename sets the time of the last change, too.
pub(super) async fn lacks_copies(
    context: &Context,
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

impl Pass<'_> {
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
            spans.retain(|span| span.is_only_on_disks() && !self.is_lost(span));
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

    /// Whether too many of its disks were given up. No later pass could copy it, and repair reports it.
    fn is_lost(&self, span: &Span) -> bool {
        let is_gone = |block: &&pb::Block| self.gone.contains(&BlockServiceId(block.block_service));
        let Some(blocks) = &span.blocks else { return false };
        blocks.blocks.iter().filter(is_gone).count() > blocks.parity as usize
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
        // Such files fail in every pass, so they must not keep it from the files behind them.
        let is_unreadable = matches!(error, ClientError::DataLost { .. } | ClientError::Corrupt { .. });
        failures.in_a_row += u64::from(!is_unreadable);
        failures.first.get_or_insert_with(|| error.to_string());
    }
}
