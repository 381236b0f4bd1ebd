//! Counts the files that cannot survive the loss of another block while disks are missing, so that operators
//! do not remove another disk.
//!
//! The count reads only the spans of files with blocks on the missing disks, which is as much as a repair of
//! these disks reads. It pauses between pages to spare the shards, as in [`spread`](crate::spread).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_client::ClientError;
use eggs_janitor_core::risk::{missing, none_left};
use eggs_proto::{BlockServiceId, InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt};

use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::{FILES_IN_FLIGHT, present};
use crate::spread::rest;

/// Interval for checking which disks are missing.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Counting begins once the same disks have been missing for this long, because the disks of a host leave and
/// return one after another.
const SETTLE: Duration = Duration::from_secs(5);
/// While files are at risk, they are counted again after this time, or after as long as the last count took,
/// if the numbers may have changed.
const AGAIN: Duration = Duration::from_secs(10);
/// Number of shards that are counted concurrently. While repair saturates the links, each reply is slow.
const SHARDS_IN_FLIGHT: usize = 8;

pub(crate) async fn run(context: &JanitorContext) {
    let mut seen = BTreeSet::new();
    let mut due = None::<Instant>;
    // The shards' span counts at the start of the last complete count.
    let mut counted = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        context.until_it_works().await;
        let now = missing(&context.disks(), &context.empty());
        if now != seen {
            due = (!now.is_empty()).then(|| Instant::now() + SETTLE);
            (seen, counted) = (now, None);
        }
        let spans = context.map.get().spans.as_ref().and_then(|spans| spans.counts.clone());
        let is_idle = spans.is_some() && spans == counted && !context.is_repairing();
        if seen.is_empty() {
            *context.at_risk.lock() = pb::FilesAtRisk::default();
        } else if !is_idle && due.is_some_and(|due| due <= Instant::now()) {
            let began = Instant::now();
            let is_whole = count(context, &seen).await;
            counted = spans.filter(|_| is_whole && !context.is_repairing());
            let again = !is_whole || context.at_risk.lock().files > 0;
            due = again.then(|| Instant::now() + AGAIN.max(began.elapsed()));
        }
    }
}

/// Counts the files at risk. Returns whether all shards were counted.
async fn count(context: &JanitorContext, disks: &BTreeSet<BlockServiceId>) -> bool {
    let (before, mut found, mut is_whole) = (*context.at_risk.lock(), pb::FilesAtRisk::default(), true);
    let counts = stream::iter(ShardId::all()).map(|shard| async move {
        let mut found = pb::FilesAtRisk::default();
        let result = count_in(context, shard, disks, &mut found).await;
        (shard, found, result)
    });
    let mut counts = counts.buffer_unordered(SHARDS_IN_FLIGHT);
    while let Some((shard, of_shard, result)) = counts.next().await {
        found.files += of_shard.files;
        found.unreadable += of_shard.unreadable;
        if missing(&context.disks(), &context.empty()) != *disks {
            return false;
        }
        if let Err(error) = result {
            tracing::debug!(%shard, %error, "files without redundancy are not counted in this shard");
            is_whole = false;
        }
        // Keep reporting at least the previous numbers until the recount is complete.
        *context.at_risk.lock() = pb::FilesAtRisk {
            files: found.files.max(before.files),
            unreadable: found.unreadable.max(before.unreadable),
        };
    }
    if is_whole {
        *context.at_risk.lock() = found;
    }
    is_whole
}

async fn count_in(
    context: &JanitorContext,
    shard: ShardId,
    missing: &BTreeSet<BlockServiceId>,
    found: &mut pb::FilesAtRisk,
) -> Result<(), ClientError> {
    for &service in missing {
        let mut after = InodeId::NULL;
        loop {
            let began = Instant::now();
            let page = context.upkeep.files_of_service(shard, service.0, after, PAGE).await?;
            let disks = context.disks();
            let files = page.files.iter().filter(|file| file.published).map(|file| InodeId(file.file));
            let spans = stream::iter(files.collect::<Vec<_>>()).map(|file| context.client.spans(file));
            let mut spans = spans.buffer_unordered(FILES_IN_FLIGHT);
            while let Some(spans) = spans.next().await {
                if let Some(left) = none_left(&present(spans)?, service, &disks, missing) {
                    found.files += 1;
                    found.unreadable += u64::from(left < 0);
                }
            }
            if !page.files.is_empty() {
                rest(began).await;
            }
            match page.files.last().filter(|_| page.more) {
                Some(last) => after = InodeId(last.file),
                None => break,
            }
        }
    }
    Ok(())
}
