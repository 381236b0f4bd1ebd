//! Erases blocks that no file needs: replaced blocks, blocks of purged files, and blocks that writers have
//! abandoned. Also releases such files' references to shared data (loans), which may purge the source files
//! in turn.
//!
//! Each janitor does this for the shards assigned to it. Janitors that make no backups learn from the cluster
//! map which garbage the backups still need (the horizons, ADR 0066).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_backup_core::horizon;
use eggs_client::ClientError;
use eggs_daemon::registry::RegistryCallError;
use eggs_janitor_core::garbage::{Referred, Return, last_file, returns, share};
use eggs_janitor_core::gate::{self, Disposal};
use eggs_janitor_core::{Disks, Share};
use eggs_proto::{BlockServiceId, InodeId, ShardId, Time, backups, pb};
use eggs_rules::doubt::DestructiveWork;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use pb::JanitorTaskKind::JanitorTaskGarbage as Garbage;

use crate::backups::CATCH_UP_MAX;
use crate::context::{JanitorContext, others};

/// Number of blocks and shared references in one page.
const PAGE: u32 = 2048;
/// Number of shards that are processed concurrently.
const SHARDS_IN_FLIGHT: usize = 4;
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If there is nothing to erase, the pause grows in steps up to this many intervals, so that an idle cluster
/// does little.
const AT_REST: u32 = 4;
/// The pause after blocks were replaced, so that those that are replaced meanwhile are erased together.
const GATHER: Duration = Duration::from_secs(2);
/// While garbage waits for the backups of another janitor, the map is requested this often.
const MAP_AGE_MAX: Duration = Duration::from_millis(500);
const UNSURE: &str = "after `eggsctl recover`, the space of purged files is not freed until fsck has run";

/// Results of one round of erasing garbage in this janitor's shards.
#[derive(Debug, Default)]
struct GarbageRound {
    erased: u64,
    /// Number of blocks waiting on read-only disks, per shard.
    waiting: BTreeMap<ShardId, u64>,
    /// The shards to process next, because released references have purged files there.
    next: BTreeSet<ShardId>,
    /// The shards with garbage that the last backups still reference.
    backed_up: BTreeSet<ShardId>,
    /// Shards that failed to release references. They get no more such requests in this round, since each
    /// attempt might take a whole deadline.
    failed: BTreeSet<ShardId>,
    marked: BTreeSet<ShardId>,
    /// Whether a shard may have lost shared references, and therefore purges no files.
    is_unsure: bool,
}

pub(crate) async fn run(context: &JanitorContext) {
    let interval = context.settings.garbage_interval.max(INTERVAL_MIN);
    let mut wait = interval;
    let mut before = GarbageRound::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(if before.next.is_empty() { wait } else { Duration::ZERO }) => {}
            () = context.garbage.notified() => tokio::time::sleep(GATHER.min(interval)).await,
        }
        until_it_takes_part(context).await;
        let round = GarbageRound::go(context, interval).await;
        round.tell(context, &before);
        round.refer(context);
        if round.erased > 0 && context.is_repairing() {
            // A disk may be empty now.
            context.damage.notify_one();
        }
        let has_work = round.erased > 0 || !round.backed_up.is_empty();
        wait = if has_work { interval } else { (wait * 2).min(interval * AT_REST) };
        before = round;
    }
}

/// Waits until this janitor has shards, or is the chosen (lead) janitor, which acts on the findings of the
/// others.
async fn until_it_takes_part(context: &JanitorContext) {
    let takes_part =
        |map: &pb::ClusterMapReply| context.is_chosen(map) || share(map, context.boot) != Share::NONE;
    if !takes_part(&context.map.get()) {
        GarbageRound::default().refer(context);
    }
    context.until_next_round(takes_part).await;
}

