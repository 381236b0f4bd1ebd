//! A janitor's exchange with the registry about its share and about which disks are empty.
//!
//! Shares change constantly, because janitors crash, are partitioned, wait for shards, and occasionally
//! report that they are stuck. Whenever a janitor or the map reports a disk as empty, no span may still have
//! a block that was on that disk before the first search (JA-11, RG-29). Later blocks do not count, because a
//! shard with an old map may still place them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use eggs_janitor_core::share::Search;
use eggs_janitor_core::{Disks, Presence, Share, SpanKey};
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::{BlockServiceId, InodeId, ShardId, pb};
use eggs_shuckle_core::repairs::{Emptying, emptying};
use rand::Rng;

use super::calls::{Calls, GaveUp};
use super::workload::Common;
use crate::bug::Bug;
use crate::kernel::SECOND;
use crate::violation::Check;

/// The timeout for a call.
const PATIENCE: u64 = 3 * SECOND;
/// The percentage of heartbeats that report the janitor as stuck.
const STUCK: u32 = 5;
/// The page size, small enough that most listings have several pages.
const PAGE: u32 = 3;

/// Disks with at most this many blocks are searched even if they are not being drained, because some share
/// has nothing on them. A disk that is being drained is in that state only briefly.
const FEW_BLOCKS: usize = 8;

/// Maps a block id to the span that contains the block.
type Blocks = BTreeMap<u64, SpanKey>;

/// Whether garbage prevents a disk from counting as empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Garbage {
    Ignored,
    Counts,
}

/// Blocks that were seen in spans before any janitor searched their disks to empty them.
#[derive(Debug, Default)]
pub(crate) struct ObservedBlocks {
    blocks: RefCell<BTreeMap<BlockServiceId, Blocks>>,
    searched: RefCell<BTreeSet<BlockServiceId>>,
}

impl ObservedBlocks {
    /// Removes and returns the blocks recorded for a disk, so that each block is checked only once.
    fn take(&self, disk: BlockServiceId) -> Blocks {
        self.blocks.borrow_mut().remove(&disk).unwrap_or_default()
    }

    /// Forgets all recorded blocks, because a restore has brought back different spans.
    pub fn forget(&self) {
        self.blocks.take();
    }

    pub fn note(&self, file: InodeId, span: &pb::Span) {
        for block in span.blocks.iter().flat_map(|blocks| &blocks.blocks) {
            let disk = BlockServiceId(block.block_service);
            let key = SpanKey { file, offset: span.offset };
            if !self.searched.borrow().contains(&disk) {
                self.blocks.borrow_mut().entry(disk).or_default().insert(block.block, key);
            }
        }
    }
}

pub(crate) struct Member {
    pub calls: Calls,
    pub common: Rc<Common>,
    pub host: String,
    pub share: Rc<Cell<Share>>,
}

impl Member {
    /// Runs the heartbeat loop. This task runs concurrently with the janitor's rounds and is dropped with
    /// them.
    pub async fn run(self) {
        let boot = self.calls.port.random(Rng::next_u64).max(1);
        let mut tasks = Vec::new();
        loop {
            let report = pb::RegisterJanitor {
                boot,
                host: self.host.clone(),
                address: "127.0.0.1:5005".to_owned(),
                share: Some(self.share.get().into()),
                stuck: self.calls.port.chance(STUCK),
                tasks: tasks.clone(),
                ..Default::default()
            };
            let _ = self.calls.registry(Op::RegisterJanitor(report), self.until()).await;
            let map = self.calls.registry(Op::Map(pb::ClusterMap::default()), self.until()).await;
            if let Ok(RegistryAnswer::Map(map)) = map {
                self.share.set(Share::of(&map, boot));
                tasks = self.search_all(&map).await;
            }
            self.calls.port.sleep(SECOND).await;
        }
    }

    fn until(&self) -> u64 {
        self.calls.port.now() + PATIENCE
    }

