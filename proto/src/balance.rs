//! Chooses the shard for a new directory. Usually this is the parent's shard, so that a single shard can
//! handle the operations within a tree.
//!
//! A shard that is full enough gets no new trees ([`has_enough`]), and the subdirectories of some directories
//! are distributed round-robin ([`SPREAD`]). The leader of the parent's shard knows its own weight and the
//! mean weight of all shards, and decides whether a new directory stays. Otherwise the coordinator chooses
//! the shard ([`Balance`]). A decision based on stale data only costs time.

use crate::limits::{SHARDS, SKIPPED_NUMBERS};
use crate::{InodeId, ShardId, pb};

/// Name of the extended attribute that distributes a directory's subdirectories over all shards round-robin.
/// Subdirectories do not inherit the attribute, and copies do not get it. The root behaves this way without
/// the attribute.
pub const SPREAD: &[u8] = b"eggs.spread";
/// A shard may always accept new trees up to this weight (a weighted count of its inodes), however light the
/// other shards are.
const WEIGHT_ALLOWANCE: u64 = 49_152;
/// Number of files and symlinks that weigh as much as one directory.
const FILES_PER_WEIGHT_UNIT: u64 = 16;

/// Computes a shard's weight from its counters. Deleted inodes count until they are purged or collected.
pub fn weight(meta: &pb::ShardMetaRow) -> u64 {
    let made = |next: u64| next.saturating_sub(1) % SKIPPED_NUMBERS;
    let directories = made(meta.next_directory).saturating_sub(meta.gone_directories);
    let files = made(meta.next_file) + made(meta.next_symlink);
    directories + files.saturating_sub(meta.gone_files) / FILES_PER_WEIGHT_UNIT
}

/// Returns the mean weight of all shards whose leader is known.
pub fn mean(map: &pb::ClusterMapReply) -> u64 {
    let known = shards(map).filter(|(_, place)| place.leader != 0);
    let (count, sum) =
        known.fold((0u64, 0u64), |(count, sum), (_, place)| (count + 1, sum.saturating_add(place.weight)));
    sum.checked_div(count).unwrap_or(0)
}

/// Returns the shards that can accept a directory.
fn shards(map: &pb::ClusterMapReply) -> impl Iterator<Item = (ShardId, &pb::GroupPlace)> {
    let alive = map.groups.iter().filter(|place| place.alive);
    alive.filter_map(|place| Some((ShardId::try_from(place.group).ok()?, place)))
}

/// Returns whether a shard is too heavy to accept new trees.
pub fn has_enough(weight: u64, mean: u64) -> bool {
    weight > most(mean)
}

fn most(mean: u64) -> u64 {
    WEIGHT_ALLOWANCE.max(mean.saturating_add(mean / 5))
}

/// The coordinator's view of the shards that can accept a directory.
#[derive(Debug, Clone, Default)]
pub struct Balance {
    /// The weights, indexed by shard number.
    weights: Vec<Option<u64>>,
    mean: u64,
}

impl Balance {
    pub fn from_map(map: &pb::ClusterMapReply) -> Balance {
        let mut balance = Balance { weights: vec![None; usize::from(SHARDS)], mean: mean(map) };
        for (shard, place) in shards(map) {
            let weight = if place.leader == 0 { balance.mean } else { place.weight };
            balance.weights[usize::from(shard.0)] = Some(weight);
        }
        balance
    }

    /// Accounts for new directories that the map does not include yet.
    pub fn add(&mut self, shard: ShardId, directories: u64) {
        if let Some(Some(weight)) = self.weights.get_mut(usize::from(shard.0)) {
            *weight = weight.saturating_add(directories);
        }
    }

    fn weight(&self, shard: ShardId) -> Option<u64> {
        self.weights.get(usize::from(shard.0)).copied().flatten()
    }

    fn alive(&self) -> impl Iterator<Item = (ShardId, u64)> {
        ShardId::all().filter_map(|shard| Some((shard, self.weight(shard)?)))
    }

    /// Chooses the shard for a new directory. Returns `None` if no shard can accept a directory now. `turn`
    /// must differ from call to call.
    pub fn choose(&self, parent: InodeId, placing: pb::Placing, turn: u64) -> Option<ShardId> {
        if parent == InodeId::ROOT || placing == pb::Placing::Spreads {
            return self.round_robin(turn);
        }
        self.alive().next()?;
        let here = parent.shard();
        // A parent shard with no known weight is down, and then the new entry in the parent has to wait for
        // that shard anyway.
        let has_room = self.weight(here).is_none_or(|weight| !has_enough(weight, self.mean));
        if has_room && placing != pb::Placing::Leaves {
            return Some(here);
        }
        self.elsewhere(here)
    }

    /// Returns the next shard in round-robin order, or the shard halfway around the ring from it if that
    /// shard is lighter.
    fn round_robin(&self, turn: u64) -> Option<ShardId> {
        let alive: Vec<(ShardId, u64)> = self.alive().collect();
        let at = |turn: u64| {
            let at = turn.checked_rem(alive.len() as u64)?;
            alive.get(usize::try_from(at).ok()?)
        };
        let (next, weight) = at(turn)?;
        let (half_way, its_weight) = at(turn.wrapping_add(alive.len() as u64 / 2))?;
        Some(if its_weight < weight { *half_way } else { *next })
    }

    /// Finds another shard with capacity for the tree that will grow below the new directory. All directories
    /// that leave the same shard search in the same order, so that siblings stay together.
    fn elsewhere(&self, here: ShardId) -> Option<ShardId> {
        // An odd step visits every shard exactly once.
        let step = here.0.wrapping_mul(2).wrapping_add(1);
        let mut order = (1..=u8::MAX).map(|n| ShardId(here.0.wrapping_add(n.wrapping_mul(step))));
        let most = most(self.mean) / 5 * 4;
        let found = order.find(|shard| self.weight(*shard).is_some_and(|weight| weight <= most));
        found.or_else(|| self.alive().min_by_key(|(_, weight)| *weight).map(|(shard, _)| shard))
    }
}