impl GarbageRound {
    /// Erases the garbage of this janitor's shards, and revisits the shards whose garbage needed a new
    /// backup. Then follows chains of shared references into any shard, but for no longer than `interval`,
    /// because the other shards wait meanwhile.
    async fn go(context: &JanitorContext, interval: Duration) -> GarbageRound {
        let map = context.map.get();
        let own = share(&map, context.boot);
        let next = ShardId::all().filter(|&shard| own.owns(shard)).collect();
        let round = Mutex::new(GarbageRound { next, ..GarbageRound::default() });
        collect_next(context, &round).await;
        let backed_up = std::mem::take(&mut round.lock().backed_up);
        if !backed_up.is_empty() && !DestructiveWork::Erasure.waits(&map) {
            if context.works() {
                context.backups.catch_up().await;
            } else {
                ask_for_backups(context, &map, &backed_up).await;
            }
            round.lock().next.extend(backed_up);
        }
        let began = Instant::now();
        while !round.lock().next.is_empty() && began.elapsed() < interval {
            collect_next(context, &round).await;
        }
        round.into_inner()
    }

    /// Reports file versions that are marked for restriping, and possibly lost shared references, to the
    /// chosen (lead) janitor, which starts the resulting work for all janitors.
    fn refer(&self, context: &JanitorContext) {
        let mut referred = context.referred.lock();
        referred.marked.clone_from(&self.marked);
        referred.is_unsure = self.is_unsure;
        drop(referred);
        if !context.works() {
            return;
        }
        let by_others = Referred::of(others(&context.map.get(), context.boot));
        context.marked.send_replace(&self.marked | &by_others.marked);
        if self.is_unsure || by_others.is_unsure {
            context.unsure.notify_waiters();
        }
    }

    fn tell(&self, context: &JanitorContext, before: &GarbageRound) {
        let waiting: u64 = self.waiting.values().sum();
        if waiting > 0 && self.waiting != before.waiting {
            tracing::info!(
                blocks = waiting,
                "unneeded blocks on read-only disks will be erased once the disks are writable"
            );
        }
        if self.erased > 0 {
            tracing::info!(blocks = self.erased, "erased unneeded blocks");
            metrics::counter!("eggs_janitor_erased_blocks_total").increment(self.erased);
        }
        if self.erased > 0 || self.is_unsure != before.is_unsure {
            context.board.update(Garbage, 0, context.now(), |task| {
                task.spans_done += self.erased;
                task.state = if self.is_unsure {
                    UNSURE.to_owned()
                } else {
                    format!("blocks erased since the start: {}", task.spans_done)
                };
            });
        }
    }
}

/// Asks the chosen (lead) janitor for new backups, and waits until the time up to which garbage may be erased
/// (the horizon) is later for `shards` than in the map `before`.
async fn ask_for_backups(context: &JanitorContext, before: &pb::ClusterMapReply, shards: &BTreeSet<ShardId>) {
    context.referred.lock().backups_wanted += 1;
    let of = |map: &pb::ClusterMapReply, shard: ShardId| {
        horizon::published(backups::report(map), shard.into(), Time::ZERO).disks
    };
    let have_moved =
        |map: &pb::ClusterMapReply| shards.iter().all(|&shard| of(map, shard) > of(before, shard));
    let began = Instant::now();
    while began.elapsed() < CATCH_UP_MAX {
        context.map.refresh();
        if tokio::time::timeout(MAP_AGE_MAX, context.until(have_moved)).await.is_ok() {
            return;
        }
    }
}

/// Reacts to garbage-related changes in the map. Never returns.
pub(crate) async fn follow_others(context: &JanitorContext) {
    tokio::join!(
        follow_moves(context),
        follow_erasures(context),
        follow_doubts(context),
        back_up_for_others(context)
    );
}

/// Wakes [`run`] when erasure is suspended because of a suspected clock jump or restore, and when it resumes.
/// After a restore, the first round lets the shards confirm their shared references.
async fn follow_doubts(context: &JanitorContext) {
    let mut seen = 0;
    loop {
        seen = changed(context, seen, |map| DestructiveWork::Erasure.waits(map).into()).await;
        context.garbage.notify_one();
    }
}

