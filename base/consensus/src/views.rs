//! The state that a read can access: all groups if it runs within a turn, or a single kept group if it runs
//! on a worker, where it blocks nothing else.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

use eggs_consensus_core::GroupId;
use eggs_machine::Table;
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::sled_state::View;
use crate::workers::READ;

/// Provides the tables that [`Views`] exposes.
pub(crate) trait Look {
    fn led(&self, group: GroupId) -> Option<&dyn Table>;
    fn local(&self, group: GroupId) -> Option<&dyn Table>;
    fn is_idle(&self, group: GroupId) -> bool;
    fn keep(&self, group: GroupId) -> Option<Kept>;
}

/// Gives a read access to the state of this store's groups. Valid only during that read.
pub struct Views<'a> {
    look: &'a dyn Look,
    /// The groups led by this store that the read has accessed.
    pub(crate) asked: RefCell<BTreeSet<GroupId>>,
}

impl<'a> Views<'a> {
    pub(crate) fn new(look: &'a dyn Look) -> Self {
        Views { look, asked: RefCell::default() }
    }

    /// Returns the state of a group, or `None` if this store does not lead it.
    pub fn get(&self, group: GroupId) -> Option<&'a dyn Table> {
        let table = self.look.led(group)?;
        self.asked.borrow_mut().insert(group);
        Some(table)
    }

    /// Returns the applied state of the local replica, whether or not it is the leader. Returns `None` if
    /// there is no replica, or if it is waiting for its first snapshot.
    pub fn local(&self, group: GroupId) -> Option<&'a dyn Table> {
        self.look.local(group)
    }

    /// Returns whether the local replica has applied all of its entries, including those that it has just
    /// proposed.
    pub fn is_idle(&self, group: GroupId) -> bool {
        self.look.is_idle(group)
    }

    /// Captures the current state of a replica, for a long read on another thread. The captured state has the
    /// same consistency guarantee as the read that captures it.
    pub fn keep(&self, group: GroupId) -> Option<Kept> {
        self.look.keep(group)
    }
}

impl fmt::Debug for Views<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Views")
    }
}

/// The state of one group at the time of [`Views::keep`]. The group's later changes stay in memory while this
/// value exists.
pub struct Kept {
    group: GroupId,
    view: View,
    is_led: bool,
    /// Whether the read has requested something that this single-group view cannot provide.
    is_lacking: Cell<bool>,
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Kept {
    pub(crate) fn new(group: GroupId, view: View, is_led: bool) -> Kept {
        Kept { group, view, is_led, is_lacking: Cell::new(false) }
    }

    /// Runs `read` on a worker. Returns `None` if it tried to access another group, in which case it must run
    /// within a turn instead.
    pub async fn read<R: Send + 'static>(
        self,
        read: impl FnOnce(&Views<'_>) -> R + Send + 'static,
    ) -> Result<Option<R>, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let run = move || {
            if !answer.is_closed() {
                let result = read(&Views::new(&self));
                let _ = answer.send(Some(result).filter(|_| !self.is_lacking.get()));
            }
        };
        READ.run(run).map_err(|error| ConsensusError::Storage(error.to_string()))?;
        answered.await.map_err(|_| ConsensusError::Stopped)
    }
}

impl Look for Kept {
    fn led(&self, group: GroupId) -> Option<&dyn Table> {
        self.local(group).filter(|_| self.is_led)
    }

    fn local(&self, group: GroupId) -> Option<&dyn Table> {
        self.is_lacking.set(self.is_lacking.get() || group != self.group);
        (group == self.group).then_some(&self.view)
    }

    fn is_idle(&self, _: GroupId) -> bool {
        self.is_lacking.set(true);
        false
    }

    fn keep(&self, _: GroupId) -> Option<Kept> {
        self.is_lacking.set(true);
        None
    }
}
