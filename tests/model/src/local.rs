//! Removal of empty directories by a shard on its own, concurrently with the transactions.

use crate::Protocol;
use crate::Weakness::{RemoveLocked, RemoveNotOwned, RemoveWithLocked};
use crate::dead::Death;
use crate::scenario::Removal;
use crate::state::{Edge, Reply, State, bit, has};

impl Protocol {
    /// Returns whether the shard would remove the directory now. If not, the shard refuses and nothing
    /// changes.
    pub(crate) fn may_remove(&self, state: &State, removal: usize) -> bool {
        let Removal { target, edge, .. } = self.scenario.removals[removal];
        let parent = self.scenario.parent(edge);
        let at = state.edges[usize::from(edge)];
        let locked = at.locked_by.is_some() && !self.is(RemoveLocked);
        let owned = state.owner[usize::from(target)] == Some(parent) || self.is(RemoveNotOwned);
        let counts =
            |edge: &Edge| edge.target.is_some() && (edge.locked_by.is_none() || !self.is(RemoveWithLocked));
        let mut inside =
            self.scenario.edges.iter().zip(&state.edges).filter(|(name, _)| name.parent == target);
        !has(state.removals, removal)
            && (at.target == Some(target) && !locked && owned)
            && (state.can_change(parent) && state.can_change(target))
            && !inside.any(|(_, edge)| counts(edge))
    }

    /// Removes the directory, updating its name, owner and dead entry atomically.
    pub(crate) fn remove(&self, state: &mut State, removal: usize) {
        let Removal { target, edge, death } = self.scenario.removals[removal];
        for transaction in 0..state.begun {
            let into_it = self.scenario.new_parents(transaction).contains(&target);
            if into_it && self.reasons(state, transaction).contains(&Reply::Loop) {
                state.was_loop |= bit(transaction);
            }
        }
        state.removals |= bit(removal);
        state.owner[usize::from(target)] = None;
        state.edges[usize::from(edge)] = Edge::default();
        state.deaths[usize::from(death)] = Death::Owned(None);
    }
}
