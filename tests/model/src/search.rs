//! Searches every state that a model can reach, breadth first, and finds the shortest trace to a bad one.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::{Debug, Write as _};
use std::hash::Hash;

use crate::violation::{Check, Violation};

/// A state machine whose states can be searched.
pub trait Model {
    type State: Clone + Eq + Hash + Debug;
    type Action: Copy + Debug;

    fn first(&self) -> Self::State;
    /// Returns all actions that may happen next.
    fn actions(&self, state: &Self::State) -> Vec<Self::Action>;
    fn after(&self, state: &Self::State, action: Self::Action) -> Self::State;
    /// # Errors
    /// Returns a violation if `state` breaks an invariant that must hold in every state.
    fn always(&self, state: &Self::State) -> Result<(), Violation>;
    /// Returns whether a run may end in a state with these `actions`. Optional actions, such as a crash, do
    /// not count as pending.
    fn is_end(&self, actions: &[Self::Action]) -> bool;
    /// # Errors
    /// Returns a violation if `state` breaks an invariant that must hold at the end of a run.
    fn at_the_end(&self, state: &Self::State) -> Result<(), Violation>;
}

/// The result of a search.
#[derive(Debug, Clone)]
pub struct SearchResult {
    pub states: usize,
    /// The length of the longest of all shortest traces.
    pub depth: usize,
    pub ends: usize,
    /// The violation that was found, if any, with the actions that led to it.
    pub counterexample: Option<Violation>,
}

/// Searches all states, stopping at the first violation.
///
/// If `always` holds in every state, `at_the_end` holds in every end state, and no state leads back to
/// itself, then every run terminates correctly. This rules out deadlocks and endless waits without assuming
/// fairness.
///
/// # Panics
/// Panics if there are more than `states_max` states.
pub fn search<M: Model>(model: &M, states_max: usize) -> SearchResult {
    let first = model.first();
    let mut search = Search { parents: vec![None], edges: Vec::new(), ends: 0 };
    let mut known = HashMap::from([(first.clone(), 0usize)]);
    let mut level = vec![(0usize, first)];
    let mut depth = 0;
    while !level.is_empty() {
        let mut next = Vec::new();
        for (at, state) in level {
            let actions = model.actions(&state);
            let end = model.is_end(&actions);
            search.ends += usize::from(end);
            let end = if end { model.at_the_end(&state) } else { Ok(()) };
            if let Err(wrong) = model.always(&state).and(end) {
                return search.found(depth, Some(trace(model, &search.parents, at, &wrong)));
            }
            for action in actions {
                let after = model.after(&state, action);
                let to = search.parents.len();
                match known.entry(after) {
                    Entry::Occupied(entry) => search.edges.push((at as u32, *entry.get() as u32)),
                    Entry::Vacant(entry) => {
                        next.push((to, entry.key().clone()));
                        entry.insert(to);
                        search.edges.push((at as u32, to as u32));
                        search.parents.push(Some((at, action)));
                    }
                }
            }
        }
        assert!(search.parents.len() <= states_max, "more than {states_max} states");
        level = next;
        depth += 1;
    }
    let endless = Check::Terminates.violated("a run that never ends");
    let cycle = search.cycle().map(|at| trace(model, &search.parents, at, &endless));
    search.found(depth, cycle)
}

#[derive(Debug)]
struct Search<A> {
    /// For each state, the state and the action that first led to it.
    parents: Vec<Option<(usize, A)>>,
    edges: Vec<(u32, u32)>,
    ends: usize,
}

impl<A> Search<A> {
    fn found(&self, depth: usize, counterexample: Option<Violation>) -> SearchResult {
        SearchResult { states: self.parents.len(), depth, ends: self.ends, counterexample }
    }

    /// Finds a state that is on a cycle or reachable from one, by repeatedly removing states without incoming
    /// edges. Any state that remains qualifies.
    fn cycle(&self) -> Option<usize> {
        let mut coming = vec![0u32; self.parents.len()];
        let mut starts = vec![0u32; self.parents.len() + 1];
        for &(from, to) in &self.edges {
            coming[to as usize] += 1;
            starts[from as usize + 1] += 1;
        }
        for at in 1..starts.len() {
            starts[at] += starts[at - 1];
        }
        // States are numbered level by level, and their edges are pushed in that order.
        debug_assert!(self.edges.is_sorted_by_key(|&(from, _)| from));
        let mut free: Vec<usize> = (0..coming.len()).filter(|&at| coming[at] == 0).collect();
        while let Some(at) = free.pop() {
            for &(_, to) in &self.edges[starts[at] as usize..starts[at + 1] as usize] {
                coming[to as usize] -= 1;
                if coming[to as usize] == 0 {
                    free.push(to as usize);
                }
            }
        }
        coming.iter().position(|&left| left > 0)
    }
}

fn trace<M: Model>(
    model: &M,
    parents: &[Option<(usize, M::Action)>],
    mut at: usize,
    wrong: &Violation,
) -> Violation {
    let mut actions = Vec::new();
    while let Some((parent, action)) = parents[at] {
        actions.push(action);
        at = parent;
    }
    let mut state = model.first();
    let mut text = format!("{}\n", wrong.message);
    for action in actions.into_iter().rev() {
        state = model.after(&state, action);
        let _ = writeln!(text, "  {action:?}");
    }
    let _ = writeln!(text, "  {state:?}");
    wrong.check.violated(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model that counts from 0 to 9 in steps of one or two. If `back` is set, it can also jump from 7 to
    /// 3.
    struct Steps {
        bad: u8,
        back: bool,
    }

    impl Model for Steps {
        type State = u8;
        type Action = u8;

        fn first(&self) -> u8 {
            0
        }

        fn actions(&self, &state: &u8) -> Vec<u8> {
            let mut actions: Vec<u8> = [1, 2].into_iter().filter(|step| state + step <= 9).collect();
            if self.back && state == 7 {
                actions.push(252);
            }
            actions
        }

        fn after(&self, state: &u8, action: u8) -> u8 {
            state.wrapping_add(action)
        }

        fn always(&self, &state: &u8) -> Result<(), Violation> {
            if state == self.bad { Err(Check::NoLoop.violated("bad")) } else { Ok(()) }
        }

        fn is_end(&self, actions: &[u8]) -> bool {
            actions.is_empty()
        }

        fn at_the_end(&self, &state: &u8) -> Result<(), Violation> {
            if state == 9 { Ok(()) } else { Err(Check::Finishes.violated("stuck")) }
        }
    }

    #[test]
    fn search_visits_all_states_and_finds_shortest_traces_and_cycles() {
        let all = search(&Steps { bad: 20, back: false }, 100);
        assert_eq!((all.states, all.ends, all.counterexample), (10, 1, None));
        let bad = search(&Steps { bad: 5, back: false }, 100).counterexample.unwrap();
        assert_eq!(bad.message.lines().count(), 5, "{bad:?}");
        let cycle = search(&Steps { bad: 20, back: true }, 100).counterexample.unwrap();
        assert_eq!(cycle.check, Check::Terminates);
    }
}
