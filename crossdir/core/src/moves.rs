//! Decides which directory moves may run at the same time (XD-8).
//!
//! A move gives its target directory a new owner, and must not create a loop: the target must not be among
//! the ancestors of its new parent. The move reads these ancestors one by one while other moves run. It is
//! then *clear* to continue if:
//! - none of the ancestors is the target of another move that is clear and unfinished,
//! - none of them was the target of a clear move that has ended since the read began, and
//! - no other clear and unfinished move has the same target. (Once a move has linked the new name, other
//!   operations can change that name. A second move could find the directory there, and must not set its
//!   owner before the first has done so.)
//!
//! An exchange of two directories is one move with two targets and two new parents. Neither target may be
//! among the ancestors of either parent.
//!
//! To see that this is sufficient, suppose there were a loop. Among the moves that contributed to it, let M
//! be the one that was cleared last. The ancestors that M read led to the root, and none of M's targets was
//! among them. So, on the path from M's new parent to M's target, one of these ancestors must have been given
//! a new owner later, by another move N of the loop. N was not cleared after M, so N was clear and unfinished
//! when M was cleared, and N's target was one of M's ancestors. This contradicts M being clear. (Each target
//! has one clear move at a time, so owners are set in the order in which the moves are cleared.)
//!
//! Removals do not count as changes. A directory is removed only when it is empty, and a removed new parent
//! cannot reappear before the move ends (XD-13). So if the new parent exists when the move links its name,
//! all the ancestors that were read existed too.
//!
//! A waiting move keeps its place: a later move that would change one of its ancestors waits behind it. Moves
//! wait only for clear moves and for earlier ones, so every wait ends.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::{InodeId, TransactionId};

/// The directories that a move changes, and the ancestors that it relies on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MoveClaim {
    /// The directories that are moved: one, or two for an exchange.
    pub(crate) targets: Vec<InodeId>,
    /// The new parent, its parent, and so on, up to the root or to the directory at which the check stopped.
    /// For an exchange, this holds the ancestors of both new parents.
    pub(crate) ancestors: Vec<InodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveDecision {
    /// The move may proceed, because the ancestors that it has read are still current.
    Clear,
    /// The move must wait. When another move ends, [`MoveScheduler::over`] returns this one if it should read its
    /// ancestors again.
    Wait,
    /// The ancestors may have changed while they were read.
    ReadAgain,
}

#[derive(Debug, Default)]
pub(crate) struct MoveScheduler {
    /// The unfinished directory moves that have been allowed to proceed (are clear), each with the
    /// directories that it moves.
    clear: BTreeMap<TransactionId, Vec<InodeId>>,
    /// The waiting moves, with the ancestors that they last read.
    waiting: BTreeMap<TransactionId, MoveClaim>,
    /// The moves that are reading their new parent's ancestors, each with the directories whose parent has
    /// changed since the read began.
    reading: BTreeMap<TransactionId, BTreeSet<InodeId>>,
}

impl MoveScheduler {
    /// Records that a directory move begins to read its new parent's ancestors.
    pub(crate) fn read(&mut self, transaction: TransactionId) {
        self.reading.insert(transaction, BTreeSet::new());
    }

    /// Registers a directory move that an earlier driver allowed to proceed and may have begun.
    pub(crate) fn restore(&mut self, transaction: TransactionId, targets: Vec<InodeId>) {
        self.clear.insert(transaction, targets);
    }

    /// Decides whether a move that has read its ancestors may continue. Once this returns [`MoveDecision::Clear`],
    /// conflicting moves wait for it.
    pub(crate) fn go_on(&mut self, transaction: TransactionId, claim: MoveClaim) -> MoveDecision {
        let behind = self.waits_behind(transaction, &claim.targets);
        let targets = claim.targets.clone();
        let leave = self.settle(transaction, claim, behind);
        if leave == MoveDecision::Clear {
            self.waiting.remove(&transaction);
            self.clear.insert(transaction, targets);
        }
        leave
    }

    /// Decides whether a move that looks impossible, given the ancestors it has read, may be refused now.
    pub(crate) fn refuse(&mut self, transaction: TransactionId, claim: MoveClaim) -> MoveDecision {
        self.settle(transaction, claim, false)
    }

    fn settle(&mut self, transaction: TransactionId, claim: MoveClaim, behind: bool) -> MoveDecision {
        let changed = self.reading.remove(&transaction).unwrap_or_default();
        if behind || self.is_blocked(&claim) {
            self.waiting.insert(transaction, claim);
            return MoveDecision::Wait;
        }
        if claim.ancestors.iter().any(|ancestor| changed.contains(ancestor)) {
            // The move keeps its place among the waiting moves, so that later moves cannot keep changing its
            // ancestors.
            self.waiting.insert(transaction, claim);
            self.read(transaction);
            return MoveDecision::ReadAgain;
        }
        MoveDecision::Clear
    }

    fn is_blocked(&self, claim: &MoveClaim) -> bool {
        let changes = |target| claim.ancestors.contains(target) || claim.targets.contains(target);
        self.clear.values().flatten().any(changes)
    }

    fn waits_behind(&self, transaction: TransactionId, targets: &[InodeId]) -> bool {
        let relies = |earlier: &MoveClaim| targets.iter().any(|target| earlier.ancestors.contains(target));
        self.waiting.range(..transaction).any(|(_, earlier)| relies(earlier))
    }

    /// Records that a move has ended, so that no other move waits for it. Returns the moves that must now
    /// read their ancestors again, oldest first. They are already marked as reading.
    pub(crate) fn over(&mut self, transaction: TransactionId) -> Vec<TransactionId> {
        self.reading.remove(&transaction);
        let waited = self.waiting.remove(&transaction).is_some();
        let ran = self.clear.remove(&transaction);
        for changed in self.reading.values_mut() {
            changed.extend(ran.iter().flatten());
        }
        if !waited && ran.is_none() {
            return Vec::new();
        }
        let free = |(&id, waiting): (&TransactionId, &MoveClaim)| {
            let free = !self.reading.contains_key(&id)
                && !self.is_blocked(waiting)
                && !self.waits_behind(id, &waiting.targets);
            free.then_some(id)
        };
        let free: Vec<TransactionId> = self.waiting.iter().filter_map(free).collect();
        for &id in &free {
            self.read(id);
        }
        free
    }

    /// The number of waiting moves.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }
}