    async fn search_all(&self, map: &pb::ClusterMapReply) -> Vec<pb::JanitorTask> {
        let witnessed = &self.common.witnessed;
        for (disk, _) in emptying(map).into_iter().filter(|(_, state)| *state == Emptying::Empty) {
            let disk = BlockServiceId(disk.id);
            self.check_empty(disk, witnessed.take(disk), "the map").await;
        }
        let few = (witnessed.blocks.borrow().iter())
            .filter(|(_, blocks)| blocks.len() <= FEW_BLOCKS && self.share.get().is_first())
            .min_by_key(|(_, blocks)| blocks.len())
            .map(|(&disk, blocks)| (disk, blocks.clone()));
        if let Some((disk, blocks)) = few
            && self.search(disk, Garbage::Ignored).await.0.is_empty()
        {
            self.check_empty(disk, blocks, &self.host).await;
        }
        let mut tasks = Vec::new();
        for disk in Disks::of(map).to_be_emptied() {
            witnessed.searched.borrow_mut().insert(disk);
            let (search, spans_total) = self.search_drained(disk, Disks::of(map).presence(disk)).await;
            if search.is_empty() {
                self.check_empty(disk, witnessed.take(disk), &self.host).await;
            }
            tasks.push(pb::JanitorTask {
                kind: pb::JanitorTaskKind::JanitorTaskRepair.into(),
                about: disk.0,
                spans_total,
                least_redundancy: if search.is_empty() { NOTHING_AT_RISK } else { 0 },
                ..Default::default()
            });
        }
        tasks
    }

    /// Searches a disk that is being drained. A working disk is not empty while its garbage is waiting for a
    /// backup (BK-2).
    async fn search_drained(&self, disk: BlockServiceId, presence: Presence) -> (Search, u64) {
        let cluster = &self.calls.port.cluster;
        let cut = self.common.backups.borrow().latest_on_disks(cluster.id, self.common.bucket_id());
        // A shard lists all its garbage only from level 4 on. The real janitor waits longer than the upgrade
        // takes.
        let is_raised = self.common.raised_at.get().is_some();
        let Some(cut) = cut.filter(|_| is_raised && presence == Presence::Here) else {
            return self.search(disk, Garbage::Ignored).await;
        };
        let garbage =
            if cluster.bug == Some(Bug::EmptyTooEarly) { Garbage::Ignored } else { Garbage::Counts };
        let (search, own) = self.search(disk, garbage).await;
        if search.is_empty()
            && let Err(what) = self.common.backups.borrow().allow_removal(&cut, disk)
        {
            self.common.history.borrow_mut().fail(Check::Horizon, what);
        }
        (search, own)
    }

    /// Searches all shards for files on a disk. Also returns how many of those files belong to this janitor's
    /// share.
    async fn search(&self, disk: BlockServiceId, garbage: Garbage) -> (Search, u64) {
        let mut search = Search::new(self.share.get());
        let mut own = 0;
        for shard in ShardId::all().take(self.common.shards) {
            match self.search_in(disk, shard, garbage, &mut search).await {
                Ok(more) => own += more,
                Err(GaveUp) => search.doubt(),
            }
        }
        (search, own)
    }

    async fn search_in(
        &self,
        disk: BlockServiceId,
        shard: ShardId,
        garbage: Garbage,
        search: &mut Search,
    ) -> Result<u64, GaveUp> {
        let mut after_file = 0;
        let mut own = 0;
        while search.lists(shard) {
            let op = Read::ListServiceFiles(pb::ListServiceFiles {
                block_service: disk.0,
                after_file,
                limit: PAGE,
                with_reserved: false,
            });
            let Ok(ShardAnswer::ListServiceFiles(page)) = self.calls.read(shard, op, self.until()).await?
            else {
                return Err(GaveUp);
            };
            for file in &page.files {
                after_file = file.file;
                if garbage == Garbage::Counts && file.expired && !file.published {
                    search.doubt();
                }
                if self.calls.port.cluster.bug == Some(Bug::ShareIsDisk)
                    && !self.share.get().has_some_of(file)
                {
                    continue;
                }
                own += u64::from(search.reads(file) && search.takes(file, 0));
            }
            if !page.more {
                break;
            }
        }
        Ok(own)
    }

    /// Checks that the blocks that were on a disk are no longer in their spans.
    async fn check_empty(&self, disk: BlockServiceId, blocks: Blocks, by: &str) {
        for (block, SpanKey { file, offset }) in blocks {
            let op = pb::GetSpans { file: file.0, offset, limit: 1, in_writing: false, knows_pieces: true };
            let Ok(reply) = self.calls.spans(op, self.until()).await else { continue };
            let mut blocks =
                reply.spans.iter().flat_map(|span| &span.blocks).flat_map(|blocks| &blocks.blocks);
            if blocks.any(|there| there.block == block && there.block_service == disk.0) {
                let what = format!("{by} calls disk {disk} empty, and {file} has block {block:#x} there");
                self.common.history.borrow_mut().fail(Check::Repair, what);
            }
        }
    }
}
