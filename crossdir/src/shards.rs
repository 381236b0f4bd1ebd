//! The coordinator's view of the shards, and the client that sends steps to them.

use std::sync::Arc;

use eggs_crossdir_core::{Received, Room, place};
use eggs_daemon::registry::MapWatch;
use eggs_proto::balance::Balance;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::room::FullHosts;
use eggs_proto::{InodeId, ShardId, pb};
use eggs_replica::ShardClient;
use eggs_wire::{SLOW_HOST_MAX, entropy};
use parking_lot::{Mutex, MutexGuard};

/// Sends steps to the leaders of the shards. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ShardDispatcher {
    map: MapWatch,
    client: ShardClient,
    known: Arc<Mutex<ShardPlacementState>>,
}

#[derive(Debug, Default)]
struct ShardPlacementState {
    /// The latest cluster map that was processed.
    map: Arc<pb::ClusterMapReply>,
    /// The shards' directory counts according to the map, plus the directories placed since.
    balance: Balance,
    full: FullHosts,
    /// Counts the requests for new directories.
    turn: u64,
}

impl ShardDispatcher {
    pub(crate) fn new(map: MapWatch, client: ShardClient) -> Self {
        // Start the placement counter at a random value, so that the first shard chosen differs after each
        // restart.
        let known = ShardPlacementState { turn: entropy(), ..ShardPlacementState::default() };
        ShardDispatcher { map, client, known: Arc::new(Mutex::new(known)) }
    }

    /// Chooses the shard for the new directories of a request.
    pub(crate) fn place(&self, op: &CrossdirOp, placing: pb::Placing) -> Option<ShardId> {
        let known = &mut *self.known();
        let shard = place(op, placing, &mut known.balance, known.turn)?;
        known.turn = known.turn.wrapping_add(1);
        Some(shard)
    }

    /// Checks whether the metadata disks have free space for a request, by calling [`Room::of`] with the
    /// latest cluster map.
    pub(crate) fn room(&self, op: &CrossdirOp, shard: Option<ShardId>, is_full_here: bool) -> Room {
        Room::of(op, shard, &self.known().full, is_full_here)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        eggs_proto::backups::is_read_only(&self.map.get())
    }

    /// The feature level that the cluster has switched to.
    pub(crate) fn level(&self) -> u32 {
        self.map.get().level
    }

    pub(crate) fn has_quotas(&self) -> bool {
        self.map.get().has_quotas
    }

    pub(crate) fn has_object_locks(&self) -> bool {
        self.map.get().has_object_locks
    }

    pub(crate) async fn write(&self, shard: ShardId, op: pb::WriteOp) -> Received<pb::WriteResult> {
        self.call(shard, Op::Write(pb::Write { ops: vec![op], ..Default::default() })).await.write()
    }

    pub(crate) async fn stat(&self, inode: InodeId) -> Received<pb::StatReply> {
        self.call(inode.shard(), Op::Stat(pb::Stat { inode: inode.0, at: 0 })).await.stat()
    }

    async fn call(&self, shard: ShardId, op: Op) -> Received<Answer> {
        // The driver retries a step before this timeout expires, but still accepts the reply to an earlier
        // attempt.
        match self.client.call(shard, op, SLOW_HOST_MAX).await {
            Ok(Ok(answer)) => Received::Answer(answer),
            Ok(Err(error)) => Received::Refused(error),
            Err(why) => Received::Lost(why),
        }
    }

    /// Returns the placement state, updated to the latest map.
    fn known(&self) -> MutexGuard<'_, ShardPlacementState> {
        let map = self.map.get();
        let mut known = self.known.lock();
        if !Arc::ptr_eq(&known.map, &map) {
            known.balance = Balance::from_map(&map);
            known.full = FullHosts::from_map(&map);
            known.map = map;
        }
        known
    }
}
