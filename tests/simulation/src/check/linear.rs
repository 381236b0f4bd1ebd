//! Checks whether the history of one register is linearizable, using Wing and Gong's search (1993) with
//! Lowe's memoisation (2017), as popularised by Porcupine.
//!
//! The search knows only each operation's request, reply, and start and end times. It looks for one order of
//! all operations in which each takes effect at a single moment between its call and its reply. An operation
//! without a reply may take effect at any time after its call, or never.
//!
//! Two things keep the search small. Each edge and each mode is a separate register (linearizability is
//! local, Herlihy and Wing 1990). A read that matches the current value is ordered immediately, because that
//! changes no state.

use std::collections::BTreeSet;
use std::fmt::Debug;

/// The maximum number of states that one search may visit. Beyond this limit the search gives up and reports
/// that.
const SEARCH_STATES_MAX: usize = 200_000;

/// The value that an operation wrote to the register or read from it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RegisterAction<V, S> {
    Write(V),
    Read(S),
}

/// One operation on one register.
#[derive(Debug, Clone)]
pub(crate) struct Operation<V, S> {
    pub invoked: u64,
    /// When the operation returned, or `None` if it never did.
    pub returned: Option<u64>,
    pub act: RegisterAction<V, S>,
    /// Whether the operation is known to have taken effect.
    pub certain: bool,
    /// The operation's description in reports.
    pub name: String,
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LinearizabilityResult {
    Linearizable,
    /// No valid order exists. Holds the longest sequence that could be ordered, and the operations that could
    /// not follow it.
    Not {
        ordered: Vec<String>,
        stuck: Vec<String>,
    },
    TooLarge,
}

struct Search<'a, V, S> {
    operations: &'a [Operation<V, S>],
    fits: &'a dyn Fn(&S, V) -> bool,
    seen: BTreeSet<(Vec<u64>, V)>,
    order: Vec<usize>,
    best: Vec<usize>,
}

/// Searches for an order of all operations that are certain, beginning with the value `first`.
pub(crate) fn search<V: Copy + Ord + Debug, S>(
    operations: &[Operation<V, S>],
    first: V,
    fits: &dyn Fn(&S, V) -> bool,
) -> LinearizabilityResult {
    let done = vec![0u64; operations.len().div_ceil(64)];
    let mut search = Search { operations, fits, seen: BTreeSet::new(), order: Vec::new(), best: Vec::new() };
    match search.go(done, first) {
        Some(true) => LinearizabilityResult::Linearizable,
        None => LinearizabilityResult::TooLarge,
        Some(false) => {
            let left = (0..operations.len()).filter(|n| !search.best.contains(n) && operations[*n].certain);
            let name = |n: usize| operations[n].name.clone();
            LinearizabilityResult::Not {
                stuck: left.map(name).collect(),
                ordered: search.best.iter().copied().map(name).collect(),
            }
        }
    }
}

