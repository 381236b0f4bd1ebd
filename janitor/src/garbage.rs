//! Erases blocks that no file needs: replaced ones, those of purged files, and those that writers have left.

use std::time::Duration;

use bytes::Bytes;
use eggs_client::ClientError;
use eggs_daemon::registry::RegistryCallError;
use eggs_janitor_core::{Disks, Presence};
use eggs_proto::{BlockServiceId, InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskGarbage as Garbage;

use crate::context::Context;

/// Blocks in one page.
const PAGE: u32 = 2048;
/// Shards that are looked at at the same time.
const SHARDS_IN_FLIGHT: usize = 4;
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If there is nothing to erase, the pause grows in steps up to this many intervals, so that an idle cluster does
/// little.
const AT_REST: u32 = 4;
/// The pause after blocks were replaced, so that those that are replaced meanwhile are erased together.
const GATHER: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: &Context) {
    let interval = context.settings.garbage_interval.max(INTERVAL_MIN);
    let (mut wait, mut waited) = (interval, 0);
    loop {
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = context.garbage.notified() => tokio::time::sleep(GATHER.min(interval)).await,
        }
        context.until_it_works().await;
        let shards =
            stream::iter(ShardId::all()).map(|shard| async move { (shard, collect(context, shard).await) });
        let mut shards = shards.buffer_unordered(SHARDS_IN_FLIGHT);
        let (mut erased, mut waiting) = (0, 0);
        while let Some((shard, result)) = shards.next().await {
            match result {
                Ok((went, wait)) => (erased, waiting) = (erased + went, waiting + wait),
                Err(error) => tracing::debug!(%shard, %error, "garbage not collected yet"),
            }
        }
        if std::mem::replace(&mut waited, waiting) != waiting && waiting > 0 {
            tracing::info!(
                blocks = waiting,
                "unneeded blocks on read-only disks are erased once the disks take writes"
            );
        }
        wait = if erased > 0 { interval } else { (wait * 2).min(interval * AT_REST) };
        if erased > 0 {
            tracing::info!(blocks = erased, "erased unneeded blocks");
            metrics::counter!("eggs_janitor_erased_blocks_total").increment(erased);
            context.board.update(Garbage, 0, context.now(), |task| {
                task.spans_done += erased;
                task.state = format!("blocks erased since the start: {}", task.spans_done);
            });
        }
    }
}

/// Wakes [`run`] when other janitors have replaced blocks. Balancing must see soon that a disk has become emptier.
pub(crate) async fn follow_others(context: &Context) {
    let moved = |map: &pb::ClusterMapReply| {
        let members = map.janitor.iter().flat_map(|janitor| &janitor.members);
        let others = members.filter(|member| member.boot != context.boot);
        others.fold(0, |sum: u64, member| sum.wrapping_add(member.bytes_moved))
    };
    loop {
        let before = moved(&context.map.get());
        context.until(|map| moved(map) != before).await;
        context.garbage.notify_one();
    }
}

/// Erases the garbage of a shard. Returns how many blocks were erased, and how many wait on read-only disks.
async fn collect(context: &Context, shard: ShardId) -> Result<(u64, u64), ClientError> {
    let (mut after, mut went, mut waiting) = (InodeId::NULL, 0, 0);
    loop {
        let page = context.upkeep.garbage_of_shard(shard, after, PAGE).await?;
        let Some(last) = page.blocks.last() else { return Ok((went, waiting)) };
        after = InodeId(last.file);
        let more = page.more;
        let disks = match disks_of(context, &page.blocks).await {
            Ok(disks) => disks,
            Err(error) => {
                tracing::debug!(%shard, %error, "garbage not collected yet: which disks there are is not known");
                return Ok((went, waiting));
            }
        };
        let sorted = Sorted::of(page.blocks, &disks);
        waiting += sorted.read_only;
        let erased = erase(context, sorted).await;
        went += erased.len() as u64;
        if !erased.is_empty() {
            context.upkeep.forget_garbage(shard, erased).await?;
        }
        if !more {
            return Ok((went, waiting));
        }
    }
}

/// The disks of these blocks. An unknown disk may be gone for good, or newer than the map here. So the map is requested
/// after the blocks were listed, and has every disk that they may be on.
async fn disks_of(context: &Context, blocks: &[pb::GarbageBlock]) -> Result<Disks, RegistryCallError> {
    let disks = context.disks();
    let all = blocks.iter().all(|block| disks.knows(BlockServiceId(block.block_service)));
    if all { Ok(disks) } else { Ok(Disks::of(&context.registry.map(false).await?)) }
}

/// Garbage, sorted by what can be done with it now.
#[derive(Debug, Default)]
struct Sorted {
    /// Blocks on disks that are gone need not be erased.
    gone: Vec<pb::ErasedBlock>,
    ask: Vec<pb::GarbageBlock>,
    /// The number of blocks on read-only disks. Those on disks that are away wait, too.
    read_only: u64,
}

impl Sorted {
    fn of(blocks: Vec<pb::GarbageBlock>, disks: &Disks) -> Sorted {
        let mut sorted = Sorted::default();
        for block in blocks {
            let service = BlockServiceId(block.block_service);
            match disks.presence(service) {
                Presence::Gone => sorted.gone.push(erased(&block, Bytes::new())),
                Presence::Away => {}
                Presence::Here if disks.get(service).is_some_and(|disk| disk.read_only) => {
                    sorted.read_only += 1;
                }
                Presence::Here => sorted.ask.push(block),
            }
        }
        sorted
    }
}

/// Erases the blocks on disks that answer.
async fn erase(context: &Context, sorted: Sorted) -> Vec<pb::ErasedBlock> {
    let Sorted { mut gone, ask: asked, .. } = sorted;
    let requests = asked.iter().map(|block| pb::EraseBlock {
        block_service: block.block_service,
        block: block.block,
        certificate: block.certificate.clone(),
    });
    let proofs = context.upkeep.erase_blocks(requests.collect()).await;
    for (block, proof) in asked.into_iter().zip(proofs) {
        match proof {
            Ok(proof) => gone.push(erased(&block, proof)),
            Err(why) => {
                tracing::debug!(block_service = %BlockServiceId(block.block_service), why, "block not erased yet");
            }
        }
    }
    gone
}

fn erased(block: &pb::GarbageBlock, proof: Bytes) -> pb::ErasedBlock {
    pb::ErasedBlock { file: block.file, block_service: block.block_service, block: block.block, proof }
}

#[cfg(test)]
mod tests {
    use eggs_janitor_core::Disk;
    use eggs_proto::flags::{DECOMMISSIONED, LOST, STALE};

    use super::*;

    #[test]
    fn a_read_only_disk_is_not_asked_to_erase() {
        let disk =
            |flags, read_only| Disk::of(&pb::BlockServiceInfo { flags, read_only, ..Default::default() });
        let disks = [(1, 0, false), (2, 0, true), (3, STALE, false), (4, LOST | DECOMMISSIONED, true)];
        let disks = disks.map(|(id, flags, read_only)| (BlockServiceId(id), disk(flags, read_only)));
        let block = |block_service| pb::GarbageBlock { block_service, ..pb::GarbageBlock::default() };
        let disks: Disks = disks.into_iter().collect();
        let sorted = Sorted::of([0, 1, 2, 2, 3, 4, 5].map(block).to_vec(), &disks);
        let asked = Vec::from_iter(sorted.ask.iter().map(|block| block.block_service));
        let gone = Vec::from_iter(sorted.gone.iter().map(|block| block.block_service));
        assert_eq!((asked, gone, sorted.read_only), (vec![1], vec![0, 4, 5], 2));
    }
}
