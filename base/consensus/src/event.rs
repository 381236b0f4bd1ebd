//! What the consensus thread reports to its service.

use eggs_consensus_core::{GroupId, Role};

/// The events of a store's groups, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<E> {
    /// What applied commands ask for, only for groups that are led here. The effects for a new leader begin
    /// after the event of its role.
    Effects(GroupId, Vec<E>),
    /// A replica's role has changed.
    Role(GroupId, Role),
}