impl<V: Copy + Ord + Debug, S> Search<'_, V, S> {
    /// Returns whether the remaining operations can be ordered, or `None` if the search has visited too many
    /// states.
    fn go(&mut self, mut done: Vec<u64>, value: V) -> Option<bool> {
        let depth = self.order.len();
        self.take_reads(&mut done, value);
        if self.order.len() > self.best.len() {
            self.best.clone_from(&self.order);
        }
        let is_left = |n: usize, done: &[u64]| done[n / 64] >> (n % 64) & 1 == 0;
        let left: Vec<usize> = (0..self.operations.len()).filter(|&n| is_left(n, &done)).collect();
        if left.iter().all(|&n| !self.operations[n].certain) {
            return Some(true);
        }
        if self.seen.len() >= SEARCH_STATES_MAX {
            return None;
        }
        if self.seen.insert((done.clone(), value)) {
            let first_answer = self.first_answer(&left);
            for &n in &left {
                let operation = &self.operations[n];
                let RegisterAction::Write(written) = operation.act else { continue };
                if operation.invoked > first_answer {
                    continue;
                }
                let mut then = done.clone();
                then[n / 64] |= 1 << (n % 64);
                self.order.push(n);
                if self.go(then, written)? {
                    return Some(true);
                }
                self.order.pop();
            }
        }
        self.order.truncate(depth);
        Some(false)
    }

    /// Returns the earliest reply time among the remaining operations. An operation that was invoked after
    /// that time cannot be ordered next.
    fn first_answer(&self, left: &[usize]) -> u64 {
        left.iter().filter_map(|&n| self.operations[n].returned).min().unwrap_or(u64::MAX)
    }

    fn take_reads(&mut self, done: &mut [u64], value: V) {
        loop {
            let left: Vec<usize> =
                (0..self.operations.len()).filter(|&n| done[n / 64] >> (n % 64) & 1 == 0).collect();
            let first_answer = self.first_answer(&left);
            let before = self.order.len();
            for n in left {
                let operation = &self.operations[n];
                if let RegisterAction::Read(seen) = &operation.act
                    && operation.invoked <= first_answer
                    && (self.fits)(seen, value)
                {
                    done[n / 64] |= 1 << (n % 64);
                    self.order.push(n);
                }
            }
            if self.order.len() == before {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(invoked: u64, returned: u64, value: u8) -> Operation<u8, u8> {
        let act = RegisterAction::Write(value);
        Operation { invoked, returned: Some(returned), act, certain: true, name: format!("write {value}") }
    }

    fn read(invoked: u64, returned: u64, value: u8) -> Operation<u8, u8> {
        let act = RegisterAction::Read(value);
        Operation { invoked, returned: Some(returned), act, certain: true, name: format!("read {value}") }
    }

    fn is_linearizable(operations: &[Operation<u8, u8>]) -> bool {
        search(operations, 0, &|seen, value| *seen == value) == LinearizabilityResult::Linearizable
    }

    #[test]
    fn reads_see_exactly_the_writes_that_precede_them() {
        assert!(is_linearizable(&[write(0, 1, 1), read(2, 3, 1)]));
        assert!(!is_linearizable(&[write(0, 1, 1), read(2, 3, 0)]));
        assert!(!is_linearizable(&[read(0, 1, 1), write(2, 3, 1)]));
    }

    #[test]
    fn overlapping_operations_may_take_either_order() {
        assert!(is_linearizable(&[write(0, 10, 1), write(0, 10, 2), read(11, 12, 1)]));
        assert!(is_linearizable(&[write(0, 10, 1), write(0, 10, 2), read(11, 12, 2)]));
        assert!(is_linearizable(&[write(0, 10, 1), read(1, 2, 0), read(3, 4, 1)]));
        // All readers must agree on one order.
        assert!(!is_linearizable(&[write(0, 10, 1), read(1, 2, 1), read(3, 4, 0)]));
        let both = [write(0, 10, 1), write(0, 10, 2), read(11, 12, 1), read(13, 14, 2)];
        assert!(!is_linearizable(&both));
    }

    #[test]
    fn unanswered_write_may_or_may_not_take_effect() {
        let lost = Operation { returned: None, certain: false, ..write(0, 0, 1) };
        assert!(is_linearizable(&[lost.clone(), read(1, 2, 0), read(3, 4, 1), read(5, 6, 1)]));
        assert!(is_linearizable(&[lost.clone(), read(1, 2, 0)]));
        assert!(!is_linearizable(&[lost, read(1, 2, 1), read(3, 4, 0)]));
    }

    #[test]
    fn long_history_stays_within_search_limit() {
        let mut all = Vec::new();
        for n in 0..60u64 {
            all.push(write(n * 10, n * 10 + 25, (n % 250) as u8));
            all.push(read(n * 10 + 26, n * 10 + 29, (n % 250) as u8));
        }
        let verdict = search(&all, 0, &|seen, value| *seen == value);
        assert!(verdict != LinearizabilityResult::TooLarge);
    }
}
