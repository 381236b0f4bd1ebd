//! Depth-first search through all reachable states, visiting each once.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::judge;
use super::state::{Action, State};
use crate::world::code;
use crate::world::model::Model;

/// Maximum length of a run. A longer run is assumed not to terminate.
const DEPTH_MAX: usize = 2000;

/// Statistics of an exploration.
#[derive(Debug, Default)]
pub struct Explored {
    pub states: u64,
    pub transitions: u64,
    /// The number of final states.
    pub ends: u64,
    /// How often each reply code was seen in the final states.
    pub codes: BTreeMap<u32, u64>,
}

impl Explored {
    pub fn add(&mut self, other: &Explored) {
        self.states += other.states;
        self.transitions += other.transitions;
        self.ends += other.ends;
        for (code, count) in &other.codes {
            *self.codes.entry(*code).or_default() += count;
        }
    }
}

/// The actions that led to the current state. They are printed when a check fails.
#[derive(Debug, Default)]
struct ActionTrace {
    calls: String,
    steps: Vec<(Action, Rc<str>)>,
}

impl Drop for ActionTrace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}, the way there:", self.calls);
            for (n, (action, what)) in self.steps.iter().enumerate() {
                eprintln!("{n:3} {action:?} {what}");
            }
        }
    }
}

/// Explores all runs from `state`.
pub fn explore(names: &[&str], state: State) -> Explored {
    let before = Model::of(&state.shards);
    let way = ActionTrace { calls: names.join(" | "), steps: Vec::new() };
    let mut search = Search { before, seen: BTreeSet::new(), way, explored: Explored::default() };
    search.visit(state);
    search.explored
}

struct Search {
    before: Model,
    seen: BTreeSet<u64>,
    way: ActionTrace,
    explored: Explored,
}

impl Search {
    fn visit(&mut self, state: State) {
        if !self.seen.insert(state.hash()) {
            return;
        }
        self.explored.states += 1;
        assert!(self.way.steps.len() < DEPTH_MAX, "it does not end");
        judge::instant(&state);
        if state.is_over() {
            judge::end(&state, &self.before);
            self.explored.ends += 1;
            for answer in state.calls.iter().filter_map(|call| call.answer.as_ref()) {
                *self.explored.codes.entry(code(answer)).or_default() += 1;
            }
            let mut state = state;
            state.come_too_late();
            return;
        }
        let actions = state.actions();
        let last = actions.len().checked_sub(1).expect("nothing can happen, and it is not over");
        let mut state = Some(state);
        for (n, &action) in actions.iter().enumerate() {
            // Copying a driver is expensive, so the last action takes the state itself.
            let next = if n == last { state.take() } else { state.clone() };
            let mut next = next.expect("taken at last");
            self.way.steps.push((action, next.describe(action)));
            self.explored.transitions += 1;
            next.act(action);
            self.visit(next);
            self.way.steps.pop();
        }
    }
}