/// Waits until `count` differs from `seen`, and returns it.
async fn changed(context: &JanitorContext, seen: u64, count: impl Fn(&pb::ClusterMapReply) -> u64) -> u64 {
    context.until(|map| count(map) != seen).await;
    count(&context.map.get())
}

/// Wakes [`run`] when other janitors have replaced or released blocks. Balancing must see soon that a disk
/// has become emptier.
async fn follow_moves(context: &JanitorContext) {
    let moved = |map: &pb::ClusterMapReply| {
        let members = map.janitor.iter().flat_map(|janitor| &janitor.members);
        let others = members.filter(|member| member.boot != context.boot);
        others.fold(0, |sum: u64, member| {
            let made = member.upkeep.as_ref().map_or(0, |upkeep| upkeep.garbage_made);
            sum.wrapping_add(member.bytes_moved).wrapping_add(made)
        })
    };
    let mut seen = moved(&context.map.get());
    loop {
        seen = changed(context, seen, moved).await;
        context.garbage.notify_one();
    }
}

/// Wakes the first janitor's repair loop after erasures. Only the first janitor can declare a disk empty, but
/// any janitor may have erased the disk's last block.
async fn follow_erasures(context: &JanitorContext) {
    let erased = |map: &pb::ClusterMapReply| {
        let mut tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
        tasks.find(|task| task.kind() == Garbage).map_or(0, |task| task.spans_done)
    };
    let mut seen = 0;
    loop {
        seen = changed(context, seen, erased).await;
        let share = context.share();
        if share.is_first() && share != Share::ALL && context.is_repairing() {
            context.damage.notify_one();
        }
    }
}

/// Makes the backups for which the garbage of other janitors waits. One round serves all requests.
async fn back_up_for_others(context: &JanitorContext) {
    let wanted = |map: &pb::ClusterMapReply| Referred::of(others(map, context.boot)).backups_wanted;
    let mut seen = 0;
    loop {
        seen = changed(context, seen, wanted).await;
        if context.works() {
            context.backups.catch_up().await;
            tokio::time::sleep(GATHER.min(context.settings.garbage_interval)).await;
        }
    }
}

async fn collect_next(context: &JanitorContext, round: &Mutex<GarbageRound>) {
    let shards = std::mem::take(&mut round.lock().next);
    let now = context.now();
    let map = &context.map.get();
    let promises = &context.backups.promises(map);
    let of_shard = |shard: ShardId| async move {
        let horizon = if DestructiveWork::Erasure.waits(map) {
            // The shard lists no garbage for this default cutoff (horizon), but still reports whether it may
            // have lost shared references.
            Some(pb::GarbageHorizon::default())
        } else if context.is_chosen(map) {
            promises.as_ref().map(|promises| promises.horizon(shard.into(), now))
        } else {
            Some(horizon::published(backups::report(map), shard.into(), now))
        };
        if let Err(error) = collect(context, shard, horizon, round).await {
            tracing::debug!(%shard, %error, "garbage not collected yet");
        }
    };
    stream::iter(shards).for_each_concurrent(SHARDS_IN_FLIGHT, of_shard).await;
}

