//! The state that a read can access. A read in the event loop can access all groups. A read on a worker,
//! where it blocks nothing else, can access only a captured view of a single group.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

use eggs_consensus_core::GroupId;
use eggs_machine::Table;
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::sled_state::GroupView;
use crate::workers::READ;

/// Provides the tables that [`Views`] exposes.
pub(crate) trait GroupTables {
    fn led(&self, group: GroupId) -> Option<&dyn Table>;
    fn local(&self, group: GroupId) -> Option<&dyn Table>;
    fn is_idle(&self, group: GroupId) -> bool;
    fn keep(&self, group: GroupId) -> Option<KeptView>;
}

/// Gives a read access to the state of this store's groups. Valid only during that read.
pub struct Views<'a> {
    tables: &'a dyn GroupTables,
    /// The groups led by this store that the read has accessed.
    pub(crate) accessed: RefCell<BTreeSet<GroupId>>,
}

impl<'a> Views<'a> {
    pub(crate) fn new(tables: &'a dyn GroupTables) -> Self {
        Views { tables, accessed: RefCell::default() }
    }

    /// Returns the state of a group, or `None` if this store does not lead it.
    pub fn get(&self, group: GroupId) -> Option<&'a dyn Table> {
        let table = self.tables.led(group)?;
        self.accessed.borrow_mut().insert(group);
        Some(table)
    }

    /// Returns the applied state of the local replica, whether or not it is the leader. Returns `None` if
    /// there is no replica, or if it is waiting for its first snapshot.
    pub fn local(&self, group: GroupId) -> Option<&'a dyn Table> {
        self.tables.local(group)
    }

    /// Returns whether the local replica has applied all of its entries, including those that it has just
    /// proposed.
    pub fn is_idle(&self, group: GroupId) -> bool {
        self.tables.is_idle(group)
    }

    /// Captures the current state of a replica, for a long read on another thread. The captured state has the
    /// same consistency guarantee as the read that captures it.
    pub fn keep(&self, group: GroupId) -> Option<KeptView> {
        self.tables.keep(group)
    }
}

impl fmt::Debug for Views<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Views")
    }
}

/// The state of one group at the time of [`Views::keep`]. The group's later changes stay in memory while this
/// value exists.
pub struct KeptView {
    group: GroupId,
    view: GroupView,
    is_led: bool,
    /// Whether the read has requested something that this single-group view cannot provide.
    is_lacking: Cell<bool>,
}

impl fmt::Debug for KeptView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptView").field("group", &self.group).finish_non_exhaustive()
    }
}

impl KeptView {
    pub(crate) fn new(group: GroupId, view: GroupView, is_led: bool) -> KeptView {
        KeptView { group, view, is_led, is_lacking: Cell::new(false) }
    }

    /// Runs `read` on a worker. Returns `None` if `read` tried to access another group, in which case it must
    /// run in the event loop instead.
    pub async fn read<R: Send + 'static>(
        self,
        read: impl FnOnce(&Views<'_>) -> R + Send + 'static,
    ) -> Result<Option<R>, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let run = move || {
            if !answer.is_closed() {
                let result = read(&Views::new(&self));
                let _ = answer.send((!self.is_lacking.get()).then_some(result));
            }
        };
        READ.run(run).map_err(|error| ConsensusError::Storage(error.to_string()))?;
        answered.await.map_err(|_| ConsensusError::Stopped)
    }
}

impl GroupTables for KeptView {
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

    fn keep(&self, _: GroupId) -> Option<KeptView> {
        self.is_lacking.set(true);
        None
    }
}
