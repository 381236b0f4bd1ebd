//! Decides for which directories to request a write delegation (hold). A delegation costs one write, and its
//! lease a few more, so a single change does not trigger a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId};

use super::holder::ShardHolder;
use super::{Holds, REMEMBERED_MAX, scope};

/// A write delegation is requested for a directory once it has had this many changes within [`BURST`].
const CHANGES_BEFORE: u32 = 3;
const BURST: Duration = Duration::from_secs(1);
/// Maximum number of shards on which the client has write delegations at the same time.
const HOLDERS_MAX: usize = 32;
/// Maximum number of directories that are remembered as created by this client. Beyond it, all are forgotten.
const OWN_MAX: usize = 1 << 16;

/// A new directory stays private while the client keeps creating files in it at most this far apart. During a
/// longer pause it has no write delegation, so the client would not notice that others have begun to use it.
const PRIVATE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The directory, or group of directories, for which recent changes are counted to decide whether to request
/// a write delegation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ActivityKey {
    Directory(InodeId),
    /// All directories that this client created on a shard, counted together. Counting them separately would
    /// miss git, which fills 256 directories in turn, each of them slowly.
    OwnDirectories(ShardId),
}

#[derive(Debug, Default)]
pub(super) struct DirectoryActivity {
    /// For each directory or group of directories, the number of recent changes and the time at which
    /// counting began.
    changes: BTreeMap<ActivityKey, (u32, Duration)>,
    /// Directories that this client has created, and that no other client has requested.
    own: BTreeSet<InodeId>,
    /// The own directories that are still private, each with the time of its last use.
    private: BTreeMap<InodeId, Duration>,
}

impl DirectoryActivity {
    pub fn disown(&mut self, directory: InodeId) {
        self.own.remove(&directory);
        self.private.remove(&directory);
    }

    /// Counts a change, and returns whether it is part of a burst.
    fn count(&mut self, counted: ActivityKey, now: Duration) -> bool {
        if self.changes.len() >= REMEMBERED_MAX {
            self.changes.clear();
        }
        let (changes, since) = self.changes.entry(counted).or_insert((0, now));
        if now > *since + BURST {
            *changes = 0;
            *since = now;
        }
        *changes += 1;
        *changes >= CHANGES_BEFORE
    }
}

impl Holds {
    /// Records that this client has created a directory. Other clients are unlikely to use that directory
    /// soon, so a write delegation is requested for it more readily.
    pub fn note_own_directory(&mut self, directory: InodeId) {
        let own = &mut self.shared.activity.own;
        if own.len() >= OWN_MAX {
            own.clear();
        }
        own.insert(directory);
    }

    /// Records that this client has just created a directory, which no other client can be using yet.
    pub fn note_private_directory(&mut self, directory: InodeId, now: Duration) {
        let private = &mut self.shared.activity.private;
        if private.len() >= OWN_MAX {
            private.clear();
        }
        private.insert(directory, now);
    }

    /// Records a use of a directory, and returns whether it is private: this client has created it, has kept
    /// using it since, and has not seen another client ask for it.
    pub fn use_private_directory(&mut self, directory: InodeId, now: Duration) -> bool {
        let used_at = self.shared.activity.private.get_mut(&directory);
        let Some(used_at) = used_at.filter(|used_at| now <= **used_at + PRIVATE_PAUSE_MAX) else {
            return false;
        };
        *used_at = now;
        true
    }

    /// Returns the directories in which a write delegation (hold) would make changes like `op` faster.
    pub(super) fn worth_holding(&self, op: &Op, defers: bool) -> Vec<InodeId> {
        let own = scope::worth_holding_if_own(op).filter(|it| self.shared.activity.own.contains(it));
        scope::worth_holding(op, defers).chain(own).collect()
    }

    pub(super) fn take_if_busy(&mut self, directory: InodeId, now: Duration) {
        let shard = directory.shard();
        let holder = self.holders.get(&shard);
        let is_contended = self.shared.contended.get(&directory).is_some_and(|&until| now < until);
        let is_special = directory == InodeId::ROOT || !directory.is_directory() || directory.is_anchor();
        if is_special
            || is_contended
            || now < self.shared.paused_until
            || holder.is_some_and(|it| it.has(directory))
        {
            return;
        }
        let is_own = self.shared.activity.own.contains(&directory);
        let counted =
            if is_own { ActivityKey::OwnDirectories(shard) } else { ActivityKey::Directory(directory) };
        let is_busy = self.shared.activity.count(counted, now);
        // If the client already has a lease on this shard, requesting another write delegation costs no more
        // than sending a change.
        let is_worth_it = is_busy || (holder.is_some() && (self.shared.defers_in(directory, now) || is_own));
        if is_worth_it && (holder.is_some() || self.holders.len() < HOLDERS_MAX) {
            let shared = &mut self.shared;
            let holder = self.holders.entry(shard).or_insert_with(|| ShardHolder::new(shard, now, shared));
            holder.take(directory, now, shared);
        }
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::InodeType;

    use super::*;

    #[test]
    fn directory_is_private_until_a_pause_or_another_client() {
        let [paused, shared, foreign] = [1, 2, 3].map(|n| InodeId::new(InodeType::Directory, ShardId(1), n));
        let mut holds = Holds::new(String::new(), 1, false);
        holds.note_private_directory(paused, Duration::ZERO);
        holds.note_private_directory(shared, Duration::ZERO);
        holds.shared.mark_contended(shared, Duration::ZERO);
        assert!(!holds.use_private_directory(shared, Duration::ZERO));
        assert!(!holds.use_private_directory(foreign, Duration::ZERO));
        for (pauses, is_private) in [(1, true), (2, true), (4, false), (4, false)] {
            assert_eq!(holds.use_private_directory(paused, pauses * PRIVATE_PAUSE_MAX), is_private);
        }
    }
}
