//! A FIFO queue of groups.

use crate::storage::GroupId;

/// A FIFO queue of groups without duplicates. A store has a few hundred groups at most.
#[derive(Debug, Default)]
pub(crate) struct GroupQueue(Vec<GroupId>);

impl GroupQueue {
    /// Appends a group. A group that is already queued keeps its position.
    pub(crate) fn insert(&mut self, id: GroupId) {
        if !self.0.contains(&id) {
            self.0.push(id);
        }
    }

    pub(crate) fn remove(&mut self, id: GroupId) {
        self.0.retain(|&waiting| waiting != id);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(GroupId) -> bool) {
        self.0.retain(|&id| keep(id));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.0.iter().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reinserting_a_queued_group_keeps_its_position() {
        let mut queue = GroupQueue::default();
        for id in [7, 3, 5, 3, 7] {
            queue.insert(GroupId(id));
        }
        queue.remove(GroupId(7));
        queue.insert(GroupId(7));
        assert_eq!(queue.iter().collect::<Vec<_>>(), [3, 5, 7].map(GroupId));
        queue.retain(|id| id == GroupId(5));
        assert!(!queue.is_empty());
    }
}
