//! What a shard does by itself beside the transactions: it removes empty directories.

use crate::Protocol;
use crate::Weakness::{RemoveLocked, RemoveNotOwned, RemoveWithLocked};
use crate::dead::Death;
use crate::scenario::Removal;
use crate::state::{Edge, Reply, State, bit, has};

impl Protocol {
    /// Whether the shard would remove the directory now. Otherwise it refuses, and nothing changes.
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

    /// The name, the owner and the death change at one moment.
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
