//! Lists the blocks on a disk, and erases those that no shard knows (JA-20). The janitor signs these requests
//! itself, with the disk's key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::ClientError;
use eggs_janitor_core::gate;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId, mac, pb};

use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::present;

/// Number of blocks that are erased between two checks that sweeping is still allowed.
const BATCH: usize = 1000;
/// Number of searches before a block counts as unreferenced. A search misses a block that moves to another
/// file in the meantime. That happens to a block at most twice: its span can be attached to its writer's
/// file, and that file can replace the contents of another.
const SEARCHES: usize = 3;
/// How long one attempt waits for the writers of a shard, and the pause between its checks.
const WRITERS_MAX: Duration = Duration::from_secs(30);
const WRITERS_PAUSE: Duration = Duration::from_millis(500);

/// Erases the blocks of one shard on a disk that the shard does not know. Blocks with ids in `spared` stay.
pub(crate) async fn sweep(
    context: &JanitorContext,
    disk: &pb::BlockServiceInfo,
    shard: ShardId,
    spared: &[pb::BlockIdRange],
) -> Result<(), String> {
    let start = BlockId::new(shard, 0).0;
    let range = [pb::BlockIdRange { start, end: start | u64::MAX >> 8 }];
    let mut unknown = Vec::new();
    let mut next = Some(String::new());
    while let Some(blocks) = next_page(context, disk, &range, &mut next).await? {
        unknown.extend(blocks);
    }
    unknown.retain(|block| !spared.iter().any(|range| (range.start..range.end).contains(block)));
    if unknown.is_empty() {
        return Ok(());
    }
    let id = BlockServiceId(disk.id);
    until_all_are_in_spans(context, id, shard).await?;
    for _ in 0..SEARCHES {
        let (known, are_all) =
            context.upkeep.blocks_of_shard(shard, id).await.map_err(|error| error.to_string())?;
        unknown.retain(|block| !known.contains(block));
        if unknown.is_empty() {
            return Ok(());
        }
        if !are_all {
            return Err(format!("shard {shard} has garbage that a backup may reference"));
        }
    }
    erase(context, disk, &unknown).await
}

/// Waits for the current writers to finish. Blocks that a repair writes, and blocks that a writer has
/// reserved in advance, belong to no span until their writer has finished, so no search finds them. Writers
/// that start later own none of the blocks that were listed before.
async fn until_all_are_in_spans(
    context: &JanitorContext,
    disk: BlockServiceId,
    shard: ShardId,
) -> Result<(), String> {
    let began = Instant::now();
    let look = async || files_without_spans(context, disk, shard).await.map_err(|error| error.to_string());
    let mut unfinished = look().await?;
    while !unfinished.is_empty() {
        if began.elapsed() > WRITERS_MAX {
            return Err(format!("shard {shard} has blocks that are being written"));
        }
        tokio::time::sleep(WRITERS_PAUSE).await;
        unfinished = &unfinished & &look().await?;
    }
    Ok(())
}

/// Returns the files being written that have more blocks on a disk than their spans reference.
async fn files_without_spans(
    context: &JanitorContext,
    disk: BlockServiceId,
    shard: ShardId,
) -> Result<BTreeSet<u64>, ClientError> {
    let mut files = BTreeSet::new();
    let mut after = Some(InodeId::NULL);
    while let Some(from) = after {
        let list = pb::ListServiceFiles {
            block_service: disk.0,
            after_file: from.0,
            limit: PAGE,
            with_reserved: true,
        };
        let page = context.upkeep.list_service_files(shard, list).await?;
        after = page.files.last().filter(|_| page.more).map(|last| InodeId(last.file));
        for file in page.files.iter().filter(|file| !file.published && !file.expired) {
            let spans = present(context.upkeep.spans_in_writing(InodeId(file.file)).await)?;
            let named =
                spans.iter().flat_map(pb::Span::all_blocks).filter(|block| block.block_service == disk.0);
            if named.count() < file.blocks as usize {
                files.insert(file.file);
            }
        }
    }
    Ok(files)
}

/// Lists the page `next` of the blocks in `ranges`, and advances `next`.
pub(crate) async fn next_page(
    context: &JanitorContext,
    service: &pb::BlockServiceInfo,
    ranges: &[pb::BlockIdRange],
    next: &mut Option<String>,
) -> Result<Option<Vec<u64>>, String> {
    let Some(page) = next.take() else { return Ok(None) };
    let listed = context.upkeep.list_blocks(BlockServiceId(service.id), ranges, page).await;
    let listed = listed.map_err(|error| error.to_string())?;
    *next = Some(listed.next_page).filter(|page| !page.is_empty());
    let blocks = listed.objects.iter().filter_map(|object| u64::from_str_radix(&object.name, 16).ok());
    Ok(Some(
        blocks.filter(|block| ranges.iter().any(|range| (range.start..range.end).contains(block))).collect(),
    ))
}

/// Erases blocks from a block service. `service` must include its key.
pub(crate) async fn erase(
    context: &JanitorContext,
    service: &pb::BlockServiceInfo,
    blocks: &[u64],
) -> Result<(), String> {
    let id = BlockServiceId(service.id);
    let key: mac::Key = service.key[..].try_into().map_err(|_| format!("the key of {id} is not known"))?;
    let request = |&block: &u64| {
        let certificate = Bytes::copy_from_slice(&mac::erase_certificate(&key, id, BlockId(block)));
        pb::EraseBlock { block_service: id.0, block, certificate }
    };
    for batch in blocks.chunks(BATCH) {
        if !gate::allows_sweep(&context.map.get()) {
            return Err("collection is paused, or suspended until the cluster's state is confirmed (see `eggsctl status`)".to_owned());
        }
        for proof in context.upkeep.erase_blocks(batch.iter().map(request).collect()).await {
            proof?;
            metrics::counter!("eggs_janitor_erased_blocks_total").increment(1);
        }
    }
    Ok(())
}
