//! What a read sees: all groups within a turn, or one kept group on a worker, where nothing waits behind it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

use eggs_consensus_core::GroupId;
use eggs_machine::Table;
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::sled_state::View;
use crate::workers::READ;

/// The tables behind [`Views`].
pub(crate) trait Look {
    fn led(&self, group: GroupId) -> Option<&dyn Table>;
    fn local(&self, group: GroupId) -> Option<&dyn Table>;
    fn is_idle(&self, group: GroupId) -> bool;
    fn keep(&self, group: GroupId) -> Option<Kept>;
}

/// The state of the groups here; valid within one read.
pub struct Views<'a> {
    look: &'a dyn Look,
    /// The groups led here that the read looked at.
    pub(crate) asked: RefCell<BTreeSet<GroupId>>,
}

impl<'a> Views<'a> {
    pub(crate) fn new(look: &'a dyn Look) -> Self {
        Views { look, asked: RefCell::default() }
    }

    /// `None` if this store does not lead the group.
    pub fn get(&self, group: GroupId) -> Option<&'a dyn Table> {
        let table = self.look.led(group)?;
        self.asked.borrow_mut().insert(group);
        Some(table)
    }

    /// The state of any replica here, as far as it is applied. `None` if there is no replica, or if it waits
    /// for its first snapshot.
    pub fn local(&self, group: GroupId) -> Option<&'a dyn Table> {
        self.look.local(group)
    }

    /// Whether the replica here has applied all entries that it has, also those that it has just proposed.
    pub fn is_idle(&self, group: GroupId) -> bool {
        self.look.is_idle(group)
    }

    /// The state of a replica as it is now, for a long read on another thread. It is as confirmed as the read that keeps it.
    pub fn keep(&self, group: GroupId) -> Option<Kept> {
        self.look.keep(group)
    }
}

impl fmt::Debug for Views<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Views")
    }
}

/// The state of one group at the instant of [`Views::keep`]. The group's later changes stay in memory while this exists.
pub struct Kept {
    group: GroupId,
    view: View,
    is_led: bool,
    /// The read has asked for more than this.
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

    /// Runs `read` on a worker. Returns `None` if it has asked for another group: then it must run within a turn.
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
