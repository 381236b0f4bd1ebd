//! The membership of a raft group: the metadata daemons (stores) that replicate it.

use eggs_proto::{StoreId, pb};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType};

use crate::storage::StorageError;

/// The members of a group as of a log index. `voters` and `learners` are sorted and disjoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: Vec<StoreId>,
    pub learners: Vec<StoreId>,
    /// Index of the entry that established this membership, or 0 if it is the group's initial membership.
    pub index: u64,
}

impl Membership {
    /// Returns the initial membership of a group with these voters.
    pub fn founding(voters: &[StoreId]) -> Self {
        let mut voters = voters.to_vec();
        voters.sort_unstable();
        voters.dedup();
        Membership { voters, learners: Vec::new(), index: 0 }
    }

    pub fn contains(&self, store: StoreId) -> bool {
        self.voters.contains(&store) || self.learners.contains(&store)
    }

    /// Returns all members: first the voters, then the learners.
    pub fn members(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns the number of voters that form a quorum.
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Applies an entry to the membership. Entries other than membership changes have no effect.
    pub(crate) fn change(&mut self, entry: &Entry) -> Result<(), StorageError> {
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            return Ok(());
        }
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .map_err(|error| StorageError::damaged(format!("entry {}: {error}", entry.index)))?;
        for single in &change.changes {
            let store = StoreId(single.node_id);
            self.voters.retain(|&voter| voter != store);
            self.learners.retain(|&learner| learner != store);
            match single.get_change_type() {
                ConfChangeType::AddNode => self.voters.push(store),
                ConfChangeType::AddLearnerNode => self.learners.push(store),
                ConfChangeType::RemoveNode => {}
            }
        }
        self.voters.sort_unstable();
        self.learners.sort_unstable();
        self.index = entry.index;
        Ok(())
    }

    pub(crate) fn from_conf(conf: &ConfState, index: u64) -> Self {
        let sorted = |ids: &[u64]| {
            let mut ids: Vec<StoreId> = ids.iter().copied().map(StoreId).collect();
            ids.sort_unstable();
            ids
        };
        Membership { voters: sorted(&conf.voters), learners: sorted(&conf.learners), index }
    }

    pub(crate) fn to_conf(&self) -> ConfState {
        let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
        ConfState { voters: ids(&self.voters), learners: ids(&self.learners), ..ConfState::default() }
    }
}

impl From<&Membership> for pb::Membership {
    fn from(membership: &Membership) -> Self {
        let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
        pb::Membership {
            voters: ids(&membership.voters),
            learners: ids(&membership.learners),
            index: membership.index,
        }
    }
}

impl From<&pb::Membership> for Membership {
    fn from(stored: &pb::Membership) -> Self {
        let ids = |stores: &[u64]| stores.iter().copied().map(StoreId).collect();
        Membership { voters: ids(&stored.voters), learners: ids(&stored.learners), index: stored.index }
    }
}