/// Erases the blocks and releases the shared references that a shard lists as garbage.
async fn collect(
    context: &JanitorContext,
    shard: ShardId,
    horizon: Option<pb::GarbageHorizon>,
    round: &Mutex<GarbageRound>,
) -> Result<(), ClientError> {
    round.lock().waiting.remove(&shard);
    let mut after = InodeId::NULL;
    loop {
        let op = pb::ListGarbage { after_file: after.0, limit: PAGE, with_loans: true, horizon };
        let page = context.upkeep.garbage_of_shard(shard, op).await?;
        round.lock().marked.extend(page.has_marked.then_some(shard));
        round.lock().backed_up.extend(page.is_waiting.then_some(shard));
        round.lock().is_unsure |= page.loans_unsure_since != 0;
        let Some(last) = last_file(&page) else { return Ok(()) };
        after = last;
        return_loans(context, shard, &page.loans, round).await?;
        let disks = match disks_of(context, &page.blocks).await {
            Ok(disks) => disks,
            Err(error) => {
                tracing::debug!(%shard, %error, "garbage not collected yet: cannot get the list of disks");
                return Ok(());
            }
        };
        let sorted = TriagedGarbage::of(page.blocks, &disks);
        if sorted.read_only > 0 {
            *round.lock().waiting.entry(shard).or_default() += sorted.read_only;
        }
        let erased = erase(context, sorted).await;
        // Entries without a block service stand for spans without blocks, or are only deferred.
        let count = erased.iter().filter(|block| block.block_service != 0).count() as u64;
        context.upkeep.forget_garbage(shard, erased).await?;
        round.lock().erased += count;
        if !page.more {
            return Ok(());
        }
    }
}

/// Releases the references to shared data that a shard has listed as garbage, skipping those whose source
/// file is on a shard that does not reply.
async fn return_loans(
    context: &JanitorContext,
    listed_by: ShardId,
    loans: &[pb::GarbageLoan],
    round: &Mutex<GarbageRound>,
) -> Result<(), ClientError> {
    for Return { shard, op, forget } in returns(loans) {
        if round.lock().failed.contains(&shard) {
            continue;
        }
        match context.upkeep.return_loans(shard, op).await {
            Ok(purged) => {
                round.lock().next.extend((purged > 0).then_some(shard));
                context.upkeep.forget_loans(listed_by, forget).await?;
            }
            Err(error) => {
                tracing::debug!(%shard, %error, "shared references not released yet");
                round.lock().failed.insert(shard);
            }
        }
    }
    Ok(())
}

/// Returns a disk list that covers these blocks. An unknown disk may be permanently gone, or newer than the
/// local map. In that case a map is requested after the blocks were listed, so that it has every disk that
/// they may be on.
async fn disks_of(context: &JanitorContext, blocks: &[pb::GarbageBlock]) -> Result<Disks, RegistryCallError> {
    let disks = context.disks();
    let all = blocks.iter().all(|block| disks.knows(BlockServiceId(block.block_service)));
    if all { Ok(disks) } else { Ok(Disks::of(&context.registry.map(false).await?)) }
}

/// Garbage, sorted by what can be done with it now.
#[derive(Debug, Default)]
struct TriagedGarbage {
    /// Blocks on disks that are gone, which need not be erased.
    gone: Vec<pb::ErasedBlock>,
    ask: Vec<pb::GarbageBlock>,
    /// Number of blocks on read-only disks. Blocks on offline disks also wait, but are not counted.
    read_only: u64,
}

impl TriagedGarbage {
    fn of(blocks: Vec<pb::GarbageBlock>, disks: &Disks) -> TriagedGarbage {
        let mut sorted = TriagedGarbage::default();
        for block in blocks {
            match gate::disposal(BlockServiceId(block.block_service), disks) {
                Disposal::Erase => sorted.ask.push(block),
                Disposal::Forget => sorted.gone.push(erased(&block, Bytes::new())),
                Disposal::Wait => {}
                Disposal::WaitForWrites => sorted.read_only += 1,
            }
        }
        sorted
    }
}

/// Erases the blocks on the disks that respond.
async fn erase(context: &JanitorContext, sorted: TriagedGarbage) -> Vec<pb::ErasedBlock> {
    let TriagedGarbage { mut gone, ask: asked, .. } = sorted;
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
        let sorted = TriagedGarbage::of([0, 1, 2, 2, 3, 4, 5].map(block).to_vec(), &disks);
        let asked = sorted.ask.iter().map(|block| block.block_service).collect::<Vec<_>>();
        let gone = sorted.gone.iter().map(|block| block.block_service).collect::<Vec<_>>();
        assert_eq!((asked, gone, sorted.read_only), (vec![1], vec![0, 4, 5], 2));
    }
}
